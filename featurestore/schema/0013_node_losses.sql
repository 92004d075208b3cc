-- The pods that were lost with their node. Earlier builds counted them as evictions.
ALTER TABLE hourly_loss ADD COLUMN node_losses DOUBLE;
ALTER TABLE findings ADD COLUMN node_losses DOUBLE;
