"""The soak test of the consistent region operator."""
