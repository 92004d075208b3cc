-- The node's kernel release (status.nodeInfo.kernelVersion). NULL: not reported, or not listed since this migration.

ALTER TABLE node_specs ADD COLUMN kernel VARCHAR;
