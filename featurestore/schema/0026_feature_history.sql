-- When a training stored the row. NULL: before this migration.
ALTER TABLE activation_usage ADD COLUMN learned TIMESTAMPTZ;

CREATE TABLE superseded_usage (      -- the rows of activation_usage that a later training has replaced
    cluster VARCHAR NOT NULL, activation_id VARCHAR NOT NULL, "start" TIMESTAMPTZ NOT NULL,
    node VARCHAR, pod VARCHAR, method VARCHAR,
    cpu_seconds DOUBLE, memory_bytes DOUBLE, network_bytes DOUBLE, disk_bytes DOUBLE,
    learned TIMESTAMPTZ, superseded TIMESTAMPTZ NOT NULL
);

CREATE TABLE profile_history (       -- all profiles of a cluster, for each time at which one of them changed
    cluster VARCHAR NOT NULL, "time" TIMESTAMPTZ NOT NULL, workload VARCHAR NOT NULL,
    is_function BOOLEAN,                                             -- NULL: the workload has lost its profile
    dominant VARCHAR, cpu VARCHAR, memory VARCHAR, network VARCHAR, disk VARCHAR,
    cpu_cores DOUBLE, memory_bytes DOUBLE, network_bytes_per_s DOUBLE, disk_bytes_per_s DOUBLE,
    interference_class VARCHAR, class_source VARCHAR, slowdown_caused DOUBLE, slowdown_suffered DOUBLE,
    noisy_probability DOUBLE, sensitive_probability DOUBLE,
    activations BIGINT, p50_ms DOUBLE, p95_ms DOUBLE
);
