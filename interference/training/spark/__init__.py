"""The Spark engine, which runs the fits of the changed slices on a Spark cluster. Start with `driver`."""
