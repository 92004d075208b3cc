CREATE TABLE tracked_findings (      -- TrackedFinding in featurestore/findings/records.py describes the columns
    cluster VARCHAR NOT NULL, id VARCHAR NOT NULL,
    cause VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL, node VARCHAR NOT NULL,
    state VARCHAR NOT NULL, first_seen TIMESTAMPTZ NOT NULL, last_seen TIMESTAMPTZ NOT NULL,
    resolved_at TIMESTAMPTZ, resolution VARCHAR, slowdown DOUBLE, latency_cost_s_per_day DOUBLE,
    baseline VARCHAR NOT NULL                                        -- JSON of the finding before any fix
);

CREATE TABLE time_lost (             -- what the open noisy neighbours cost; at most one row per hour
    cluster VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL, s_per_day DOUBLE NOT NULL
);
