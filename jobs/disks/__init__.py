"""Serve disk plans: inputs, watch cache, scheduler extender, reservation controller and HTTP API."""
