"""The trainer: plan, load, fit, validate, save and publish a model. Start with `trainer`."""
