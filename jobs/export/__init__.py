"""Export of the stored history as OpenMetrics or Parquet files."""
