-- The pods that were lost with their node. Existing rows count them as evictions.
ALTER TABLE hourly_loss ADD COLUMN node_losses DOUBLE;
ALTER TABLE findings ADD COLUMN node_losses DOUBLE;
