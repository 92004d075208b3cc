-- Merge the causes shared_backend and shared_cause into unexplained.
DELETE FROM hourly_loss WHERE cause IN ('own_load_fit', 'backend_fit');
UPDATE hourly_loss SET cause = 'unexplained' WHERE cause IN ('shared_backend', 'shared_cause');
UPDATE plans SET document = regexp_replace(document, 'cause":"shared_(backend|cause)"', 'cause":"unexplained"', 'g');
ALTER TABLE workload_assessments DROP COLUMN shared_backend_slowdown;
