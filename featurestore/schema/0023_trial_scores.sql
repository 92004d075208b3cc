-- What the analysis of a trial has measured. It is stored, so that retention does not change a trial's history.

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
    nodes DOUBLE                                                     -- periods only: mean number of nodes in use
);
