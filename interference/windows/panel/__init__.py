"""The input of every fit: cleaned windows, each workload's activity, and each victim's signals."""
