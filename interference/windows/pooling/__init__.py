"""The combination of slices of time, such as days, into one estimate and verdict for each pair."""
