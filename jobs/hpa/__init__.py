"""Files, storage and HTTP API for hardware intents. `rules.hpa` defines the terms."""
