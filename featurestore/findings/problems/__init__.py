"""Problems: which findings have one cause (`grouping`), how that is worded (`titles`), and the alerts (`alerts`)."""
