-- Outcome of each decision: the pod's node and its latency there. There is no row if no matching pod was found.

CREATE TABLE decision_outcomes (
    cluster VARCHAR NOT NULL, decision VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL,   -- time of the decision
    uid VARCHAR NOT NULL, node VARCHAR NOT NULL,
    started TIMESTAMPTZ NOT NULL, ended TIMESTAMPTZ,                 -- of the pod; ended NULL: alive when last seen
    followed BOOLEAN,                                                -- the node was ranked first; NULL: unknown
    activations BIGINT NOT NULL, p50_ms DOUBLE, usual_ms DOUBLE,     -- median latency of the pod and of its function
    updated TIMESTAMPTZ NOT NULL
);
