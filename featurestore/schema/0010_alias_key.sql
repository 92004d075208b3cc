-- The secret behind the aliases of featurestore.findings.namespaces.
CREATE TABLE alias_key AS SELECT uuid()::VARCHAR AS secret;
