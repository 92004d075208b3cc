"""The workloads dashboard: resource profiles, which workloads were assessed, and slowdowns without a neighbour."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard, cluster_variable, query_variable
from dashboards.panels import Query, merge_replicas, stat_panel, table_panel

_CLUSTER = 'cluster=~"$cluster"'
_WORKLOADS = f'{_CLUSTER}, workload=~"$workload"'
_USAGE_COLUMNS = (
    ("cpu_used_cores", "CPU"),
    ("memory_used_bytes", "memory"),
    ("network_bytes_per_second", "network"),
    ("disk_bytes_per_second", "disk"),
)


def _gauge(name: str, *labels: str) -> str:
    return merge_replicas(f"colocation_workload_{name}{{{_WORKLOADS}}}", "cluster", "workload", *labels)


def _counts(matchers: str = "") -> str:
    return merge_replicas(f"colocation_workloads{{{_CLUSTER}{matchers}}}", "cluster", "signal", "reason")


def workloads() -> Dashboard:
    """Build the dashboard."""
    assessed, weak = _counts(', reason=""'), _counts(', reason="", signal="cpu_pressure"')
    assessment = (
        stat_panel("Workloads", "Functions, and top owners of pods such as Deployments.", Query(f"sum({_counts()})")),
        stat_panel("Assessed", "Workloads whose slowdowns were estimated.", Query(f"sum({assessed}) or vector(0)")),
        stat_panel(
            "With weaker evidence",
            "Workloads that were assessed from CPU pressure, because they report no request latency.",
            Query(f"sum({weak}) or vector(0)"),
        ),
        table_panel(
            "Signals and reasons",
            "Workloads by what is measured, and by why they were not assessed. `colocate workloads` lists them.",
            Query(_counts(), "workloads"),
        ),
        table_panel(
            "Slowdowns without a neighbour",
            "Slowdowns from a workload's own CPU limit, its own load or a shared backend. Moving pods does not help.",
            Query(_gauge("own_slowdown_ratio", "cause"), "slowdown"),
            units={"slowdown": "percentunit"},
            width=24,
        ),
    )
    profiles = (
        table_panel(
            "Resource classes",
            "Usage level of each resource, and the signal from which slowdowns are estimated.",
            Query(_gauge("class_info", "dominant", "cpu", "memory", "network", "disk", "signal"), ""),
        ),
        table_panel(
            "Resource profiles",
            "Usage of one busy pod, or of one running activation of a function.",
            *(Query(_gauge(name), column) for name, column in _USAGE_COLUMNS),
            units={"memory": "bytes", "network": "Bps", "disk": "Bps"},
        ),
    )
    workload = query_variable("workload", f"label_values(colocation_workload_class_info{{{_CLUSTER}}}, workload)")
    return build_dashboard(
        "workloads",
        "workloads",
        "Profiles and classes of all workloads, whether they were assessed, and slowdowns that no neighbour causes.",
        (cluster_variable(), workload),
        ("Assessment", assessment),
        ("Profiles", profiles),
    )
