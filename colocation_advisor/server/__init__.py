"""The HTTP server: admission webhook, REST API and web UI."""
