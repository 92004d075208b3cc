-- Each function's sensitivity and pressure, whose product estimates the slowdown of any pair. The next training
-- fills them in.
ALTER TABLE fits ADD COLUMN IF NOT EXISTS sensitivity DOUBLE;
ALTER TABLE fits ADD COLUMN IF NOT EXISTS sensitivity_low DOUBLE;
ALTER TABLE fits ADD COLUMN IF NOT EXISTS sensitivity_high DOUBLE;
ALTER TABLE fits ADD COLUMN IF NOT EXISTS pressure DOUBLE;
ALTER TABLE fits ADD COLUMN IF NOT EXISTS pressure_low DOUBLE;
ALTER TABLE fits ADD COLUMN IF NOT EXISTS pressure_high DOUBLE;
ALTER TABLE profile_history ADD COLUMN IF NOT EXISTS sensitivity DOUBLE;
ALTER TABLE profile_history ADD COLUMN IF NOT EXISTS sensitivity_low DOUBLE;
ALTER TABLE profile_history ADD COLUMN IF NOT EXISTS sensitivity_high DOUBLE;
ALTER TABLE profile_history ADD COLUMN IF NOT EXISTS pressure DOUBLE;
ALTER TABLE profile_history ADD COLUMN IF NOT EXISTS pressure_low DOUBLE;
ALTER TABLE profile_history ADD COLUMN IF NOT EXISTS pressure_high DOUBLE;
