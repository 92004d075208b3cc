-- Put the kind in names such as shop/Deployment/search in lower case. An OpenWhisk package is no kind.
-- The next training recomputes the models and the findings.
CREATE TEMP TABLE renames AS
SELECT cluster, workload AS old,
    split_part(workload, '/', 1) || '/' || lower(split_part(workload, '/', 2)) || '/' || split_part(workload, '/', 3) AS new
FROM (SELECT cluster, workload FROM windows UNION SELECT cluster, workload FROM placements WHERE function IS NULL)
WHERE workload SIMILAR TO '[^/]*/[^/]*[A-Z][^/]*/[^/]*'
    AND (cluster, workload) NOT IN (SELECT DISTINCT (cluster, function) FROM activations);

UPDATE windows AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE placements AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE profile_history AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE hourly_loss AS t SET victim = new FROM renames AS r WHERE t.cluster = r.cluster AND victim = old;
UPDATE hourly_loss AS t SET aggressor = new FROM renames AS r WHERE t.cluster = r.cluster AND aggressor = old;
UPDATE incidents AS t SET document = list_reduce(
    range(1, len(olds) + 1)::VARCHAR[], lambda text, i: replace(text, olds[i::INTEGER], news[i::INTEGER]), document
)
FROM (
    SELECT cluster, list('"' || old || '"' ORDER BY old) AS olds, list('"' || new || '"' ORDER BY old) AS news
    FROM renames GROUP BY cluster
) AS r WHERE t.cluster = r.cluster;
DROP TABLE renames;
