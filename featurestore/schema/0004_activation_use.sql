-- Resource usage and location of each activation. Composites and triggers have no pod, and so no row.

CREATE TABLE activation_use (
    cluster VARCHAR NOT NULL, activation_id VARCHAR NOT NULL,
    "start" TIMESTAMPTZ NOT NULL, "end" TIMESTAMPTZ, function VARCHAR NOT NULL,
    node VARCHAR, pod VARCHAR, method VARCHAR,                       -- attribution result and method; NULL: ambiguous
    latency_ms DOUBLE,                                               -- initialisation excluded
    vcores DOUBLE, memory_limit_bytes DOUBLE,                        -- pod limits; vcores NULL: no limit or no pod
    cpu_seconds DOUBLE, memory_bytes DOUBLE,                         -- NULL: no usage samples cover the activation
    network_bytes DOUBLE, disk_bytes DOUBLE                          -- memory_bytes is the mean working set
);

ALTER TABLE function_profiles ADD COLUMN cpu_seconds_per_run DOUBLE;
ALTER TABLE function_profiles ADD COLUMN memory_bytes_p95 DOUBLE;
ALTER TABLE function_profiles ADD COLUMN network_bytes_per_run DOUBLE;
ALTER TABLE function_profiles ADD COLUMN disk_bytes_per_run DOUBLE;
