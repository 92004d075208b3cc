-- What the API server has shown of an enrolment's pod: created | crashed | gated. NULL: the pod has not been listed.
ALTER TABLE trial_enrolments ADD COLUMN seen VARCHAR;

-- Pods only: the pod's latency measurements ended well before its follow-up, and it did not complete.
ALTER TABLE trial_scores ADD COLUMN stopped_early BOOLEAN;
