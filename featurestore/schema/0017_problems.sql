CREATE TABLE problems (              -- a copy of the problems in the table plans, for SQL; see docs/how-to/query.md
    cluster VARCHAR NOT NULL, id VARCHAR NOT NULL, rank BIGINT NOT NULL, title VARCHAR NOT NULL,
    cause VARCHAR NOT NULL, resource VARCHAR NOT NULL, nodes VARCHAR[],
    culprits VARCHAR[], suspects VARCHAR[], victims VARCHAR[],
    severity VARCHAR NOT NULL, state VARCHAR NOT NULL, needs_action BOOLEAN,
    findings VARCHAR[], incidents VARCHAR[], action BIGINT
);

-- Derive the cause of each stored incident from its flags and other fields.
CREATE TABLE incidents_with_causes AS
SELECT * REPLACE (
    json_merge_patch(document, json_object('specific_cause', CASE
        WHEN (document ->> 'is_outside_pods') = 'true' THEN 'outside_pods'
        WHEN (document ->> 'is_lone_exit') = 'true' THEN 'lone_exit'
        WHEN cause = 'own' AND json_array_length(document, 'above_request') > 0 THEN 'own_memory'
        WHEN cause = 'own' AND (document ->> 'resource') IS NULL AND worst_harm = 'eviction' THEN 'removal'
        WHEN cause = 'node' AND (document ->> 'resource') IS NULL THEN 'lost_node'
    END))::VARCHAR AS document
) FROM incidents;
DELETE FROM incidents;
INSERT INTO incidents FROM incidents_with_causes;
DROP TABLE incidents_with_causes;
