"""The plan that follows from the findings: which changes to make, and what they will achieve."""
