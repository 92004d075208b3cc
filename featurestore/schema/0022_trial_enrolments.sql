CREATE TABLE trial_enrolments (      -- one row per pod that a trial assigned to an arm
    trial VARCHAR NOT NULL, enrolment VARCHAR NOT NULL,              -- the pod's trial-enrolment label has this value
    "at" TIMESTAMPTZ NOT NULL, cluster VARCHAR NOT NULL, namespace VARCHAR NOT NULL,
    workload VARCHAR NOT NULL,                                       -- function or other workload
    arm VARCHAR NOT NULL,                                            -- advised | held-out
    holdout_share DOUBLE NOT NULL                                    -- probability of held-out at the draw
);
