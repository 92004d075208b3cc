ALTER TABLE spans DROP COLUMN former_function;

CREATE TABLE complete_traces (cluster VARCHAR NOT NULL);   -- the clusters with the setting traces.complete

-- The traced functions of earlier versions, whose names may change; see featurestore/store/function_renames.py.
CREATE TABLE former_functions (
    cluster VARCHAR NOT NULL, former VARCHAR NOT NULL,
    successor VARCHAR,                                     -- NULL: this row counts the runs under the former name
    runs BIGINT NOT NULL, collected TIMESTAMPTZ NOT NULL
);
INSERT INTO former_functions
SELECT cluster, function, NULL, sum(runs), max(collected) FROM traced_pods GROUP BY cluster, function;
