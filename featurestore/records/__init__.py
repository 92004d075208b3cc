"""The records and tables that the stages of the analysis pass to each other, and that the outputs show."""
