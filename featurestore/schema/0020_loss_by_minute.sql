-- featurestore/records/hourly_loss.py describes the columns.
ALTER TABLE hourly_loss ADD COLUMN origin VARCHAR DEFAULT '';
ALTER TABLE hourly_loss ADD COLUMN minutes BLOB;
ALTER TABLE hourly_loss ADD COLUMN hours DOUBLE;
ALTER TABLE hourly_loss ADD COLUMN running_s DOUBLE;
ALTER TABLE findings ADD COLUMN impact DOUBLE;
ALTER TABLE findings ADD COLUMN is_background BOOLEAN;
ALTER TABLE problems ADD COLUMN impact DOUBLE;

-- Work outside pods has one finding for each source. Unexplained request time is measured again.
CREATE TABLE loss_with_origins AS
SELECT * REPLACE (
    if(source IN ('rollouts', 'traffic'), 'services', source) AS source,
    if(cause = 'unexplained', NULL, request_s) AS request_s,
    if(cause = 'unexplained', NULL, last_seen) AS last_seen,
    if(cause = 'outside_pods', coalesce((
        SELECT max(document ->> 'origin') FROM incidents AS i
        WHERE i.cluster = loss.cluster AND (document ->> 'node') = loss.node
            AND (document ->> 'resource') = loss.resource AND (document ->> 'specific_cause') = 'outside_pods'
            AND i."start" <= loss.last_seen AND i.last_seen >= loss.hour
    ), ''), '') AS origin
) FROM hourly_loss AS loss;
CREATE OR REPLACE TABLE hourly_loss AS FROM loss_with_origins;
DROP TABLE loss_with_origins;

-- Give each node of a comma-separated list its own row.
CREATE TABLE causes_by_node AS SELECT * REPLACE (unnest(string_split(node, ', ')) AS node) FROM node_causes;
DELETE FROM node_causes;
INSERT INTO node_causes FROM causes_by_node;
DROP TABLE causes_by_node;

-- Drop each finding that covers all victims of a node. The next assessment lists one for each victim.
UPDATE plans SET document = json_merge_patch(document, json_object(
    'other_causes', list_filter(
        json_extract(document, '$.other_causes[*]'), lambda cause: NOT json_exists(cause, '$.victims')
    )
))::VARCHAR WHERE json_valid(document);
