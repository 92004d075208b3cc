"""Export of the stored history as Parquet files."""
