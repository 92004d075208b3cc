"""Reads what is cheap to read for a whole cluster: a few series of each node, and the exits of its pods."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

import numpy as np

from pipeline.collectors.incidents.cluster_series import LOOKBACK_S, ClusterSeries
from pipeline.collectors.incidents.pod_exits import read_exits
from pipeline.collectors.usage_query_runner import VIRTUAL_BLOCK_DEVICES
from pipeline.collectors.windows.collector import PodLocation
from pipeline.collectors.windows.counters import LATE_S, Floats, Grid
from pipeline.collectors.windows.survey import CPU, NODE_CPU
from pipeline.collectors.workloads import PodName
from pipeline.node_timeline import NodeSeries, NodeTimeline, PodExit, ReportedStatus, TimelinePod
from pipeline.records import NodeFacts

PHYSICAL_DISKS: Final = f'device!~"{VIRTUAL_BLOCK_DEVICES}"'
RATE: Final = f"irate({{0}}[{LOOKBACK_S}s])"
_GAUGE: Final = "max by ({by}) ({0})"
_HIGHEST_RATE: Final = f"max by ({{by}}) ({RATE})"
_MEAN_RATE: Final = f"avg by ({{by}}) ({RATE})"
_NOT_IDLE: Final = f"clamp_min(1 - sum by ({{by}}) (avg by ({{by}}, mode) ({RATE})), 0)"
_EVICTIONS: Final = "sum by ({by}) ({0})"
_CONDITION: Final = "kube_node_status_condition"
#: Capacities rarely change, so they are read in steps of this many seconds.
_CAPACITY_STEP_S: Final = 300


class _NodeQuery(NamedTuple):
    series: NodeSeries
    metric: str
    matcher: str = ""
    template: str = _GAUGE


#: If a series has several queries, the first with a result for a node counts.
_CAPACITIES: Final = (
    _NodeQuery(NodeSeries.CORES, "kube_node_status_capacity", 'resource="cpu"'),
    _NodeQuery(NodeSeries.CORES, "machine_cpu_cores"),
    _NodeQuery(NodeSeries.CORES, NODE_CPU, 'mode="idle"', "count by ({by}) (count by ({by}, cpu) ({0}))"),
    _NodeQuery(NodeSeries.ALLOCATABLE, "kube_node_status_allocatable", 'resource="memory"'),
    _NodeQuery(NodeSeries.ALLOCATABLE, "container_spec_memory_limit_bytes", 'id=~"/kubepods([.]slice)?"'),
    _NodeQuery(NodeSeries.MEMORY_TOTAL, "node_memory_MemTotal_bytes"),
    _NodeQuery(NodeSeries.MEMORY_TOTAL, "machine_memory_bytes"),
    _NodeQuery(NodeSeries.MEMORY_TOTAL, "kube_node_status_capacity", 'resource="memory"'),
    _NodeQuery(NodeSeries.CONNECTION_LIMIT, "node_nf_conntrack_entries_limit"),
)
_MEASUREMENTS: Final = (
    _NodeQuery(NodeSeries.CPU_BUSY, NODE_CPU, 'mode=~"idle|iowait"', _NOT_IDLE),
    _NodeQuery(NodeSeries.CPU_STEAL, NODE_CPU, 'mode="steal"', f"{_MEAN_RATE} > 0.01"),
    _NodeQuery(NodeSeries.MEMORY_AVAILABLE, "node_memory_MemAvailable_bytes"),
    _NodeQuery(NodeSeries.DISK_BUSY, "node_disk_io_time_seconds_total", PHYSICAL_DISKS, _HIGHEST_RATE),
    _NodeQuery(
        NodeSeries.DISK_QUEUE, "node_disk_io_time_weighted_seconds_total", PHYSICAL_DISKS, f"{_HIGHEST_RATE} > 1"
    ),
    _NodeQuery(NodeSeries.CONNECTIONS, "node_nf_conntrack_entries"),
    _NodeQuery(NodeSeries.MEMORY_PRESSURE, _CONDITION, 'condition="MemoryPressure",status="true"', f"{_GAUGE} > 0"),
    _NodeQuery(NodeSeries.DISK_PRESSURE, _CONDITION, 'condition="DiskPressure",status="true"', f"{_GAUGE} > 0"),
    _NodeQuery(NodeSeries.READY, _CONDITION, 'condition="Ready",status="true"'),
    _NodeQuery(NodeSeries.SCRAPED, "up", 'metrics_path="/metrics/cadvisor"'),
    _NodeQuery(NodeSeries.SCRAPED, "up", 'job=~".*cadvisor|kubelet"'),
)
_EVENTS: Final = (
    _NodeQuery(NodeSeries.OOM_KILLS, "node_vmstat_oom_kill"),
    _NodeQuery(NodeSeries.MEMORY_EVICTIONS, "kubelet_evictions", 'eviction_signal=~".*emory.available"', _EVICTIONS),
    _NodeQuery(NodeSeries.SPACE_EVICTIONS, "kubelet_evictions", 'eviction_signal=~".*fs.available"', _EVICTIONS),
    _NodeQuery(NodeSeries.OTHER_EVICTIONS, "kubelet_evictions", 'eviction_signal=~".*inodesFree|pid.*"', _EVICTIONS),
)


@dataclass(slots=True)
class ClusterOverview:
    """Each node's timeline without pod series, and the values of ``instance`` of its node-exporter."""

    timelines: dict[str, NodeTimeline] = field(default_factory=dict)
    exporters: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))


def read_overview(cluster: ClusterSeries) -> ClusterOverview:
    """Read all nodes that ran pods. Raises `SourceError` if a query fails."""
    grid = cluster.grid
    overview = ClusterOverview()
    measured: dict[str, dict[NodeSeries, Floats]] = {node: {} for node in cluster.locations}

    def read(query: _NodeQuery, steps: Grid) -> dict[str, Floats]:
        lacking = {node for node, series in measured.items() if query.series not in series}
        by_node: dict[str, Floats] = {}
        if not lacking:
            return by_node
        for labels, values in cluster.read_steps(query.template, query.metric, query.matcher, grid=steps):
            node = cluster.find_node(labels)
            if node in lacking:
                by_node[node] = np.fmax(by_node.get(node, values), values)
                if query.metric.startswith("node_"):
                    overview.exporters[node].add(labels.get("instance", ""))
        return by_node

    coarse = Grid.within(grid.start, grid.end + _CAPACITY_STEP_S, _CAPACITY_STEP_S)
    for query in _CAPACITIES:
        for node, values in read(query, coarse).items():
            if (values > 0).any():
                measured[node][query.series] = _spread_capacity(values, coarse, grid)
    for node in measured.keys() & cluster.api_nodes.keys():
        measured[node] = _repeat_capacities(cluster.api_nodes[node], grid) | measured[node]
    for query in _MEASUREMENTS:
        for node, values in read(query, grid).items():
            measured[node][query.series] = values
    root_cgroup = _NodeQuery(NodeSeries.CPU_BUSY, CPU, 'id="/",cpu=~"|total"', _HIGHEST_RATE)
    for node, cores in read(root_cgroup, grid).items():
        measured[node][NodeSeries.CPU_BUSY] = cores / measured[node].get(NodeSeries.CORES, np.nan)
    for query in _EVENTS:
        for node, totals in read(query, grid).items():
            first_step = _find_first_step(measured[node], grid)
            measured[node][query.series] = count_events(totals, first_step + LATE_S // grid.seconds)

    exits = _assign_exits(cluster)
    for node, locations in cluster.locations.items():
        if (evictions := _count_space_evictions(exits[node], grid)).any():
            measured[node].setdefault(NodeSeries.SPACE_EVICTIONS, evictions)
        names = sorted({location.pod for location in locations})
        pods = [TimelinePod("/".join(pod), cluster.history.find_workload(pod)) for pod in names]
        overview.timelines[node] = NodeTimeline(
            node, grid.start, grid.seconds, len(grid), pods, node_series=measured[node], exits=exits[node]
        )
    overview.timelines = _add_restarts_elsewhere(overview.timelines)
    return overview


def _add_restarts_elsewhere(timelines: dict[str, NodeTimeline]) -> dict[str, NodeTimeline]:
    restarts = defaultdict[str, list[tuple[str, float]]](list)
    for node, timeline in timelines.items():
        workloads = {pod.name: pod.workload for pod in timeline.pods}
        for pod_exit in timeline.exits:
            if pod_exit.status is ReportedStatus.RESTARTED:
                restarts[workloads[pod_exit.pod]].append((node, pod_exit.at))
    elsewhere = defaultdict[str, dict[str, Floats]](dict)
    for workload, of_workload in restarts.items():
        nodes, times = map(np.array, zip(*of_workload, strict=True))
        for node in set(nodes.tolist()):
            elsewhere[node][workload] = times[nodes != node]
    return {node: replace(timeline, restarts_elsewhere=elsewhere[node]) for node, timeline in timelines.items()}


def count_events(totals: Floats, scraped_by: int) -> Floats:
    """Return a counter's increase in each step. If it appears after the step `scraped_by`, it started from zero."""
    steps = np.flatnonzero(np.isfinite(totals))
    events = np.zeros(len(totals))
    if len(steps):
        origin = 0.0 if steps[0] > scraped_by else totals[steps[0]]
        events[steps] = np.diff(totals[steps], prepend=origin).clip(min=0)
    return events


def _find_first_step(measured: dict[NodeSeries, Floats], grid: Grid) -> int:
    """Return the first step at which the node was scraped."""
    series = [measured[query.series] for query in _MEASUREMENTS if query.series in measured]
    return min((int(np.isfinite(values).argmax()) for values in series), default=len(grid))


def _spread_capacity(values: Floats, coarse: Grid, grid: Grid) -> Floats:
    """Give each step the last capacity that was reported, or else the first."""
    steps = np.flatnonzero(values > 0)
    reported_at = coarse.start + (steps + 1) * coarse.seconds
    latest = np.searchsorted(reported_at, np.arange(grid.start, grid.end, grid.seconds), "right") - 1
    return np.asarray(values[steps[latest.clip(min=0)]])


def _repeat_capacities(node: NodeFacts, grid: Grid) -> dict[NodeSeries, Floats]:
    """Return the capacities that the API shows. They do not describe an earlier node of the same name."""
    exists = np.arange(grid.start, grid.end, grid.seconds) + grid.seconds > node.created
    capacities = {
        NodeSeries.CORES: node.cpu_cores,
        NodeSeries.ALLOCATABLE: node.allocatable_bytes,
        NodeSeries.MEMORY_TOTAL: node.memory_bytes,
    }
    return {series: np.where(exists, value, np.nan) for series, value in capacities.items() if value > 0}


def _count_space_evictions(exits: Iterable[PodExit], grid: Grid) -> Floats:
    """Replace the kubelet's counter with what it wrote into the pods' statuses: that the node was low on space."""
    evictions = np.zeros(len(grid))
    for pod_exit in exits:
        if pod_exit.report and pod_exit.report.resource == "ephemeral-storage":
            evictions[int(pod_exit.at - grid.start) // grid.seconds] += 1
    return evictions


def _assign_exits(cluster: ClusterSeries) -> defaultdict[str, list[PodExit]]:
    """Return the exits by node. A StatefulSet reuses a pod's name, so the node is the one that it ran on then."""
    locations = defaultdict[PodName, list[PodLocation]](list)
    for of_node in cluster.locations.values():
        for location in of_node:
            locations[location.pod].append(location)
    exits = defaultdict[str, list[PodExit]](list)
    for pod, of_pod in read_exits(cluster).items():
        for pod_exit in of_pod:
            nearest = min(locations[pod], key=lambda location: np.abs(location.times - pod_exit.at).min())
            exits[pod_exit.report.node if pod_exit.report else nearest.node].append(pod_exit)
    return exits
