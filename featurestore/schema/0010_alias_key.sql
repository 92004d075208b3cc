-- The secret behind the aliases of diagnosis.team_access.namespaces.
CREATE TABLE alias_key AS SELECT uuid()::VARCHAR AS secret;
