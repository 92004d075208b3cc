"""Read what the training, the findings and the pages need from several tables."""
