"""Submit, store, reconcile and release stream processing jobs that restrict which nodes their pods may use."""
