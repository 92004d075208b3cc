"""The Spark engine, which fits each slice of a Parquet export in its own task. Start with `driver`."""
