"""The disks dashboard: drive health, free capacity, reservations and utilisation."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard, cluster_variable, query_variable
from dashboards.panels import Query, merge_replicas, stat_panel, table_panel, time_series_panel

_CLUSTER = 'cluster=~"$cluster"'
_UNHEALTHY = ', health!="GOOD"'
_RESERVATIONS = merge_replicas(f"colocation_disk_reservations{{{_CLUSTER}}}", "cluster", "status")
_BUSY = merge_replicas(f'colocation_drive_busy_ratio{{{_CLUSTER}, node=~"$node"}}', "cluster", "node", "device")


def _drives(matchers: str = "") -> str:
    return merge_replicas(f"colocation_drives{{{_CLUSTER}{matchers}}}", "cluster", "type", "health")


def _by_storage_class(name: str) -> str:
    return merge_replicas(f"colocation_disk_{name}{{{_CLUSTER}}}", "cluster", "storage_class")


def disks() -> Dashboard:
    """Build the dashboard."""
    capacity = (
        stat_panel("Drives", "Number of drives.", Query(f"sum({_drives()})"), width=6),
        stat_panel(
            "Unhealthy drives",
            "Drives whose health is not GOOD.",
            Query(f"sum({_drives(_UNHEALTHY)}) or vector(0)"),
            width=6,
        ),
        stat_panel(
            "Free capacity",
            "Available capacity of all storage classes.",
            Query(f"sum({_by_storage_class('free_bytes')})"),
            unit="bytes",
            width=6,
        ),
        stat_panel(
            "Volumes", "Number of volumes on these drives.", Query(f"sum({_by_storage_class('volumes')})"), width=6
        ),
        time_series_panel(
            "Free capacity by storage class",
            "Capacity that is available for new volumes.",
            Query(f"sum by (storage_class) ({_by_storage_class('free_bytes')})", "{{storage_class}}"),
            unit="bytes",
            stacked=True,
        ),
        time_series_panel(
            "Volume size by storage class",
            "Total size of all volumes.",
            Query(f"sum by (storage_class) ({_by_storage_class('volumes_bytes')})", "{{storage_class}}"),
            unit="bytes",
            stacked=True,
        ),
        table_panel("Drives by type and health", "Number of drives.", Query(_drives(), "drives")),
        time_series_panel(
            "Reservations",
            "Capacity reservations by status.",
            Query(f"sum by (status) ({_RESERVATIONS})", "{{status}}"),
            stacked=True,
        ),
    )
    usage = (
        time_series_panel(
            "Busiest drives",
            "Fraction of time that a drive is busy; top ten.",
            Query(f"topk(10, {_BUSY})", "{{node}} {{device}}"),
            unit="percentunit",
        ),
        time_series_panel(
            "Rejected plans",
            "Disk plans that were rejected or deferred, per hour.",
            Query('sum by (cause) (increase(colocation_refusals_total{part="disks"}[1h]))', "{{cause}}"),
        ),
    )
    nodes = query_variable("node", f"label_values(colocation_drive_busy_ratio{{{_CLUSTER}}}, node)")
    return build_dashboard(
        "disks",
        "disks",
        "Drives, volumes, free capacity and drive utilisation of csi-baremetal.",
        (cluster_variable(), nodes),
        ("Capacity", capacity),
        ("Usage", usage),
    )
