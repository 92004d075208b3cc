ALTER TABLE tracked_findings ADD COLUMN wait_s_per_day DOUBLE;
