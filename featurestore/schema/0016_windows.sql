-- Latency and usage windows of any workload, and the results of the window estimator.

CREATE TABLE windows (               -- one row per pod and window; NULL means missing, not zero
    cluster VARCHAR NOT NULL, "time" TIMESTAMPTZ NOT NULL, seconds DOUBLE NOT NULL,    -- start and length
    workload VARCHAR NOT NULL, pod VARCHAR NOT NULL, node VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    requests DOUBLE, latency_sum_s DOUBLE,                           -- totals; the other values are means
    cpu_cores DOUBLE, memory_bytes DOUBLE, network_bytes_per_s DOUBLE, disk_bytes_per_s DOUBLE,
    throttled_ratio DOUBLE, cpu_pressure DOUBLE,
    collected TIMESTAMPTZ NOT NULL                                   -- when the row was inserted or last changed
);

CREATE TABLE workloads (             -- top owners of pods, named namespace/kind/name
    cluster VARCHAR NOT NULL, workload VARCHAR NOT NULL,
    namespace VARCHAR NOT NULL, kind VARCHAR NOT NULL, name VARCHAR NOT NULL,
    selector VARCHAR,                                                -- LabelSelector as JSON; NULL: not known
    latency_source VARCHAR NOT NULL,                                 -- detected metric family, or ''
    "at" TIMESTAMPTZ NOT NULL                                        -- last seen
);

CREATE TABLE workload_calls (        -- calls between workloads, from service mesh metrics
    cluster VARCHAR NOT NULL, caller VARCHAR NOT NULL, callee VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL
);

ALTER TABLE placements ADD COLUMN workload VARCHAR;
ALTER TABLE pairs ADD COLUMN slowdown_p95 DOUBLE;                    -- slowdown of the 95th percentile
ALTER TABLE pairs ADD COLUMN signal VARCHAR;                         -- latency | cpu_pressure; NULL: activations

-- featurestore/schemas.py describes the columns of these two tables.
CREATE TABLE window_pairs (
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL,
    signal VARCHAR, resource VARCHAR, shared_minutes DOUBLE, affected_share DOUBLE, latency_cost_s_per_day DOUBLE,
    remote_slowdown DOUBLE, note VARCHAR
);

CREATE TABLE workload_assessments (
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, workload VARCHAR NOT NULL,
    signal VARCHAR, assessed BOOLEAN NOT NULL, reason VARCHAR, replicas BIGINT,
    requests DOUBLE, mean_latency_s DOUBLE, window_s DOUBLE,
    cpu_limit_slowdown DOUBLE, own_load_slowdown DOUBLE, shared_backend_slowdown DOUBLE
);
