"""Problems: which findings have one cause, how that is worded and alerted, and what is read from a snapshot."""
