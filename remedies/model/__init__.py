"""A model of Kubernetes: its objects, and how its controllers and its scheduler respond to a change."""
