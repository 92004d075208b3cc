CREATE TABLE calls (                 -- one row per caller, callee and window, summed over pods
    cluster VARCHAR NOT NULL, "time" TIMESTAMPTZ NOT NULL, seconds DOUBLE NOT NULL,    -- start and length
    caller VARCHAR NOT NULL, callee VARCHAR NOT NULL,                -- callee: a workload, or the host of a backend
    address VARCHAR NOT NULL,                                        -- the host that the caller reported, or ''
    calls DOUBLE, duration_s DOUBLE,                                 -- totals; NULL: not known
    is_confirmed BOOLEAN NOT NULL                                    -- the namespaces of both ends report the call
);

-- The existing rows are confirmed pairs, with the end of the last window in which they were seen.
INSERT INTO calls
SELECT cluster, "at" - to_seconds(coalesce(seconds, 60)), coalesce(seconds, 60), caller, callee, '', NULL, NULL, true
FROM workload_calls
LEFT JOIN (SELECT cluster, arg_max(seconds, "time") AS seconds FROM windows GROUP BY cluster) USING (cluster);
DROP TABLE workload_calls;
