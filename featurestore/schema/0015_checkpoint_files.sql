-- Checkpoints are Arrow files in a directory next to the database. This table holds each cluster's manifest: a JSON
-- document that names the files. The next training run converts the rows of `folded` and `folded_pieces` into files
-- (featurestore/registry/legacy_checkpoints.py), and those tables stay empty afterwards.

CREATE TABLE checkpoints (cluster VARCHAR NOT NULL, format_version INTEGER NOT NULL, manifest VARCHAR NOT NULL);

-- Models used to be saved in several transactions. Delete the rows of any save that was interrupted.
DELETE FROM pairs WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM function_profiles WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM latencies WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM base_times WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM busyness WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM company WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM pair_evidence WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM fits WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM controls WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DELETE FROM comparisons WHERE (cluster, model) NOT IN (SELECT cluster, model FROM models);
DROP TABLE saving;
