-- The view profiles has these columns too. They are unknown for the earlier history.
ALTER TABLE profile_history ADD COLUMN IF NOT EXISTS class_basis VARCHAR;
ALTER TABLE profile_history ADD COLUMN IF NOT EXISTS owner VARCHAR;
