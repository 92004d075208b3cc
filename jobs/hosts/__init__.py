"""Submit, store, reconcile and release stream jobs with host constraints."""
