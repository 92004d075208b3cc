-- Lineage of activations, and their pods according to the invokers' logs.

ALTER TABLE activations ADD COLUMN parent_id VARCHAR;                -- the activation that called or triggered this one

CREATE TABLE logged_pods (           -- identifiers only, because log lines can contain user data
    cluster VARCHAR NOT NULL, activation_id VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL,
    pod VARCHAR, node VARCHAR,                                       -- node: only if the container is not a pod
    collected TIMESTAMPTZ NOT NULL
);
