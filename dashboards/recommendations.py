"""The recommendations dashboard: decisions, their outcomes and the health of the webhook."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard, cluster_variable
from dashboards.panels import Query, merge_replicas, stat_panel, table_panel, time_series_panel

_CLUSTER = 'cluster=~"$cluster"'
_FOLLOWED, _NOT_FOLLOWED, _KNOWN = ', followed="yes"', ', followed="no"', ', followed!="unknown"'
_RATE = "[$__rate_interval]"
_BUCKETS = f"sum by (le) (rate(colocation_webhook_duration_seconds_bucket{_RATE}))"


def _outcome(name: str, matchers: str = "") -> str:
    return merge_replicas(f"colocation_decided_{name}{{{_CLUSTER}{matchers}}}", "cluster", "mode", "followed")


def recommendations() -> Dashboard:
    """Build the dashboard."""
    decisions = (
        stat_panel("Decisions", "Decisions since the server started.", Query("sum(colocation_decisions_total)")),
        stat_panel(
            "Followed",
            "Fraction of pods that were scheduled on a top-ranked node.",
            Query(f"sum({_outcome('pods', _FOLLOWED)}) / sum({_outcome('pods', _KNOWN)})"),
            unit="percentunit",
        ),
        stat_panel(
            "Relative duration",
            "Normalised duration of pods on a recommended node divided by that of other pods.",
            Query(f"avg({_outcome('latency_ratio', _FOLLOWED)}) / avg({_outcome('latency_ratio', _NOT_FOLLOWED)})"),
            unit="percentunit",
        ),
        stat_panel(
            "Webhook p99 latency",
            "99th percentile of the webhook's response time.",
            Query(f"histogram_quantile(0.99, {_BUCKETS})"),
            unit="s",
        ),
        stat_panel(
            "Failed open",
            "Pods admitted unchanged after an error, in the last hour.",
            Query("sum(increase(colocation_webhook_errors_total[1h])) or vector(0)"),
        ),
        stat_panel(
            "Dropped decisions",
            "Decisions that could not be stored, in the last hour.",
            Query("sum(increase(colocation_decisions_dropped_total[1h]))"),
        ),
        time_series_panel(
            "By mode and outcome",
            "Decisions per second.",
            Query(f"sum by (mode, outcome) (rate(colocation_decisions_total{_RATE}))", "{{mode}} {{outcome}}"),
            stacked=True,
        ),
        time_series_panel(
            "By reason",
            "Decisions per second, by the reason that limited them. The normal value is none.",
            Query(f"sum by (reason) (rate(colocation_decisions_total{_RATE}))", "{{reason}}"),
            stacked=True,
        ),
    )
    outcomes = (
        time_series_panel(
            "Pods by compliance",
            "Scheduled pods, by whether they landed on a recommended node.",
            Query(f"sum by (mode, followed) ({_outcome('pods')})", "{{mode}} followed: {{followed}}"),
            stacked=True,
        ),
        time_series_panel(
            "Duration by compliance",
            "Median duration relative to the function's usual duration (100 %).",
            Query(_outcome("latency_ratio"), "{{mode}} followed: {{followed}}"),
            unit="percentunit",
        ),
        table_panel(
            "By mode",
            "Number of pods and their relative duration.",
            Query(f"sum by (mode, followed) ({_outcome('pods')})", "pods"),
            Query(f"avg by (mode, followed) ({_outcome('latency_ratio')})", "run time"),
            units={"run time": "percentunit"},
            width=24,
        ),
    )
    webhook = (
        time_series_panel(
            "Latency",
            "Response time of the webhook.",
            *(
                Query(f"histogram_quantile({quantile}, {_BUCKETS})", f"{100 * quantile:g} %")
                for quantile in (0.5, 0.95, 0.99)
            ),
            unit="s",
        ),
        time_series_panel(
            "Request rate",
            "Admission reviews per second.",
            Query(f"sum(rate(colocation_webhook_duration_seconds_count{_RATE}))", "reviews"),
        ),
        time_series_panel(
            "Errors by cause",
            "Failed reviews and rejected requests, per second.",
            Query(f"sum by (cause) (rate(colocation_webhook_errors_total{_RATE}))", "{{cause}}"),
            Query(f"sum by (cause) (rate(colocation_webhook_rejected_total{_RATE}))", "rejected: {{cause}}"),
        ),
        time_series_panel(
            "Skipped rules",
            "Rules that missed the deadline or failed, per second.",
            Query(f"sum by (rule, cause) (rate(colocation_rules_left_out_total{_RATE}))", "{{rule}} {{cause}}"),
        ),
        time_series_panel(
            "Unauthorised requests",
            "Requests with missing or wrong credentials, per second.",
            Query(f"sum(rate(colocation_unauthorized_requests_total{_RATE}))", "refused"),
        ),
    )
    return build_dashboard(
        "recommendations",
        "recommendations",
        "Decisions by mode and reason, their outcomes, and the health of the webhook.",
        (cluster_variable(),),
        ("Decisions", decisions),
        ("Outcomes", outcomes),
        ("Webhook", webhook),
    )
