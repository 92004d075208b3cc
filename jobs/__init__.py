"""The scheduler, the jobs that it runs, and the controllers."""
