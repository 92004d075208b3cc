"""The functions dashboard: resource profiles, classes and latency by node type."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard, cluster_variable, function_variable, namespace_variable
from dashboards.panels import Query, merge_replicas, stat_panel, table_panel, time_series_panel

_FUNCTIONS = 'cluster=~"$cluster", function=~"($namespace)/.*", function=~"$function"'
_FUNCTION_ON_TYPE = "{{function}} on {{node_type}}"
_USAGE_COLUMNS = (
    ("cpu_used_cores", "CPU"),
    ("memory_used_bytes", "memory"),
    ("network_bytes_per_second", "network"),
    ("disk_bytes_per_second", "disk"),
)


def _gauge(name: str) -> str:
    return merge_replicas(f"colocation_function_{name}{{{_FUNCTIONS}}}", "cluster", "function")


def _latency(quantile: str) -> str:
    selector = f'colocation_function_latency_seconds{{{_FUNCTIONS}, quantile="{quantile}"}}'
    return merge_replicas(selector, "cluster", "function", "node_type")


def functions() -> Dashboard:
    """Build the dashboard."""
    labels = ("cluster", "function", "dominant", "cpu", "memory", "network", "disk", "source")
    classes = merge_replicas(f"colocation_function_class_info{{{_FUNCTIONS}}}", *labels)
    profiles = (
        stat_panel(
            "Functions",
            "Number of exported functions, at most 100.",
            Query(f"count({_gauge('activations')})"),
        ),
        stat_panel(
            "By dominant resource",
            "Number of functions by the resource that they use most.",
            Query(f"count by (dominant) ({classes})", "{{dominant}}"),
            width=12,
        ),
        stat_panel(
            "Activations",
            "Activations from which the profiles were learned.",
            Query(f"sum({_gauge('activations')})"),
            width=8,
        ),
        table_panel(
            "Resource classes", "Usage level of each resource, and its source.", Query(classes, ""), width=12
        ),
        table_panel(
            "Resource profiles",
            "Resource usage while a function runs.",
            *(Query(_gauge(name), column) for name, column in _USAGE_COLUMNS),
            Query(_gauge("activations"), "activations"),
            units={"memory": "bytes", "network": "Bps", "disk": "Bps"},
        ),
    )
    speed = (
        time_series_panel(
            "Median duration by node type",
            "The ten slowest functions, without initialisation time.",
            Query(f"topk(10, {_latency('0.5')})", _FUNCTION_ON_TYPE),
            unit="s",
        ),
        time_series_panel(
            "95th percentile by node type",
            "The ten slowest functions, without initialisation time.",
            Query(f"topk(10, {_latency('0.95')})", _FUNCTION_ON_TYPE),
            unit="s",
        ),
        table_panel(
            "Node type sensitivity",
            "Median duration on the slowest node type divided by that on the fastest.",
            Query(
                f"max by (cluster, function) ({_latency('0.5')}) / min by (cluster, function) ({_latency('0.5')})",
                "ratio",
            ),
        ),
        time_series_panel(
            "CPU usage",
            "Cores used while a function runs; top ten.",
            Query(f"topk(10, {_gauge('cpu_used_cores')})", "{{function}}"),
        ),
    )
    return build_dashboard(
        "functions",
        "functions",
        "Profiles and classes of functions, and their latency by node type.",
        (cluster_variable(), namespace_variable(), function_variable()),
        ("Profiles", profiles),
        ("Latency", speed),
    )
