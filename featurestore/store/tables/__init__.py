"""One module for each group of tables, with the statements that write it and read it."""
