-- A new pod can preempt pods of a lower priority. NULL for imported pods, and for existing rows.
ALTER TABLE placements ADD COLUMN priority BIGINT;
