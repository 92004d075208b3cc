-- The required anti-affinity of running pods restricts the nodes of new pods.

ALTER TABLE placements ADD COLUMN anti_affinity VARCHAR;   -- JSON list of pipeline.records.PodSelection; NULL: none
