"""The measurement of `featurestore.records.hourly_loss`, given the causes that a model has found."""
