"""Store collected data, train interference models on it, and publish the snapshot that the rules read."""
