-- Each function's sensitivity and pressure, whose product estimates the slowdown of any pair. The next training
-- fills them in.
ALTER TABLE fits ADD COLUMN sensitivity DOUBLE;
ALTER TABLE fits ADD COLUMN sensitivity_low DOUBLE;
ALTER TABLE fits ADD COLUMN sensitivity_high DOUBLE;
ALTER TABLE fits ADD COLUMN pressure DOUBLE;
ALTER TABLE fits ADD COLUMN pressure_low DOUBLE;
ALTER TABLE fits ADD COLUMN pressure_high DOUBLE;
ALTER TABLE profile_history ADD COLUMN sensitivity DOUBLE;
ALTER TABLE profile_history ADD COLUMN sensitivity_low DOUBLE;
ALTER TABLE profile_history ADD COLUMN sensitivity_high DOUBLE;
ALTER TABLE profile_history ADD COLUMN pressure DOUBLE;
ALTER TABLE profile_history ADD COLUMN pressure_low DOUBLE;
ALTER TABLE profile_history ADD COLUMN pressure_high DOUBLE;
