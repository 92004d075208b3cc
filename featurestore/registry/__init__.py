"""Storage for trained models, training states and the published snapshot."""
