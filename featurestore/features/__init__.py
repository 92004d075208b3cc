"""The definitions of the features that both the training and the views for analysts use."""
