-- The classifier's probabilities. NULL for a side that was measured, and where the classifier abstains.
ALTER TABLE interference_profiles ADD COLUMN noisy_probability DOUBLE;
ALTER TABLE interference_profiles ADD COLUMN sensitive_probability DOUBLE;
