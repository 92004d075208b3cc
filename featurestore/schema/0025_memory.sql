-- The service's memory. featurestore/records/memory.py describes the parts; each document is a record as JSON.
CREATE TABLE alerts (cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, document VARCHAR NOT NULL);
CREATE TABLE changes (cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, document VARCHAR NOT NULL);
CREATE TABLE settings (cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, document VARCHAR NOT NULL);      -- by workload
CREATE TABLE proofs (cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, document VARCHAR NOT NULL);        -- by finding
CREATE TABLE chosen_fixes (cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, document VARCHAR NOT NULL);

-- Fill these tables from the stored reports.
CREATE TABLE reports AS FROM plans WHERE json_valid(document);
CREATE TABLE reported AS
SELECT cluster, unnest(json_extract(document, '$.findings[*]') || json_extract(document, '$.other_causes[*]')) AS f
FROM reports;

INSERT INTO alerts SELECT cluster, '', unnest(json_extract(document, '$.alerts[*]')) FROM reports;

INSERT INTO chosen_fixes
SELECT cluster, '', json_merge_patch(fix, json_object('team', team)) FROM (
    SELECT cluster, e.key AS team, unnest(json_extract(e.value, '$[*].actions[*]')) AS fix
    FROM reports, json_each(document, '$.kept_plans') AS e
) WHERE json_array_length(fix, '$.action.changes') > 0 OR (fix ->> '$.action.kind') = 'restrain';

INSERT INTO proofs
SELECT cluster, f ->> 'id', json_object(
    'change', json_merge_patch(
        json_object('kind', 'settings', 'description', 'It was changed.'),
        coalesce(nullif(f -> 'change', 'null'), '{}'),
        json_object('at', coalesce(f ->> '$.change.at', f ->> '$.receipt.at'))
    ),
    'verdict', if(is_proven, 'fixed', 'too_early'),
    'reason', if(is_proven, 'The load returned without the harm.', 'The load has not yet returned.'),
    'promise', f -> '$.attempt.promise',
    'is_apart', (f ->> 'state') = 'apart',
    'before', if(is_proven AND load IS NOT NULL, json_object('load', load, 'levels', if(
        slow_s > calm_s,
        [json_object('workload', f ->> 'victim', 'signal', 'latency', 'value', slow_s, 'usual', calm_s)], []
    )), NULL)
) FROM (
    SELECT *, json_exists(f, '$.receipt.at') AND (f ->> 'needs_action') = 'false' AS is_proven,
        if((f ->> 'cause') = 'neighbour', coalesce(f ->> '$.reference.busy_level', f ->> 'harmful_load'), NULL)::DOUBLE
            AS load,
        (f ->> '$.receipt.before.latency_s')::DOUBLE AS slow_s,
        (f ->> '$.receipt.after.latency_s')::DOUBLE / (1 + coalesce((f ->> '$.receipt.remaining')::DOUBLE, 0)) AS calm_s
    FROM reported WHERE coalesce(f ->> 'linked_id', '') = ''
) WHERE is_proven OR ((f ->> 'state') = 'changed' AND (f ->> '$.change.at') IS NOT NULL);

-- Turn an acceptance of all inherited delay of a victim into one for each known culprit, with the same ID.
UPDATE plans SET document = json_merge_patch(document, json_object(
    'acceptances', json_extract(document, '$.acceptances[*]') || added
))::VARCHAR FROM (
    SELECT cluster, list(DISTINCT json_merge_patch(a, json_object('aggressor', f ->> 'culprit'))) AS added
    FROM (SELECT cluster, unnest(json_extract(document, '$.acceptances[*]')) AS a FROM reports)
    JOIN reported USING (cluster)
    WHERE (a ->> 'victim') = (f ->> 'victim') AND (a ->> 'kind') = (f ->> 'kind') AND (a ->> 'aggressor') = ''
        AND (a ->> 'until') IS NOT NULL AND (f ->> 'culprit') <> ''
    GROUP BY cluster
) AS inherited WHERE plans.cluster = inherited.cluster;

DROP TABLE reported;
DROP TABLE reports;

CREATE TABLE loss_without_circumstances AS SELECT * EXCLUDE (
    is_together, is_busy, node_cores, aggressor_cores, victim_request, victim_limit, aggressor_request, aggressor_limit
) FROM hourly_loss;
CREATE OR REPLACE TABLE hourly_loss AS FROM loss_without_circumstances;
DROP TABLE loss_without_circumstances;
