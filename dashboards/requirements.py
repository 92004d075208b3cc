"""The requirements dashboard: consistent regions, disks, and the intents and constraints that were rejected."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import CLUSTER, build_dashboard, cluster_variable, query_variable
from dashboards.panels import Query, merge_replicas, state_timeline_panel, table_panel, time_series_panel

_REGION = "{{cluster}} {{namespace}}/{{stream_job}}/{{region}}"
_NO_REGION = "No stream job has a consistent region, or the chart's value features.streams is off."
_NO_DISKS = "csi-baremetal has no drives, or the chart's value features.disks is off."
_STATES = (
    ("started", "blue"),
    ("processing", "green"),
    ("unhealthy", "orange"),
    ("draining", "light-blue"),
    ("resetting", "yellow"),
    ("at reset limit", "red"),
    ("checkpoint pending", "purple"),
)


def _region(name: str) -> str:
    selector = f'colocation_region_{name}{{{CLUSTER}, stream_job=~"$job"}}'
    return merge_replicas(selector, "cluster", "namespace", "stream_job", "region")


def _gauge(name: str, *labels: str) -> str:
    return merge_replicas(f"colocation_{name}{{{CLUSTER}}}", "cluster", *labels)


def requirements() -> Dashboard:
    """Build the dashboard."""
    regions = (
        state_timeline_panel(
            "States", "State of each region over time.", Query(_region("state"), _REGION), _STATES, empty=_NO_REGION
        ),
        table_panel(
            "Regions",
            "Reset attempts since the last drain, and the sequence ID and time of the last drain and reset.",
            Query(_region("n_current_reset_attempts"), "attempts"),
            Query(_region("last_completed_drain_seq_id"), "last drain"),
            Query(_region("last_completed_reset_seq_id"), "last reset"),
            Query(f"1000 * {_region('last_consistent_state_timestamp_seconds')} > 0", "consistent"),
            Query(f"1000 * {_region('last_reset_timestamp_seconds')} > 0", "reset"),
            units={"consistent": "dateTimeFromNow", "reset": "dateTimeFromNow"},
            width=24,
            height=6,
            empty=_NO_REGION,
        ),
        time_series_panel(
            "Drain time",
            "Mean duration of the last ten drains.",
            Query(_region("average_drain_time_seconds"), _REGION),
            unit="s",
            empty=_NO_REGION,
        ),
        time_series_panel(
            "Reset time",
            "Mean duration of the last ten resets.",
            Query(_region("average_reset_time_seconds"), _REGION),
            unit="s",
            empty=_NO_REGION,
        ),
    )
    disks = (
        time_series_panel(
            "Free capacity by storage class",
            "Capacity that is available for new volumes.",
            Query(_gauge("disk_free_bytes", "storage_class"), "{{cluster}} {{storage_class}}"),
            unit="bytes",
            stacked=True,
            width=8,
            empty=_NO_DISKS,
        ),
        table_panel(
            "Drives by type and health",
            "Number of drives.",
            Query(_gauge("drives", "type", "health"), "drives"),
            width=8,
            empty=_NO_DISKS,
        ),
        time_series_panel(
            "Busiest drives",
            "Fraction of time that a drive is busy; top ten.",
            Query(f"topk(10, {_gauge('drive_busy_ratio', 'node', 'device')})", "{{cluster}} {{node}} {{device}}"),
            unit="percentunit",
            width=8,
            empty="No usage of drives was collected. It needs features.disks and node-exporter.",
        ),
    )
    rejections = table_panel(
        "Rejections by cause",
        "Hardware intents (hpa), host constraints (hosts) and disk plans (disks) since the servers started.",
        Query("sum by (part, cause) (colocation_refusals_total)", "rejected"),
        width=24,
        empty="Nothing was rejected since the servers started.",
    )
    jobs = query_variable("job", f"label_values(colocation_region_state{{{CLUSTER}}}, stream_job)")
    return build_dashboard(
        "requirements",
        "Consistent regions, disks, and the requirements that could not be satisfied.",
        (cluster_variable(), jobs),
        ("Consistent regions", regions),
        ("Disks", disks),
        ("Hardware intents and host constraints", (rejections,)),
        page="/ui/requirements",
    )
