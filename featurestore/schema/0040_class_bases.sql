-- featurestore/schemas.py describes these columns. The saved models have none of them.
ALTER TABLE fits ADD COLUMN sensitivity_log_sd DOUBLE;
ALTER TABLE fits ADD COLUMN pressure_log_sd DOUBLE;
ALTER TABLE fits ADD COLUMN sensitivity_chance DOUBLE;
ALTER TABLE fits ADD COLUMN pressure_chance DOUBLE;
ALTER TABLE fits ADD COLUMN sensitivity_is_high BOOLEAN;
ALTER TABLE fits ADD COLUMN pressure_is_high BOOLEAN;
ALTER TABLE fits ADD COLUMN sensitivity_is_measured BOOLEAN;
ALTER TABLE fits ADD COLUMN pressure_is_measured BOOLEAN;
ALTER TABLE fits ADD COLUMN basis VARCHAR;
ALTER TABLE fits ADD COLUMN doubt VARCHAR;
ALTER TABLE fits ADD COLUMN last_version VARCHAR;
ALTER TABLE interference_profiles ADD COLUMN class_basis VARCHAR;
ALTER TABLE interference_profiles ADD COLUMN version VARCHAR;
ALTER TABLE interference_profiles ADD COLUMN earlier_class VARCHAR;
-- They had a figure only if it was measured.
UPDATE fits SET sensitivity_is_measured = sensitivity IS NOT NULL, pressure_is_measured = pressure IS NOT NULL;
