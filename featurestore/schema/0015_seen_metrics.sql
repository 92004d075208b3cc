-- What the collections of windows have found in Prometheus: JSON of pipeline.inventory.SeenMetrics.
CREATE TABLE seen_metrics (cluster VARCHAR PRIMARY KEY, document VARCHAR NOT NULL);
