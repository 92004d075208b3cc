"""The doctor's check of which incidents a cluster's series can show."""

from typing import Final

from colocation_advisor.doctor.finding import Finding
from pipeline.collectors.windows.survey import CPU, DISK, MEMORY, NODE_CPU, RESTARTS, Survey

#: The metrics that each kind of incident needs. One of several names that are separated by "or" is enough.
_NEEDS: Final = {
    "OOM kills": (MEMORY, f"{RESTARTS} or node_vmstat_oom_kill"),
    # kubelet_evictions is absent until the first eviction, so another metric of the kubelet stands for it.
    "evictions": (MEMORY, "kube_pod_status_reason or kubelet_running_pods"),
    "lost page cache": ("container_memory_cache",),
    "disk I/O": (DISK[1], "node_disk_io_time_seconds_total"),
    "disk space": (DISK[1], "kube_node_status_condition or kubelet_running_pods"),
    "the conntrack table": ("node_nf_conntrack_entries", "container_sockets"),
    "CPU": (CPU, f"{NODE_CPU} or machine_cpu_cores or kube_node_status_capacity"),
    "failed probes": ("prober_probe_total",),
}
_FIX: Final = (
    "let Prometheus scrape node-exporter, kube-state-metrics, and the kubelet's /metrics, /metrics/cadvisor and"
    " /metrics/probes (docs/explanation/incidents.md)"
)


def check_incident_series(cluster: str, survey: Survey) -> Finding:
    """Say which kinds of incident can be explained, and which metrics the others lack."""
    names = survey.names
    if names is None:
        return Finding(cluster, "prometheus", "incidents", "warning", "the server's metric names are unknown", _FIX)
    visible = []
    hidden = []
    for kind, needs in _NEEDS.items():
        missing = [need.partition(" or ")[0] for need in needs if names.isdisjoint(need.split(" or "))]
        if missing:
            hidden.append(f"{kind} (no {', '.join(missing)})")
        else:
            visible.append(kind)
    message = f"can explain {', '.join(visible) or 'nothing'}"
    if not hidden:
        return Finding(cluster, "prometheus", "incidents", "ok", message)
    return Finding(cluster, "prometheus", "incidents", "warning", f"{message}; but not {', '.join(hidden)}", _FIX)
