-- featurestore/records/hourly_loss.py describes the column.
ALTER TABLE hourly_loss ADD COLUMN affected_s DOUBLE;
