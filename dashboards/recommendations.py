"""The recommendations dashboard: decisions, their outcomes and the health of the webhook."""

from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.models.dashboard import Dashboard, Panel

from dashboards.layout import build_dashboard, cluster_variable
from dashboards.panels import Query, merge_replicas, stat_panel, table_panel, time_series_panel

_CLUSTER = 'cluster=~"$cluster"'
_ESTIMATE = "This is the model's estimate, not a measurement; colocate trial measures the gain."
_ADVISED = ', mode!="observe"'
_RATE = "[$__rate_interval]"
_BUCKETS = f"sum by (le) (rate(colocation_webhook_duration_seconds_bucket{_RATE}))"


def _harm(name: str, matchers: str = "") -> str:
    """Return an expression for one of the harm metrics, summed by mode."""
    series = merge_replicas(f"colocation_estimated_harm_{name}{{{_CLUSTER}{matchers}}}", "cluster", "mode")
    return f"sum by (mode) ({series})"


def _avoided_share() -> str:
    return f"{_harm('avoided')} / ({_harm('baseline')} > 0)"


def harm_avoided_panel(width: int = 12) -> Builder[Panel]:
    """Create the chart of the share of the estimated harm that each mode avoided."""
    return time_series_panel(
        "Estimated harm avoided",
        "Reduction of the slowdown that pods suffer and cause, compared with an average node on which they could have"
        f" run. Mode observe shows what the scheduler achieves alone. {_ESTIMATE}",
        Query(_avoided_share(), "{{mode}}"),
        unit="percentunit",
        width=width,
    )


def recommendations() -> Dashboard:
    """Build the dashboard."""
    remaining = f"{_harm('baseline')} - {_harm('avoided')}"
    decisions = (
        stat_panel("Decisions", "Decisions since the server started.", Query("sum(colocation_decisions_total)")),
        stat_panel(
            "Harm avoided (estimate)",
            f"Share of the expected slowdown that pods avoided in the modes prefer and require. {_ESTIMATE}",
            Query(f"sum({_harm('avoided', _ADVISED)}) / (sum({_harm('baseline', _ADVISED)}) > 0)"),
            unit="percentunit",
        ),
        stat_panel(
            "Harm per pod (estimate)",
            f"Mean slowdown that a pod still suffers and causes on its node, in all modes. {_ESTIMATE}",
            Query(f"sum({remaining}) / sum({_harm('pods')})"),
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
        harm_avoided_panel(),
        time_series_panel(
            "Estimated harm per pod",
            f"Mean slowdown that a pod suffers and causes. {_ESTIMATE}",
            Query(f"({remaining}) / {_harm('pods')}", "{{mode}}: on its node"),
            Query(f"{_harm('baseline')} / {_harm('pods')}", "{{mode}}: on an average node"),
            unit="percentunit",
        ),
        table_panel(
            "By mode",
            f"Scheduled pods with an estimate, their mean harm, and the share that was avoided. {_ESTIMATE}",
            Query(_harm("pods"), "pods"),
            Query(f"({remaining}) / {_harm('pods')}", "harm per pod"),
            Query(_avoided_share(), "harm avoided"),
            units={"harm per pod": "percentunit", "harm avoided": "percentunit"},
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
            Query(f"sum by (rule, cause) (rate(colocation_rules_skipped_total{_RATE}))", "{{rule}} {{cause}}"),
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
