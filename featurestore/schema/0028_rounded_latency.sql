-- These proxies round each request down to whole milliseconds. Collections add the average loss, which would look like a
-- slowdown next to the earlier windows.

UPDATE windows SET latency_sum_s = latency_sum_s + 0.0005 * requests FROM workloads
WHERE windows.cluster = workloads.cluster AND windows.workload = workloads.workload AND latency_sum_s IS NOT NULL
    AND requests IS NOT NULL AND latency_source IN (
        'istio_request_duration_milliseconds', 'response_latency_ms', 'revision_app_request_latencies',
        'envoy_http_downstream_rq_time'
    );
