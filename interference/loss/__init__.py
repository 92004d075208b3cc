"""The hourly loss that the fits estimate for the causes that they have found."""
