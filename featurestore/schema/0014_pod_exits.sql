-- The latest exits that the pod's status has shown: lines of JSON of pipeline.node_timeline.ExitReport, or NULL.
ALTER TABLE placements ADD COLUMN exits VARCHAR;
