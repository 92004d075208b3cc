-- A new pod can preempt pods of a lower priority. NULL for imported pods, and for those of earlier builds.
ALTER TABLE placements ADD COLUMN priority BIGINT;
