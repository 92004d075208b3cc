-- Give each kind one spelling, as pipeline.workload_names.respell_kind does: shop/deployment.apps/cart becomes
-- shop/deployment/cart. An OpenWhisk package is no kind, and the unidentified action pods keep their name. The report and
-- the memory follow, also for the names that an earlier migration put in lower case, so that a renamed workload keeps
-- its problem.
CREATE TEMP TABLE spellings AS
SELECT kind, unnest([kind, kind || 's', short]) AS spelling FROM (VALUES
    ('deployment', 'deploy'), ('statefulset', 'sts'), ('daemonset', 'ds'), ('replicaset', 'rs'), ('cronjob', 'cj'),
    ('replicationcontroller', 'rc'), ('pod', 'po'), ('job', NULL), ('rollout', 'ro'), ('service', 'ksvc')
) AS kinds(kind, short);

CREATE TEMP TABLE reported AS
SELECT cluster, f ->> 'cause' AS cause, f ->> 'victim' AS victim, coalesce(f ->> 'aggressor', '') AS aggressor,
    coalesce(f ->> 'node', '') AS node, f ->> 'kind' AS kind
FROM (
    SELECT cluster, unnest(json_extract(document, '$.findings[*]') || json_extract(document, '$.other_causes[*]')) AS f
    FROM plans WHERE json_valid(document)
);

CREATE TEMP TABLE stored AS
SELECT cluster, workload AS old FROM windows UNION SELECT cluster, workload FROM placements WHERE function IS NULL;

CREATE TEMP TABLE renames AS
SELECT cluster, old,
    concat_ws('/', split_part(old, '/', 1), coalesce(kind, lower(split_part(old, '/', 2))), split_part(old, '/', 3)) AS new
FROM (FROM stored UNION SELECT cluster, unnest([victim, aggressor]) FROM reported)
LEFT JOIN spellings ON spelling = lower(split_part(split_part(old, '/', 2), '.', 1))
WHERE old SIMILAR TO '[^/]*/[^/]+/[^/]*' AND old <> new AND NOT starts_with(old, 'regions:')
    AND NOT ends_with(old, '/pods/(unidentified-actions)')
    AND ((cluster, old) IN (SELECT (cluster, old) FROM stored) OR (cluster, new) IN (SELECT (cluster, old) FROM stored))
    AND (cluster, old) NOT IN (SELECT DISTINCT (cluster, function) FROM activations)
    AND (cluster, old) NOT IN (SELECT DISTINCT (cluster, function) FROM placements WHERE function IS NOT NULL);

UPDATE windows AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE superseded_windows AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE placements AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE profile_history AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE hourly_loss AS t SET victim = new FROM renames AS r WHERE t.cluster = r.cluster AND victim = old;
UPDATE hourly_loss AS t SET aggressor = new FROM renames AS r WHERE t.cluster = r.cluster AND aggressor = old;

-- A report that has both spellings has already withdrawn the old one, and drops it in time.
CREATE TEMP TABLE followed AS
FROM renames WHERE (cluster, new) NOT IN (SELECT (cluster, unnest([victim, aggressor])) FROM reported);

-- The ID of a finding or a problem is a hash of some of these fields; see featurestore.records.findings.Subject.
CREATE TEMP TABLE replacements AS
SELECT cluster, list(old ORDER BY old) AS olds, list(new ORDER BY old) AS news FROM (
    SELECT cluster, '"' || old || '"' AS old, '"' || new || '"' AS new FROM followed
    UNION
    SELECT f.cluster,
        left(sha256(concat_ws(chr(10), cause, v, a, n, k, '')), 16),
        left(sha256(concat_ws(chr(10), cause, coalesce(rv.new, v), coalesce(ra.new, a), n, k, '')), 16)
    FROM reported AS f
    CROSS JOIN unnest([f.victim, '']) AS victims(v) CROSS JOIN unnest([f.aggressor, '']) AS aggressors(a)
    CROSS JOIN unnest([f.node, '']) AS nodes(n) CROSS JOIN unnest([f.kind, 'compute']) AS kinds(k)
    LEFT JOIN followed AS rv ON rv.cluster = f.cluster AND rv.old = v
    LEFT JOIN followed AS ra ON ra.cluster = f.cluster AND ra.old = a
    WHERE coalesce(rv.new, ra.new) IS NOT NULL
) GROUP BY cluster;

CREATE TEMP MACRO respell(document, olds, news) AS list_reduce(
    range(1, len(olds) + 1)::VARCHAR[], lambda text, i: replace(text, olds[i::INTEGER], news[i::INTEGER]), document
);
UPDATE plans AS t SET document = respell(document, olds, news) FROM replacements AS r WHERE t.cluster = r.cluster;
UPDATE alerts AS t SET document = respell(document, olds, news) FROM replacements AS r WHERE t.cluster = r.cluster;
UPDATE changes AS t SET document = respell(document, olds, news) FROM replacements AS r WHERE t.cluster = r.cluster;
UPDATE chosen_fixes AS t SET document = respell(document, olds, news) FROM replacements AS r WHERE t.cluster = r.cluster;
UPDATE proofs AS t SET id = respell(id, olds, news), document = respell(document, olds, news)
FROM replacements AS r WHERE t.cluster = r.cluster;
UPDATE settings AS t SET id = new FROM followed AS r WHERE t.cluster = r.cluster AND id = old;
UPDATE incidents AS t SET document = respell(document, olds, news) FROM (
    SELECT cluster, list('"' || old || '"' ORDER BY old) AS olds, list('"' || new || '"' ORDER BY old) AS news
    FROM renames GROUP BY cluster
) AS r WHERE t.cluster = r.cluster;

DROP MACRO respell;
DROP TABLE replacements;
DROP TABLE followed;
DROP TABLE renames;
DROP TABLE stored;
DROP TABLE reported;
DROP TABLE spellings;
