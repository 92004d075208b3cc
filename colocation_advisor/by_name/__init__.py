"""The recommendation for a workload or function that is given only by its name, for the command and the HTTP API."""
