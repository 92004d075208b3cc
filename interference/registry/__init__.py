"""Storage for trained models, fitted slices and the published snapshot."""
