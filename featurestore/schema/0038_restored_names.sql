-- Undo two kinds of renames that migration 34 and the import used to make: of the unidentified action pods, and of a
-- function without stored activations whose package is spelled like a kind, such as guest/jobs/resize.
CREATE TEMP TABLE renames AS
SELECT cluster, old, replace(old, '/pod/(', '/pods/(') AS new FROM (
    SELECT cluster, workload AS old FROM windows UNION SELECT cluster, workload FROM placements
    UNION SELECT cluster, workload FROM profile_history UNION SELECT cluster, aggressor FROM hourly_loss
) WHERE ends_with(old, '/pod/(unidentified-actions)')
UNION
SELECT cluster, w.workload, min(p.function) FROM (SELECT DISTINCT cluster, pod, workload FROM windows) AS w
JOIN (SELECT cluster, namespace || '/' || pod AS pod, function FROM placements) AS p USING (cluster, pod)
WHERE w.workload <> p.function AND w.workload LIKE '%/%/%'
    AND regexp_replace(w.workload, '/[^/]+/', '//') = regexp_replace(p.function, '/[^/]+/', '//')
    AND (cluster, w.workload) NOT IN (SELECT DISTINCT (cluster, function) FROM activations)
    AND (cluster, w.workload) NOT IN (SELECT (cluster, coalesce(function, workload, '')) FROM placements)
GROUP BY cluster, w.workload HAVING min(p.function) = max(p.function);

UPDATE windows AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE superseded_windows AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE placements AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE profile_history AS t SET workload = new FROM renames AS r WHERE t.cluster = r.cluster AND workload = old;
UPDATE hourly_loss AS t SET victim = new FROM renames AS r WHERE t.cluster = r.cluster AND victim = old;
UPDATE hourly_loss AS t SET aggressor = new FROM renames AS r WHERE t.cluster = r.cluster AND aggressor = old;
DROP TABLE renames;

-- A training between two spellings ended the profile of one with a row of nulls, which now hides that of the other.
DELETE FROM profile_history WHERE is_function IS NULL AND (cluster, "time", workload) IN (
    SELECT (cluster, "time", workload) FROM profile_history WHERE is_function IS NOT NULL
);

-- Under the other name, the unidentified pods could be blamed. The next training rewrites the report and the snapshot.
UPDATE pairs SET verdict = 'suspected', reason = 'unidentified_pods' WHERE verdict = 'found'
    AND (ends_with(victim, '/pod/(unidentified-actions)') OR ends_with(aggressor, '/pod/(unidentified-actions)'));
UPDATE hourly_loss SET cause = 'unexplained', aggressor = '', resource = ''
WHERE cause = 'neighbour' AND ends_with(aggressor, '/pods/(unidentified-actions)');
UPDATE incidents SET cause = 'unknown', document = json_merge_patch(document, json_object(
    'cause', 'unknown', 'specific_cause', 'unknown', 'culprits', [], 'suspects', document -> 'culprits',
    'reason', 'The pods that grew ran functions that could not be identified.'
)) WHERE contains(document ->> 'culprits', '/pod/(unidentified-actions)"');
UPDATE incidents SET document = replace(document, '/pod/(unidentified-actions)"', '/pods/(unidentified-actions)"')
WHERE contains(document, '/pod/(unidentified-actions)"');

CREATE TABLE purges (                -- one row for each purge of a cluster; see name_history in store/arrivals.py
    history VARCHAR NOT NULL
);
