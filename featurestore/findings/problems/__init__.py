"""Problems: which findings have one cause (`grouping`), how that is worded (`titles`), and who is told (`alerts`)."""
