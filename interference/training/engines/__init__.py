"""The `Engine` interface, and the stages that turn activations into the tables of a model."""
