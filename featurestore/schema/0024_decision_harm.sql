-- The decision ID in a pod's annotation, and the model's estimate of the slowdown that the pod suffers and causes.

ALTER TABLE placements ADD COLUMN decision VARCHAR;                  -- NULL: the pod was not patched
ALTER TABLE decision_outcomes ADD COLUMN harm DOUBLE;                -- on the pod's node; NULL: no estimate
ALTER TABLE decision_outcomes ADD COLUMN baseline_harm DOUBLE;       -- mean over the nodes on which it could run
ALTER TABLE decision_outcomes ADD COLUMN harm_weight INTEGER;        -- number of pods that the estimate represents
