"""The health dashboard: collection, training and the webhook."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import CLUSTER, NO_MODEL, NO_POD, build_dashboard, cluster_variable
from dashboards.panels import Query, merge_replicas, stat_panel, table_panel, time_series_panel

_BUCKETS = "sum by (le) (rate(colocation_webhook_duration_seconds_bucket[$__rate_interval]))"
_NO_SOURCE = "Nothing has been collected. Run colocate doctor."
_NO_FUNCTIONS = "No model has been trained on activations of functions."
_NOT_SCRAPED = "Prometheus does not scrape the advisor."
#: The counters of the webhook's problems. One with labels has no series until its first problem.
_PROBLEMS = {
    "admitted after an error": "colocation_webhook_errors_total",
    "invalid request": "colocation_webhook_rejected_total",
    "skipped rule": "colocation_rules_skipped_total",
    "dropped decision": "colocation_decisions_dropped_total",
    "unauthorised": "colocation_unauthorized_requests_total",
}


def _gauge(name: str, *labels: str) -> str:
    return merge_replicas(f"colocation_{name}{{{CLUSTER}}}", "cluster", *labels)


def _problem_rate(legend: str, counter: str) -> Query:
    zero_if_scraped = "0 * sum(colocation_webhook_duration_seconds_count)"
    return Query(f"sum(rate({counter}[$__rate_interval])) or {zero_if_scraped}", legend)


def health() -> Dashboard:
    """Build the dashboard."""
    failures = merge_replicas(f"increase(colocation_source_errors_total{{{CLUSTER}}}[1h])", "cluster", "source")
    collection = (
        stat_panel(
            "Snapshot age",
            "Age of the snapshot that recommendations are based on.",
            Query("max(colocation_snapshot_age_seconds)"),
            unit="s",
            width=12,
            empty=NO_MODEL,
        ),
        stat_panel(
            "Oldest watch",
            "Longest time since a watch of the Kubernetes API was last known to be current.",
            Query(f"max({_gauge('watch_staleness_seconds')})"),
            unit="s",
            width=12,
            empty="No connection to the Kubernetes API is configured.",
        ),
        table_panel(
            "Sources",
            "Failed or partial runs in the last hour, and malformed objects in the last run. See `colocate doctor`.",
            Query(f"round({failures})", "failures"),
            Query(f"time() - {_gauge('source_last_success_timestamp_seconds', 'source')}", "since success"),
            Query(_gauge("source_refused", "source"), "rejected"),
            units={"since success": "s"},
            empty=_NO_SOURCE,
        ),
        time_series_panel(
            "Lag",
            "Age of the newest data from each source.",
            Query(_gauge("source_lag_seconds", "source"), "{{cluster}} {{source}}"),
            unit="s",
            empty=_NO_SOURCE,
        ),
        time_series_panel(
            "Scheduled jobs",
            "Job runs per hour, by outcome.",
            Query(
                merge_replicas("increase(colocation_job_runs_total[1h])", "task", "outcome"), "{{task}} {{outcome}}"
            ),
            unit="suffix:runs/h",
            width=24,
            empty="The server has run no job. With cron, or in the demo, it has no schedule.",
        ),
    )
    webhook = (
        time_series_panel(
            "Webhook latency",
            "The API server gives up after two seconds.",
            Query(f"histogram_quantile(0.5, {_BUCKETS}) >= 0", "median"),
            Query(f"histogram_quantile(0.99, {_BUCKETS}) >= 0", "p99"),
            unit="s",
            empty=NO_POD,
        ),
        time_series_panel(
            "Requests and problems",
            "Per second. After a failure, the pod is admitted unchanged, and the server's log has the cause.",
            Query("sum(rate(colocation_webhook_duration_seconds_count[$__rate_interval]))", "reviews"),
            *(_problem_rate(legend, counter) for legend, counter in _PROBLEMS.items()),
            unit="reqps",
            empty=_NOT_SCRAPED,
        ),
    )
    model = (
        table_panel(
            "How activations were located",
            "How the node of each activation was found. Ambiguous ones count on each node by its probability.",
            Query(f"round({_gauge('attributed_activations', 'method')})", "activations"),
            width=12,
            empty=_NO_FUNCTIONS,
        ),
        time_series_panel(
            "Drift",
            "Deviation of recent durations from the model, in standard deviations; top ten.",
            Query(f"topk(10, abs({_gauge('function_drift', 'function')}))", "{{cluster}} {{function}}"),
            unit="suffix:standard deviations",
            width=12,
            empty=_NO_FUNCTIONS,
        ),
    )
    return build_dashboard(
        "health",
        "Whether collection, training and the webhook work.",
        (cluster_variable(),),
        ("Collection and training", collection),
        ("Webhook", webhook),
        ("Model of functions", model),
        page="/ui/health",
    )
