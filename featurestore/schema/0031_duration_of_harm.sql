-- featurestore/records/hourly_loss.py describes the column.
ALTER TABLE hourly_loss ADD COLUMN IF NOT EXISTS affected_s DOUBLE;
