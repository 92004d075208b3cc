"""The consistent regions dashboard: the metrics of each region and its state over time."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard, query_variable
from dashboards.panels import Query, merge_replicas, stat_panel, state_timeline_panel, table_panel, time_series_panel

_REGIONS = 'cluster=~"$cluster", namespace=~"$namespace", stream_job=~"$job"'
_NAME = "{{stream_job}}/{{region}}"
_STATES = (
    ("started", "blue"),
    ("processing", "green"),
    ("unhealthy", "orange"),
    ("draining", "light-blue"),
    ("resetting", "yellow"),
    ("at reset limit", "red"),
    ("checkpoint pending", "purple"),
)


def _gauge(name: str) -> str:
    return merge_replicas(f"colocation_region_{name}{{{_REGIONS}}}", "cluster", "namespace", "stream_job", "region")


def regions() -> Dashboard:
    """Build the dashboard."""
    summary = (
        stat_panel("Regions", "Number of consistent regions.", Query(f"count({_gauge('state')})"), width=6),
        stat_panel(
            "Processing",
            "Regions in the PROCESSING state.",
            Query(f"count({_gauge('state')} == 1) or vector(0)"),
            width=6,
        ),
        stat_panel(
            "At reset limit",
            "Regions that have no reset attempts left.",
            Query(f"count({_gauge('state')} == 5) or vector(0)"),
            width=6,
        ),
        stat_panel(
            "Oldest consistent state",
            "Longest time since any region completed a drain.",
            Query(f"time() - min({_gauge('last_consistent_state_time_milliseconds')} > 0) / 1000"),
            unit="s",
            width=6,
        ),
        state_timeline_panel("States", "State of each region over time.", Query(_gauge("state"), _NAME), _STATES),
    )
    history = (
        time_series_panel(
            "Drain time",
            "Mean duration of the last ten drains.",
            Query(_gauge("average_drain_time_milliseconds"), _NAME),
            unit="ms",
        ),
        time_series_panel(
            "Reset time",
            "Mean duration of the last ten resets.",
            Query(_gauge("average_reset_time_milliseconds"), _NAME),
            unit="ms",
        ),
        time_series_panel(
            "Time since last drain",
            "Time since the last completed drain.",
            Query(f"time() - ({_gauge('last_consistent_state_time_milliseconds')} > 0) / 1000", _NAME),
            unit="s",
        ),
        time_series_panel(
            "Time since last reset",
            "Time since the last completed reset, if any.",
            Query(f"time() - ({_gauge('last_reset_time_milliseconds')} > 0) / 1000", _NAME),
            unit="s",
        ),
        time_series_panel(
            "Last completed drain",
            "Sequence ID of the last completed drain.",
            Query(_gauge("last_completed_drain_seq_id"), _NAME),
        ),
        time_series_panel(
            "Last completed reset",
            "Sequence ID of the last completed reset.",
            Query(_gauge("last_completed_reset_seq_id"), _NAME),
        ),
        time_series_panel(
            "Reset attempts",
            "Reset attempts since the last completed drain.",
            Query(_gauge("n_current_reset_attempts"), _NAME),
        ),
        table_panel(
            "Region details",
            "Current values of each region.",
            *(
                Query(_gauge(name), column)
                for name, column in (
                    ("state", "state"),
                    ("last_completed_seq_id", "checkpoint"),
                    ("n_current_reset_attempts", "attempts"),
                    ("average_drain_time_milliseconds", "drain"),
                    ("average_reset_time_milliseconds", "reset"),
                )
            ),
            units={"drain": "ms", "reset": "ms"},
        ),
    )
    variables = (
        query_variable("cluster", "label_values(colocation_region_state, cluster)"),
        query_variable("namespace", 'label_values(colocation_region_state{cluster=~"$cluster"}, namespace)'),
        query_variable("job", 'label_values(colocation_region_state{namespace=~"$namespace"}, stream_job)'),
    )
    return build_dashboard(
        "regions",
        "consistent regions",
        "The metrics of every consistent region, and its states over time.",
        variables,
        ("Now", summary),
        ("Drains and resets", history),
    )
