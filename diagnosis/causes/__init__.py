"""The fourth part of an answer: the causes among which the delay at a place is divided."""
