"""Create and rotate the TLS certificates and tokens of an installation."""
