"""Process and HTTP infrastructure that the server, the supervisor, the operator and the commands share."""
