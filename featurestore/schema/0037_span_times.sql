-- How long a traced run waited for its calls: in all, and by callee and host. Parallel calls count once in each figure.
-- The callee is a function, or NULL if it has no spans. Both columns are NULL if the spans show no call.
ALTER TABLE activations ADD COLUMN call_ms DOUBLE;
ALTER TABLE activations ADD COLUMN calls STRUCT(callee VARCHAR, host VARCHAR, calls INTEGER, wait_ms DOUBLE)[];
ALTER TABLE superseded_activations ADD COLUMN call_ms DOUBLE;
ALTER TABLE superseded_activations ADD COLUMN calls STRUCT(callee VARCHAR, host VARCHAR, calls INTEGER, wait_ms DOUBLE)[];

ALTER TABLE spans ADD COLUMN role TINYINT;                           -- Role in pipeline/schemas.py
ALTER TABLE spans ADD COLUMN host VARCHAR;
ALTER TABLE spans ADD COLUMN former_function VARCHAR;
UPDATE spans SET role = (function IS NOT NULL)::TINYINT, "end" = coalesce("end", "start");

-- The stored runs of forwarders stay, but are neither victims nor culprits.
UPDATE activations SET composite = true WHERE is_tail_sampled IS NOT NULL AND regexp_matches(function,
    '^((knative-serving|knative-eventing|kourier-system|istio-system|istio-ingress|ingress-nginx|envoy-gateway-system)/'
    || '|(activator|fission/(?i:fission-)?(?i:router|executor)|openfaas/gateway)[.])');
