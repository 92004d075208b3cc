-- The DuckDB store. All times are TIMESTAMPTZ, and every connection sets TimeZone = 'UTC'.
-- The numbers below this file's belong to development builds, whose stores are rejected.
-- The tables have no primary keys. Batches are deduplicated and anti-joined before they are inserted.

-- Collected history

CREATE TABLE node_specs (            -- one row per version of a node (type 2 slowly changing dimension)
    cluster VARCHAR NOT NULL, node VARCHAR NOT NULL, uid VARCHAR NOT NULL,
    valid_from TIMESTAMPTZ NOT NULL, valid_to TIMESTAMPTZ,           -- valid_to NULL: the current row
    node_type VARCHAR NOT NULL,
    ready BOOLEAN NOT NULL, schedulable BOOLEAN NOT NULL,
    cpu_cores DOUBLE, memory_bytes DOUBLE, pods DOUBLE,              -- allocatable
    gpu_count INTEGER NOT NULL, gpu_model VARCHAR NOT NULL, disk_type VARCHAR NOT NULL,
    network_bytes_per_s DOUBLE,
    labels VARCHAR NOT NULL, taints VARCHAR NOT NULL, addresses VARCHAR NOT NULL, conditions VARCHAR NOT NULL,
    capacity VARCHAR NOT NULL, allocatable VARCHAR NOT NULL,         -- JSON objects; taints a JSON array
    kernel VARCHAR,                                                  -- status.nodeInfo.kernelVersion
    created TIMESTAMPTZ                                              -- NULL: not known
);

CREATE TABLE usage (                 -- one row per scope, metric and step
    cluster VARCHAR NOT NULL, scope VARCHAR NOT NULL,                -- scope: node | drive
    namespace VARCHAR NOT NULL, name VARCHAR NOT NULL,               -- namespace: a drive's node, else ''
    metric VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL, value DOUBLE NOT NULL
);

CREATE TABLE placements (            -- the lifetime of a pod on a node; one row per pod UID
    cluster VARCHAR NOT NULL, uid VARCHAR NOT NULL, namespace VARCHAR NOT NULL, pod VARCHAR NOT NULL,
    node VARCHAR NOT NULL, function VARCHAR,                         -- function NULL: none, or not known yet
    function_from TIMESTAMPTZ,                                       -- when the pod began to serve the function
    started TIMESTAMPTZ NOT NULL, ended TIMESTAMPTZ,                 -- ended NULL: alive when last seen
    last_seen TIMESTAMPTZ NOT NULL, phase VARCHAR NOT NULL,
    cpu_limit_cores DOUBLE, memory_limit_bytes DOUBLE, cpu_request_cores DOUBLE, memory_request_bytes DOUBLE,
    labels VARCHAR NOT NULL,
    other_requests VARCHAR,                                          -- JSON {resource: amount}, except cpu and memory
    workload VARCHAR,
    anti_affinity VARCHAR,                                           -- JSON list of pipeline.records.PodSelection; NULL: none
    decision VARCHAR                                                 -- ID in the pod's annotation; NULL: not patched
);

CREATE TABLE activations (           -- one row per execution of a function
    cluster VARCHAR NOT NULL, activation_id VARCHAR NOT NULL,
    function VARCHAR NOT NULL,                                       -- namespace/[package/]action
    version VARCHAR NOT NULL, kind VARCHAR NOT NULL,
    "start" TIMESTAMPTZ NOT NULL, "end" TIMESTAMPTZ,                 -- end NULL: none or not known
    duration_ms DOUBLE, init_ms DOUBLE, wait_ms DOUBLE,              -- init_ms NULL: warm; inside duration_ms
    status_code INTEGER NOT NULL, memory_mb INTEGER, timeout_ms BIGINT, concurrency INTEGER,
    composite BOOLEAN NOT NULL,                                      -- sequence or conductor: no pod of its own
    caused_by VARCHAR NOT NULL,
    node VARCHAR, pod VARCHAR, node_type VARCHAR,                    -- set only by imported files
    collected TIMESTAMPTZ NOT NULL,
    parent_id VARCHAR,                                               -- the activation that called or triggered this one
    caller VARCHAR                                                   -- invoking namespace; NULL: the function's own
);

CREATE TABLE logged_pods (           -- identifiers only, because log lines can contain user data
    cluster VARCHAR NOT NULL, activation_id VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL,
    pod VARCHAR, node VARCHAR,                                       -- node: only if the container is not a pod
    collected TIMESTAMPTZ NOT NULL
);

CREATE TABLE activation_usage (        -- resource usage and location of each activation that had a pod
    cluster VARCHAR NOT NULL, activation_id VARCHAR NOT NULL,
    "start" TIMESTAMPTZ NOT NULL, "end" TIMESTAMPTZ, function VARCHAR NOT NULL,
    node VARCHAR, pod VARCHAR, method VARCHAR,                       -- attribution result and method; NULL: ambiguous
    latency_ms DOUBLE,                                               -- initialisation excluded
    vcores DOUBLE, memory_limit_bytes DOUBLE,                        -- pod limits; vcores NULL: no limit or no pod
    cpu_seconds DOUBLE, memory_bytes DOUBLE,                         -- NULL: no usage samples cover the activation
    network_bytes DOUBLE, disk_bytes DOUBLE                          -- memory_bytes is the mean working set
);

CREATE TABLE windows (               -- one row per pod and window; NULL means missing, not zero
    cluster VARCHAR NOT NULL, "time" TIMESTAMPTZ NOT NULL, seconds DOUBLE NOT NULL,    -- start and length
    workload VARCHAR NOT NULL, pod VARCHAR NOT NULL, node VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    zone VARCHAR NOT NULL DEFAULT '',
    requests DOUBLE, latency_sum_s DOUBLE, slow_requests DOUBLE,     -- totals; the other values are means
    cpu_cores DOUBLE, memory_bytes DOUBLE, network_bytes_per_s DOUBLE, disk_bytes_per_s DOUBLE,
    throttled_ratio DOUBLE, cpu_pressure DOUBLE, memory_pressure DOUBLE,
    cpu_request_cores DOUBLE, cpu_limit_cores DOUBLE, node_cpu_cores DOUBLE, node_steal_ratio DOUBLE,
    collected TIMESTAMPTZ NOT NULL,                                  -- when the row was inserted or last changed
    io_pressure DOUBLE, node_busy_ratio DOUBLE, cpu_full_pressure DOUBLE
);

CREATE TABLE workloads (             -- top owners of pods, named namespace/kind/name
    cluster VARCHAR NOT NULL, workload VARCHAR NOT NULL,
    namespace VARCHAR NOT NULL, kind VARCHAR NOT NULL, name VARCHAR NOT NULL,
    selector VARCHAR,                                                -- LabelSelector as JSON; NULL: not known
    latency_source VARCHAR NOT NULL,                                 -- name of the latency metric, or ''
    "at" TIMESTAMPTZ NOT NULL,                                       -- last seen
    slow_bucket VARCHAR                                              -- label `le` of the threshold for slow requests
);

CREATE TABLE workload_calls (        -- calls between workloads, from service mesh metrics
    cluster VARCHAR NOT NULL, caller VARCHAR NOT NULL, callee VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL
);

CREATE TABLE workflows (             -- the latest version of each workflow
    cluster VARCHAR NOT NULL, namespace VARCHAR NOT NULL, workflow VARCHAR NOT NULL,
    seen TIMESTAMPTZ NOT NULL, document VARCHAR NOT NULL             -- the normalised workflow as JSON
);

CREATE TABLE declared_profiles (     -- imported from files or declared by workflows
    cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    cpu_cores DOUBLE, memory_bytes DOUBLE, network_bytes_per_s DOUBLE, disk_bytes_per_s DOUBLE,
    seen TIMESTAMPTZ NOT NULL
);

CREATE TABLE disks (                 -- the latest list of drives, capacity, volumes, claims and their pods
    cluster VARCHAR NOT NULL, kind VARCHAR NOT NULL, namespace VARCHAR NOT NULL, name VARCHAR NOT NULL,
    seen TIMESTAMPTZ NOT NULL, document VARCHAR NOT NULL             -- the record as JSON
);

CREATE TABLE regions (               -- the latest state of each consistent region
    cluster VARCHAR NOT NULL, namespace VARCHAR NOT NULL, name VARCHAR NOT NULL, stream_job VARCHAR NOT NULL,
    region INTEGER NOT NULL, "trigger" VARCHAR NOT NULL, state VARCHAR NOT NULL, healthy BOOLEAN NOT NULL,
    current_seq_id BIGINT NOT NULL, last_completed_seq_id BIGINT NOT NULL,
    reset_attempts BIGINT NOT NULL, max_reset_attempts BIGINT NOT NULL,
    average_drain_ms BIGINT NOT NULL, average_reset_ms BIGINT NOT NULL,     -- mean of the last ten
    last_consistent_at TIMESTAMPTZ, last_reset_at TIMESTAMPTZ,             -- NULL: never
    last_completed_drain BIGINT NOT NULL, last_completed_reset BIGINT NOT NULL,   -- -1: none
    pes INTEGER NOT NULL, members VARCHAR NOT NULL,                        -- number and JSON array of the PEs
    seen TIMESTAMPTZ NOT NULL
);

CREATE TABLE region_spans (          -- one completed drain or reset
    cluster VARCHAR NOT NULL, namespace VARCHAR NOT NULL, stream_job VARCHAR NOT NULL, region INTEGER NOT NULL,
    kind VARCHAR NOT NULL, seq_id BIGINT NOT NULL,                         -- drain | reset
    started TIMESTAMPTZ NOT NULL, ended TIMESTAMPTZ NOT NULL
);

-- Progress of collection

CREATE TABLE watermarks (            -- the time up to which each source has been collected
    cluster VARCHAR NOT NULL, source VARCHAR NOT NULL, scope VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL
);

CREATE TABLE gaps (                  -- time ranges that a source did not deliver completely
    cluster VARCHAR NOT NULL, source VARCHAR NOT NULL, scope VARCHAR NOT NULL,
    since TIMESTAMPTZ NOT NULL, until TIMESTAMPTZ NOT NULL,
    reason VARCHAR NOT NULL, message VARCHAR NOT NULL,               -- error code and text; never a secret
    first_seen TIMESTAMPTZ NOT NULL, last_tried TIMESTAMPTZ NOT NULL,
    lost BOOLEAN NOT NULL                                            -- the source never had the data; not retried
);

CREATE TABLE collection_progress (   -- how far collection has gone while an open gap holds the watermark back
    cluster VARCHAR NOT NULL, source VARCHAR NOT NULL, scope VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL
);

CREATE TABLE runs (                  -- one row per collection or training run
    cluster VARCHAR NOT NULL, source VARCHAR NOT NULL, started TIMESTAMPTZ NOT NULL, finished TIMESTAMPTZ NOT NULL,
    rows BIGINT NOT NULL, refused BIGINT NOT NULL, outcome VARCHAR NOT NULL,   -- ok | partial | failed
    reason VARCHAR NOT NULL, message VARCHAR NOT NULL                -- '' when ok; never a secret
);

-- Models

CREATE TABLE models (                -- one row per training run that produced a model
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, created TIMESTAMPTZ NOT NULL,
    period_start TIMESTAMPTZ, period_end TIMESTAMPTZ, code_version VARCHAR NOT NULL,
    reason VARCHAR NOT NULL, active BOOLEAN NOT NULL,
    metrics VARCHAR NOT NULL,                                        -- JSON: counts, attribution, errors, drift
    number BIGINT,                                                   -- sequence number per cluster; never reused
    pinned BOOLEAN DEFAULT false                                     -- pinned manually: active until unpinned
);

CREATE TABLE pairs (                 -- slowdown 0.25 = 25 % slower next to one continuously running aggressor
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL,
    victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL, node_type VARCHAR NOT NULL,   -- '' = all node types
    status VARCHAR NOT NULL,                                         -- observed | predicted | unknown | shared_cause
    slowdown DOUBLE, low DOUBLE, high DOUBLE, probability DOUBLE,
    effective_overlaps DOUBLE NOT NULL, activations BIGINT NOT NULL,
    period_start TIMESTAMPTZ, period_end TIMESTAMPTZ,
    slowdown_p95 DOUBLE,                                             -- slowdown of the 95th percentile
    signal VARCHAR,                                                  -- latency | cpu_pressure; NULL: activations
    reason VARCHAR NOT NULL, verdict VARCHAR NOT NULL                -- featurestore/records/verdicts.py lists the values
);

CREATE TABLE function_profiles (     -- node_type '' = all node types together
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    dominant VARCHAR NOT NULL, cpu VARCHAR NOT NULL, memory VARCHAR NOT NULL, network VARCHAR NOT NULL,
    disk VARCHAR NOT NULL, source VARCHAR NOT NULL,                  -- measured | declared | predicted
    cpu_cores DOUBLE, memory_bytes DOUBLE, network_bytes_per_s DOUBLE, disk_bytes_per_s DOUBLE,
    activations BIGINT NOT NULL, p50_ms DOUBLE, p95_ms DOUBLE,
    cpu_seconds_per_run DOUBLE,
    memory_bytes_p95 DOUBLE,
    network_bytes_per_run DOUBLE,
    disk_bytes_per_run DOUBLE
);

CREATE TABLE workload_profiles (     -- amounts are the 90th percentile of one pod's usage
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, workload VARCHAR NOT NULL,
    dominant VARCHAR NOT NULL, cpu VARCHAR NOT NULL, memory VARCHAR NOT NULL, network VARCHAR NOT NULL,
    disk VARCHAR NOT NULL,
    cpu_cores DOUBLE, memory_bytes DOUBLE, network_bytes_per_s DOUBLE, disk_bytes_per_s DOUBLE
);

CREATE TABLE latencies (             -- observed latency without initialisation; node '' = all nodes of the type
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    node VARCHAR NOT NULL, activations BIGINT NOT NULL, p50_ms DOUBLE NOT NULL, p95_ms DOUBLE NOT NULL
);

CREATE TABLE concurrency (              -- mean concurrency during the last hour of the model's window
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL,
    node VARCHAR NOT NULL, function VARCHAR NOT NULL, running DOUBLE NOT NULL,
    pods DOUBLE                                                      -- mean number of the function's pods on the node
);

CREATE TABLE co_runner_sets (               -- node '' = all nodes of the type; co_runner_set 0 = no co-runners
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    node VARCHAR NOT NULL, co_runner_set BIGINT NOT NULL, activations BIGINT NOT NULL, p50_ms DOUBLE NOT NULL
);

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

CREATE TABLE baselines (            -- baseline duration without interference, by node type
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    baseline_ms DOUBLE NOT NULL, runs BIGINT                         -- the function's training rows in all slices
);

CREATE TABLE covariates (             -- covariates and the size of their effect on log duration
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, covariate VARCHAR NOT NULL,
    effect DOUBLE NOT NULL
);

CREATE TABLE interference_profiles ( -- see INTERFERENCE_PROFILES in featurestore/schemas.py
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, workload VARCHAR NOT NULL, interference_class VARCHAR NOT NULL,
    slowdown_caused DOUBLE, slowdown_suffered DOUBLE, caused_through VARCHAR, suffered_through VARCHAR,
    class_source VARCHAR, class_reason VARCHAR
);

CREATE TABLE window_pairs (          -- featurestore/schemas.py describes the columns
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL,
    signal VARCHAR, resource VARCHAR, shared_minutes DOUBLE, affected_share DOUBLE, busy_usage DOUBLE,
    remote_slowdown DOUBLE, baseline_latency_s DOUBLE, slow_request_increase DOUBLE, at_least BOOLEAN,
    last_met TIMESTAMPTZ, added_wait DOUBLE
);

CREATE TABLE node_causes (           -- featurestore/schemas.py describes the columns
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, cause VARCHAR NOT NULL, node VARCHAR NOT NULL,
    victims VARCHAR[], slowdown DOUBLE, periods DOUBLE[][], detail VARCHAR
);

CREATE TABLE workload_assessments (  -- featurestore/schemas.py describes the columns
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, workload VARCHAR NOT NULL,
    signal VARCHAR, assessed BOOLEAN NOT NULL, reason VARCHAR, replicas BIGINT,
    requests DOUBLE, mean_latency_s DOUBLE, window_s DOUBLE,
    cpu_limit_slowdown DOUBLE, own_load_slowdown DOUBLE, shared_backend_slowdown DOUBLE
);

CREATE TABLE pair_plots (            -- plot data of the top findings, as the JSON of PairPlot
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL,
    document VARCHAR NOT NULL
);

CREATE TABLE slices (                -- interference/registry/slices.py describes the columns and the files
    cluster VARCHAR NOT NULL, since BIGINT NOT NULL, until BIGINT NOT NULL,
    read_since BIGINT NOT NULL, read_until BIGINT NOT NULL, rows BIGINT NOT NULL,
    fingerprint VARCHAR NOT NULL, merged BOOLEAN NOT NULL, source VARCHAR NOT NULL
);

-- Findings

CREATE TABLE plans (                 -- a model's measured findings and their plan, as the JSON of Findings
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, document VARCHAR NOT NULL
);

CREATE TABLE findings (              -- a copy of the latest plan's findings for SQL; see docs/how-to/query.md
    cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, rank BIGINT,
    cause VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL, node VARCHAR NOT NULL,
    state VARCHAR NOT NULL, since TIMESTAMPTZ, first_seen TIMESTAMPTZ, last_seen TIMESTAMPTZ,
    slowdown DOUBLE, added_wait DOUBLE, time_lost_s DOUBLE, wait_s DOUBLE,
    time_lost_s_per_day DOUBLE, wait_s_per_day DOUBLE, receipt VARCHAR
);

CREATE TABLE hourly_loss (           -- featurestore/records/hourly_loss.py describes the columns
    cluster VARCHAR NOT NULL, hour TIMESTAMPTZ NOT NULL, source VARCHAR NOT NULL,
    cause VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL, node VARCHAR NOT NULL,
    resource VARCHAR NOT NULL, last_seen TIMESTAMPTZ,
    request_s DOUBLE, wait_s DOUBLE, errors DOUBLE, kills DOUBLE, evictions DOUBLE, restarts DOUBLE,
    requests DOUBLE, latency_s DOUBLE, affected_requests DOUBLE, affected_latency_s DOUBLE, usual_latency_s DOUBLE,
    pod_s DOUBLE, affected_pod_s DOUBLE, affected_wait_s DOUBLE, usual_wait_s DOUBLE,
    is_measured BOOLEAN, is_together BOOLEAN, is_busy BOOLEAN, slowdown DOUBLE, slowdown_error DOUBLE,
    node_cores DOUBLE, aggressor_cores DOUBLE,
    victim_request DOUBLE, victim_limit DOUBLE, aggressor_request DOUBLE, aggressor_limit DOUBLE
);

CREATE TABLE measured_slices (       -- the slices whose loss is stored, and the JSON of each victim's causes then
    cluster VARCHAR NOT NULL, fingerprint VARCHAR NOT NULL, causes VARCHAR NOT NULL
);

-- Decisions and trials

CREATE TABLE decisions (             -- one row per pod that the webhook saw
    decision VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL, cluster VARCHAR NOT NULL, namespace VARCHAR NOT NULL,
    pod VARCHAR NOT NULL, function VARCHAR NOT NULL, mode VARCHAR NOT NULL, snapshot VARCHAR NOT NULL,
    satisfiable BOOLEAN NOT NULL, outcome VARCHAR NOT NULL,          -- patched | unchanged | skipped | failed_open
    document VARCHAR NOT NULL                                        -- the recommendation as JSON
);

CREATE TABLE decision_outcomes (     -- the node and latency of a decision's pod, if the pod was found
    cluster VARCHAR NOT NULL, decision VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL,   -- time of the decision
    uid VARCHAR NOT NULL, node VARCHAR NOT NULL,
    started TIMESTAMPTZ NOT NULL, ended TIMESTAMPTZ,                 -- of the pod; ended NULL: alive when last seen
    compliant BOOLEAN,                                                -- the node was ranked first; NULL: unknown
    activations BIGINT NOT NULL, p50_ms DOUBLE, usual_ms DOUBLE,     -- median latency of the pod and of its function
    updated TIMESTAMPTZ NOT NULL,
    harm DOUBLE,                                                     -- estimated slowdown on the pod's node
    baseline_harm DOUBLE,                                            -- mean over the nodes on which it could run
    harm_weight INTEGER                                              -- number of pods that the estimate represents
);

CREATE TABLE trial_enrolments (      -- one row per pod that a trial assigned to an arm
    trial VARCHAR NOT NULL, enrolment VARCHAR NOT NULL,              -- the pod's trial-enrolment label has this value
    "at" TIMESTAMPTZ NOT NULL, cluster VARCHAR NOT NULL, namespace VARCHAR NOT NULL,
    workload VARCHAR NOT NULL,                                       -- function or other workload
    arm VARCHAR NOT NULL,                                            -- advised | held-out
    holdout_share DOUBLE NOT NULL,                                   -- probability of held-out at the draw
    seen VARCHAR                                                     -- created | crashed | gated; NULL: never listed
);

CREATE TABLE trial_pods (            -- the pod of each enrolment; no row until the pod has started on a node
    trial VARCHAR NOT NULL, enrolment VARCHAR NOT NULL, cluster VARCHAR NOT NULL,
    uid VARCHAR NOT NULL, pod VARCHAR NOT NULL, node VARCHAR NOT NULL, started TIMESTAMPTZ NOT NULL
);

CREATE TABLE trial_scores (          -- one row per pod of a hold-out, or per period of a switchback
    trial VARCHAR NOT NULL, unit VARCHAR NOT NULL,                   -- enrolment ID or period number
    cluster VARCHAR NOT NULL,
    "at" TIMESTAMPTZ NOT NULL, analyzed TIMESTAMPTZ NOT NULL,        -- end of the measurement; time of the scoring
    arm VARCHAR NOT NULL, holdout_share DOUBLE NOT NULL,
    score DOUBLE, p95_score DOUBLE,                                  -- log latency minus that of the reference
    cause VARCHAR NOT NULL,                                          -- why score is NULL, or ''
    nodes DOUBLE,                                                    -- periods only: mean number of nodes in use
    stopped_early BOOLEAN            -- pods only: latency ended well before the follow-up, without a completion
);

-- `document` is a featurestore.records.incidents.Incident as JSON.
CREATE TABLE incidents (
    cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, start TIMESTAMPTZ NOT NULL, last_seen TIMESTAMPTZ NOT NULL,
    cause VARCHAR NOT NULL, worst_harm VARCHAR NOT NULL, document VARCHAR NOT NULL
);

-- The time up to which the scheduled collection has searched Prometheus for incidents.
CREATE TABLE incident_searches (cluster VARCHAR PRIMARY KEY, until TIMESTAMPTZ NOT NULL);
