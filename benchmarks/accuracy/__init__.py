"""The scorecard of ``make accuracy``: the answers of the public interfaces, against known truth."""
