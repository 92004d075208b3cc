"""The second part of an answer: where the added time was spent. `services` is the entry point."""
