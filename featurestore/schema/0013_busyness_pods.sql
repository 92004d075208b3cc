-- Mean number of the function's pods on the node during that hour. A pod that ran for ten minutes counts as 1/6.
-- NULL: no pod of the function is known on the node.

ALTER TABLE busyness ADD COLUMN pods DOUBLE;
