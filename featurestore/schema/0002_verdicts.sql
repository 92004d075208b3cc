-- Store each pair's verdict and its reason; featurestore/verdicts.py lists the values.
-- Earlier models encoded the verdict in the probability, so it is decoded once here.
CREATE TABLE judged_pairs (          -- the columns of pairs, followed by the two new ones
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL,
    victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL, node_type VARCHAR NOT NULL, status VARCHAR NOT NULL,
    slowdown DOUBLE, low DOUBLE, high DOUBLE, probability DOUBLE,
    effective_overlaps DOUBLE NOT NULL, activations BIGINT NOT NULL,
    period_start TIMESTAMPTZ, period_end TIMESTAMPTZ, slowdown_p95 DOUBLE, signal VARCHAR,
    reason VARCHAR NOT NULL, verdict VARCHAR NOT NULL
);

INSERT INTO judged_pairs
SELECT pairs.*,
    CASE
        WHEN status = 'related' THEN 'calls'
        WHEN status IN ('shared_cause', 'predicted') THEN status
        WHEN status = 'unknown' THEN coalesce(nullif(note, ''), 'too_few_overlaps')
        WHEN probability = 0.5 AND low IS NULL THEN 'busy_everywhere'
        WHEN probability >= 0.9 THEN 'clear_effect'
        WHEN probability >= 0.5 THEN 'likely'
        WHEN probability <= 0.1 AND pairs.signal = 'cpu_pressure' THEN 'cpu_pressure_only'
        WHEN probability <= 0.1 AND pairs.signal = 'latency' THEN 'no_effect'
        WHEN probability <= 0.1 THEN 'unlikely'
        ELSE 'inconclusive'
    END AS reason,
    CASE
        WHEN reason = 'clear_effect' THEN 'found'
        WHEN reason IN ('likely', 'busy_everywhere') THEN 'suspected'
        WHEN reason IN ('no_effect', 'unlikely') THEN 'cleared'
        ELSE 'unknown'
    END
FROM pairs LEFT JOIN window_pairs USING (model, cluster, victim, aggressor);

DROP TABLE pairs;
ALTER TABLE judged_pairs RENAME TO pairs;
ALTER TABLE window_pairs DROP COLUMN note;
