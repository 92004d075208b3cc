"""Files, storage and HTTP API for hardware platform awareness (HPA) intents."""
