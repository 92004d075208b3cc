"""Reads what is cheap to read for a whole cluster: a few series of each node, and the exits of its pods."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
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
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES, CountedResource
from pipeline.node_timeline import (
    LOOP_GAP_S,
    SETTLED_S,
    NodeKey,
    NodeSeries,
    NodeTimeline,
    PodExit,
    ReportedStatus,
    TimelinePod,
)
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
)
_MEASUREMENTS: Final = (
    _NodeQuery(NodeSeries.CPU_BUSY, NODE_CPU, 'mode=~"idle|iowait"', _NOT_IDLE),
    _NodeQuery(NodeSeries.CPU_STEAL, NODE_CPU, 'mode="steal"', f"{_MEAN_RATE} > 0.01"),
    _NodeQuery(NodeSeries.MEMORY_AVAILABLE, "node_memory_MemAvailable_bytes"),
    _NodeQuery(NodeSeries.DISK_BUSY, "node_disk_io_time_seconds_total", PHYSICAL_DISKS, _HIGHEST_RATE),
    _NodeQuery(
        NodeSeries.DISK_QUEUE, "node_disk_io_time_weighted_seconds_total", PHYSICAL_DISKS, f"{_HIGHEST_RATE} > 1"
    ),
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
    measured: dict[str, dict[NodeKey, Floats]] = {node: {} for node in cluster.locations}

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
    for resource in COUNTED_RESOURCES.values():
        for node, series in _read_counts(cluster, resource, coarse).items():
            measured[node] |= series

    exits = _assign_exits(cluster)
    first_restarts = _list_first_restarts(cluster, exits, measured)
    for node, locations in cluster.locations.items():
        if (evictions := _count_space_evictions(exits[node], grid)).any():
            measured[node].setdefault(NodeSeries.SPACE_EVICTIONS, evictions)
        names = sorted({location.pod for location in locations})
        pods = [TimelinePod("/".join(pod), cluster.history.find_workload(pod)) for pod in names]
        overview.timelines[node] = NodeTimeline(
            node,
            grid.start,
            grid.seconds,
            len(grid),
            pods,
            node_series=measured[node],
            exits=exits[node],
            first_restarts=first_restarts,
        )
    overview.timelines = _add_restarts_elsewhere(overview.timelines)
    return overview


def _read_counts(cluster: ClusterSeries, resource: CountedResource, coarse: Grid) -> dict[str, dict[NodeKey, Floats]]:
    """Return the usage and the limit of each node that reports both. Of several devices, the fullest counts."""
    grid = cluster.grid
    # dcgm-exporter has renamed Hostname to hostname.
    node_labels = sorted({resource.node_label, resource.node_label.lower()} - {""})
    labels = ", ".join(("{by}", *node_labels))

    def read(metric: str, aggregation: str, steps: Grid) -> dict[str, Floats]:
        result = cluster.read_steps(f"{aggregation} by ({labels}) ({{0}})", metric, grid=steps)
        combine = np.fmax if aggregation == "max" else np.fmin
        by_node: dict[str, Floats] = {}
        for series_labels, values in result:
            node = cluster.find_node(series_labels) or next(filter(None, map(series_labels.get, node_labels)), "")
            if node in cluster.locations:
                by_node[node] = combine(by_node.get(node, values), values)
        return by_node

    used = read(resource.node_usage, "max", grid)
    limits = defaultdict[str, list[Floats]](list)
    for metric in resource.node_limits if used else ():
        for node, values in read(metric, "max", coarse).items():
            if (values > 0).any():
                limits[node].append(_spread_capacity(values, coarse, grid))
    if used and resource.node_free:
        for node, free in read(resource.node_free, "min", grid).items():
            limits[node].append(used.get(node, np.nan) + free)
    nodes = used.keys() & limits.keys()
    return {node: {resource.used: used[node], resource.limit: np.fmin.reduce(limits[node])} for node in nodes}


def _list_first_restarts(
    cluster: ClusterSeries, exits: Mapping[str, Sequence[PodExit]], measured: Mapping[str, Mapping[NodeKey, Floats]]
) -> list[tuple[float, str]]:
    """Return `NodeTimeline.first_restarts`, without those around an outage, which may be a reboot."""
    grid = cluster.grid
    times = np.arange(grid.start, grid.end, grid.seconds)
    restarts = []
    for node, of_node in exits.items():
        series = measured.get(node, {})
        state = series.get(NodeSeries.READY, series.get(NodeSeries.SCRAPED, np.ones(len(grid))))
        down_at = times[state == 0]
        pods = {"/".join(location.pod): location for location in cluster.locations.get(node, ())}
        last_exits: dict[str, float] = {}
        for pod_exit in sorted(of_node, key=lambda each: each.at):
            is_repeat = pod_exit.at - last_exits.get(pod_exit.pod, -np.inf) <= LOOP_GAP_S
            last_exits[pod_exit.pod] = pod_exit.at
            location = pods.get(pod_exit.pod)
            if pod_exit.status is not ReportedStatus.RESTARTED or is_repeat or location is None:
                continue
            follows_outage = (np.abs(down_at - pod_exit.at) <= SETTLED_S).any()
            if location.times.min() <= pod_exit.at - SETTLED_S and not follows_outage:
                restarts.append((pod_exit.at, cluster.history.find_workload(location.pod)))
    return sorted(restarts)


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


def _find_first_step(measured: dict[NodeKey, Floats], grid: Grid) -> int:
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
    times = [each.at for each in exits if each.report and each.report.resource == "ephemeral-storage"]
    counts, _ = np.histogram(times, bins=len(grid), range=(grid.start, grid.end))
    return counts.astype(np.float64)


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
