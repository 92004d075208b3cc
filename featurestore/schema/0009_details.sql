-- Diagnostics that explain a model's estimates. Models also get a number and can be pinned manually.

CREATE TABLE pair_evidence (         -- one row per pair that overlapped
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL,
    estimate DOUBLE, error DOUBLE,                                   -- slowdown and standard error before shrinkage
    inflation DOUBLE, discovered BOOLEAN NOT NULL,                   -- variance inflation from clustered errors
    placebo DOUBLE, placebo_error DOUBLE                             -- effect on log duration of an activation elsewhere
);

CREATE TABLE fits (                  -- one row per function; reason '' = fitted
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL,
    runs BIGINT NOT NULL, reason VARCHAR NOT NULL, noise DOUBLE, drift DOUBLE
);

CREATE TABLE base_times (            -- baseline duration without interference, by node type
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    base_ms DOUBLE NOT NULL
);

CREATE TABLE controls (              -- covariates and the size of their effect on log duration
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, control VARCHAR NOT NULL,
    moved DOUBLE NOT NULL
);

CREATE TABLE comparisons (           -- naive estimate: typical duration with the aggressor / without it, minus 1
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL,
    alone BIGINT NOT NULL,                                           -- victim activations without any co-runner
    naive DOUBLE NOT NULL,
    own_part DOUBLE, others_part DOUBLE, node_types_part DOUBLE, rest_part DOUBLE,   -- these sum to log(1 + naive)
    cold_beside DOUBLE, cold_without DOUBLE                          -- cold start share with and without the aggressor
);

ALTER TABLE models ADD COLUMN number BIGINT;                         -- sequence number per cluster; never reused
ALTER TABLE models ADD COLUMN chosen BOOLEAN DEFAULT false;          -- pinned manually: active until unpinned
UPDATE models SET number = n.number FROM (
    SELECT model, cluster, row_number() OVER (PARTITION BY cluster ORDER BY created, model) AS number FROM models
) AS n WHERE n.model = models.model AND n.cluster = models.cluster;
