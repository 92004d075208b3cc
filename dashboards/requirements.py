"""The requirements dashboard: rejected hardware intents and host constraints, by cause."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard
from dashboards.panels import Query, merge_replicas, stat_panel, table_panel, time_series_panel

_READY = merge_replicas('colocation_nodes{state="ready"}', "cluster", "node_type")
_TOTAL = "colocation_refusals_total"


def _rejections(part: str) -> str:
    return f'{_TOTAL}{{part="{part}"}}'


def requirements() -> Dashboard:
    """Build the dashboard."""
    summary = (
        stat_panel(
            "Rejected intents",
            "Hardware intents rejected in the last hour.",
            Query(f"sum(increase({_rejections('hpa')}[1h]))"),
            width=6,
        ),
        stat_panel(
            "Rejected stream jobs",
            "Stream jobs rejected in the last hour.",
            Query(f"sum(increase({_rejections('hosts')}[1h]))"),
            width=6,
        ),
        stat_panel(
            "Unsatisfiable pods",
            "Pods in the last hour whose requirements no node satisfies.",
            Query('sum(increase(colocation_decisions_total{reason="unsatisfiable"}[1h])) or vector(0)'),
            width=6,
        ),
        stat_panel("Available nodes", "Nodes that are ready and schedulable.", Query(f"sum({_READY})"), width=6),
    )
    causes = (
        time_series_panel(
            "Hardware intents by cause",
            "Rejected hardware intent requests.",
            Query(f"sum by (cause) (increase({_rejections('hpa')}[$__rate_interval]))", "{{cause}}"),
            stacked=True,
        ),
        time_series_panel(
            "Host constraints by cause",
            "Stream jobs that cannot be placed, by type of conflict.",
            Query(f"sum by (cause) (increase({_rejections('hosts')}[$__rate_interval]))", "{{cause}}"),
            stacked=True,
        ),
        table_panel(
            "All rejections",
            "Rejections since the server started.",
            Query(f"sum by (part, cause) ({_TOTAL})", "rejected"),
            width=24,
        ),
    )
    return build_dashboard(
        "requirements",
        "HPA and host constraints",
        "Hardware intents and stream jobs that could not be satisfied, by cause.",
        (),
        ("At a glance", summary),
        ("Causes", causes),
    )
