"""The workloads dashboard: interference and resource profiles, the latency of functions, and the load of nodes."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import CLUSTER, NO_MODEL, build_dashboard, cluster_variable, namespace_variable
from dashboards.panels import Query, merge_replicas, table_panel, time_series_panel

_IN_NAMESPACE = '=~"($namespace)(/.*)?"'
_NO_NODE_USAGE = "No usage of nodes was collected in the last hour. It comes from node-exporter."


def _gauge(name: str, *labels: str) -> str:
    selector = f"colocation_workload_{name}{{{CLUSTER}, workload{_IN_NAMESPACE}}}"
    return merge_replicas(selector, "cluster", "workload", *labels)


def _latency(percentile: str) -> str:
    matchers = f'{CLUSTER}, function{_IN_NAMESPACE}, percentile="{percentile}"'
    selector = f"colocation_function_latency_seconds{{{matchers}}}"
    return merge_replicas(selector, "cluster", "function", "node_type")


def _utilisation(resource: str, unit: str) -> str:
    prefix = f"colocation_node_{resource}"
    return merge_replicas(f"{prefix}_used_{unit}{{{CLUSTER}}} / {prefix}_allocatable_{unit}", "cluster", "node")


def workloads() -> Dashboard:
    """Build the dashboard."""
    profiles = (
        table_panel(
            "Interference profiles",
            "The mean slowdown that a workload causes in a neighbour and suffers from one, and its class.",
            Query(_gauge("slowdown_caused_ratio"), "causes"),
            Query(_gauge("slowdown_suffered_ratio"), "suffers"),
            Query(_gauge("interference_class", "interference_class", "source")),
            units={"causes": "percentunit", "suffers": "percentunit"},
            width=24,
            empty=NO_MODEL,
        ),
        table_panel(
            "Resource profiles",
            "Usage of one busy pod, or of one running activation of a function, and the dominant resource.",
            Query(_gauge("cpu_used_cores"), "CPU"),
            Query(_gauge("memory_used_bytes"), "memory"),
            Query(_gauge("network_bytes_per_second"), "network"),
            Query(_gauge("disk_bytes_per_second"), "disk"),
            Query(_gauge("class_info", "dominant")),
            units={"CPU": "suffix:cores", "memory": "bytes", "network": "Bps", "disk": "Bps"},
            width=24,
            empty=NO_MODEL,
        ),
        table_panel(
            "What was checked",
            "Workloads by what is measured, and by why they were not checked. `colocate workloads` lists them.",
            Query(merge_replicas(f"colocation_workloads{{{CLUSTER}}}", "cluster", "signal", "reason"), "workloads"),
            empty=NO_MODEL,
        ),
        table_panel(
            "Duration of functions by node type",
            "Without initialisation time.",
            Query(_latency("50"), "median"),
            Query(_latency("95"), "p95"),
            units={"median": "s", "p95": "s"},
            empty="No activations of functions have been collected or imported.",
        ),
    )
    cpu = _utilisation("cpu", "cores")
    by_type = merge_replicas(f"colocation_nodes{{{CLUSTER}}}", "cluster", "node_type", "state")
    nodes = (
        table_panel(
            "Hot spots",
            "Usage as a share of what is allocatable.",
            Query(cpu, "CPU"),
            Query(_utilisation("memory", "bytes"), "memory"),
            units={"CPU": "percentunit", "memory": "percentunit"},
            width=8,
            empty=_NO_NODE_USAGE,
        ),
        time_series_panel(
            "CPU by node",
            "The ten most loaded nodes.",
            Query(f"topk(10, {cpu})", "{{cluster}} {{node}}"),
            unit="percentunit",
            width=8,
            empty=_NO_NODE_USAGE,
        ),
        table_panel(
            "Nodes by type and state",
            "Nodes of one type have the same hardware.",
            Query(by_type, "nodes"),
            width=8,
            empty="No nodes have been collected. Run colocate doctor.",
        ),
    )
    return build_dashboard(
        "workloads",
        "Interference and resource profiles, what was checked, and the load of the nodes.",
        (cluster_variable(), namespace_variable("colocation_workload_class_info", "workload")),
        ("Profiles", profiles),
        ("Nodes", nodes),
        page="/ui/workloads",
    )
