"""Storage for trained models, training checkpoints and the published snapshot."""
