-- Median latency of each function by co-runner set. The column `company` is a hash of that set.

CREATE TABLE company (               -- node '' = all nodes of the type; company 0 = no co-runners
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, function VARCHAR NOT NULL, node_type VARCHAR NOT NULL,
    node VARCHAR NOT NULL, company BIGINT NOT NULL, activations BIGINT NOT NULL, p50_ms DOUBLE NOT NULL
);
