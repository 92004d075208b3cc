"""The view of a cluster that the rules read: nodes, pods and the model, stored as arrays."""
