"""The metrics and the monitoring set-ups that the product knows, and the PromQL that selects them."""
