ALTER TABLE windows ADD COLUMN memory_request_bytes DOUBLE;
ALTER TABLE windows ADD COLUMN memory_limit_bytes DOUBLE;

-- Count a burst's seconds once, where they are stored for both its incident and its pair. Their windows may have expired.
CREATE TABLE loss_with_one_owner AS
SELECT * REPLACE (
    if(source = 'windows' AND request_s > 0, greatest(request_s - claimed_request_s, 0), request_s) AS request_s,
    if(source = 'windows' AND wait_s > 0, greatest(wait_s - claimed_wait_s, 0), wait_s) AS wait_s
), coalesce(affected_pod_s, affected_requests) AS slowdown_weight
FROM (
    SELECT *, coalesce(sum(request_s) FILTER (source = 'incidents') OVER pair_hour, 0) AS claimed_request_s,
        coalesce(sum(wait_s) FILTER (source = 'incidents') OVER pair_hour, 0) AS claimed_wait_s
    FROM hourly_loss WINDOW pair_hour AS (PARTITION BY cluster, hour, victim, aggressor)
);
CREATE OR REPLACE TABLE hourly_loss AS SELECT * EXCLUDE (claimed_request_s, claimed_wait_s) FROM loss_with_one_owner;
DROP TABLE loss_with_one_owner;

-- Incidents give a verdict, but no slowdown.
UPDATE pairs SET verdict = 'found', status = 'unknown', slowdown = NULL
WHERE reason IN ('incident', 'repeated_incidents');
UPDATE pairs SET reason = 'too_little_evidence' WHERE reason = 'symptom';

CREATE OR REPLACE TABLE plans (      -- a cluster's findings and their plan, as the JSON of Findings
    cluster VARCHAR NOT NULL, document VARCHAR NOT NULL
);

CREATE OR REPLACE TABLE findings (   -- a copy of those findings for SQL; see docs/how-to/query.md
    cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, rank BIGINT,
    cause VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL, node VARCHAR NOT NULL,
    kind VARCHAR NOT NULL, resource VARCHAR NOT NULL, severity VARCHAR NOT NULL,
    state VARCHAR NOT NULL, since TIMESTAMPTZ, first_seen TIMESTAMPTZ, last_seen TIMESTAMPTZ, needs_action BOOLEAN,
    slowdown DOUBLE, added_wait DOUBLE, time_lost_s DOUBLE, wait_s DOUBLE,
    time_lost_s_per_day DOUBLE, wait_s_per_day DOUBLE,
    errors DOUBLE, kills DOUBLE, evictions DOUBLE, restarts DOUBLE, incidents VARCHAR[], receipt VARCHAR
);
