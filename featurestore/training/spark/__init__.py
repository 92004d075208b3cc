"""The Spark engine, which runs a full fit on a Parquet export. Start with `driver`.

It calls the same functions as the local engine. pyspark is optional, so it is only imported inside functions.
"""
