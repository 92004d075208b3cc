-- featurestore/records/hourly_loss.py describes the columns.
ALTER TABLE hourly_loss ADD COLUMN path VARCHAR DEFAULT '';
ALTER TABLE hourly_loss ADD COLUMN address VARCHAR DEFAULT '';
ALTER TABLE hourly_loss ADD COLUMN is_confirmed BOOLEAN;
