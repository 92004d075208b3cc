"""The measurement of `featurestore.hourly_loss`, given the causes that a model has found."""
