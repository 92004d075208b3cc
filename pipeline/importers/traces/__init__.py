"""Read OpenTelemetry traces: `files` and `spool` have the requests, `spans` their rows, and `runs` the runs."""
