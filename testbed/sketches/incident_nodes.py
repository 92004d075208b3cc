"""Build the timeline of a node by hand, and convert it to the series that Prometheus would hold."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, Final

import numpy as np

from featurestore.array_types import Floats, Mask
from pipeline.monitoring.counted_resources import CONNTRACK
from pipeline.node_timeline import (
    OPERATION_BYTES,
    NodeKey,
    NodeTimeline,
    PodExit,
    PodKey,
    ReportedStatus,
    TimelinePod,
)
from pipeline.node_timeline import NodeSeries as N
from pipeline.node_timeline import PodSeries as P

START: Final = 1_772_409_600  # 2026-03-02 00:00 UTC
GIB: Final = 2**30
PRESSURES: Final = (P.CPU_WAIT, P.IO_WAIT, P.MEMORY_WAIT)

#: A metric's name, labels, times and values.
RawSeries = tuple[str, dict[str, str], Floats, Floats]


class SketchedPod(dict[PodKey, Floats]):
    """The series of a pod, to be edited in place. A service answers 20 requests a second in 40 ms."""

    def __init__(self, record: TimelinePod, n_steps: int, is_service: bool) -> None:
        zeros = (*PRESSURES, P.FAILED_LIVENESS, P.FAILED_READINESS, P.MAJOR_FAULTS, P.READ_BYTES, P.THROTTLED)
        levels: dict[PodKey, float] = dict.fromkeys(zeros, 0.0) | {
            P.CPU: 0.2,
            P.RSS: 0.8 * GIB,
            P.CACHE: 0.0,
            P.CPU_WAIT: 0.001,
        }
        levels |= {P.WRITTEN_BYTES: 2e4, P.SENT_BYTES: 1e5}
        if is_service:
            levels |= {P.REQUESTS: 20.0, P.REQUEST_TIME: 0.8, P.FAILED_REQUESTS: 0.0}
        super().__init__({series: np.full(n_steps, level) for series, level in levels.items()})
        self.record = record

    def remove(self, steps: slice | Mask) -> None:
        """Delete its samples in some steps."""
        for values in self.values():
            values[steps] = np.nan


class SketchedNode:
    """A node with 8 cores, 32 GiB and a disk of 120 MB/s. Its totals are those of its pods plus `outside`."""

    def __init__(self, name: str = "n1", n_steps: int = 120, step_s: int = 30) -> None:
        self.name = name
        self.n_steps = n_steps
        self.step_s = step_s
        self.pods: list[SketchedPod] = []
        self.exits: list[PodExit] = []
        self.outside = {series: np.zeros(n_steps) for series in (P.CPU, P.RSS, P.DISK_WORK)}
        levels: dict[NodeKey, float] = {
            N.CORES: 8,
            N.ALLOCATABLE: 31.5 * GIB,
            N.MEMORY_TOTAL: 32 * GIB,
            N.READY: 1,
            N.SCRAPED: 1,
        }
        levels |= {CONNTRACK.used: 1000, CONNTRACK.limit: 100_000, N.OOM_KILLS: 0}
        self.series: dict[NodeKey, Floats] = {
            series: np.full(n_steps, float(level)) for series, level in levels.items()
        }

    def add(self, workload: str, *, is_service: bool = True, limit: float = math.inf) -> SketchedPod:
        """Add a pod of ``namespace/kind/name``, which requests 100m and 512 MiB."""
        namespace, _, name = workload.split("/")
        record = TimelinePod(f"{namespace}/{name}-{self.name}-{len(self.pods)}", workload, 0.1, GIB / 2, limit)
        self.pods.append(SketchedPod(record, self.n_steps, is_service))
        return self.pods[-1]

    def end(
        self, pod: SketchedPod, step: int, status: ReportedStatus = ReportedStatus.OOM_KILLED, code: float = 137
    ) -> None:
        """Let a container exit in a step. By default, the kernel kills it."""
        at = START + step * self.step_s + 1
        self.exits.append(PodExit(pod.record.name, at, status, code, pod.record.memory_limit))
        self.series[N.OOM_KILLS][step] += status is ReportedStatus.OOM_KILLED and code == 137

    def recreate(self, pod: SketchedPod, step: int, **settings: Any) -> None:
        """Let a new pod take over the samples and exits from a step on. `settings` are fields of `TimelinePod`."""
        successor = self.add(pod.record.workload, is_service=False)
        name = successor.record.name
        successor.record = pod.record._replace(name=name, **settings)
        successor.update({series: values.copy() for series, values in pod.items()})
        successor.remove(slice(step))
        pod.remove(slice(step, None))
        for position, pod_exit in enumerate(self.exits):
            if pod_exit.pod == pod.record.name and pod_exit.at >= START + step * self.step_s:
                self.exits[position] = pod_exit._replace(pod=name, memory_limit=successor.record.memory_limit)

    def build(self, without: Iterable[PodKey | NodeKey] = ()) -> NodeTimeline:
        """Return the timeline, without some series."""
        missing = np.full(self.n_steps, np.nan)
        names = {series for pod in self.pods for series in pod}
        pods = {series: np.stack([pod.get(series, missing) for pod in self.pods]) for series in names}
        pods[P.WORKING_SET] = pods[P.RSS]
        pods[P.DISK_WORK] = np.fmax(pods[P.READ_BYTES] + pods[P.WRITTEN_BYTES], pods.get(P.DISK_WORK, missing))
        totals = {series: np.nansum(pods[series], axis=0) + other for series, other in self.outside.items()}
        derived = {
            N.CPU_BUSY: (totals[P.CPU] / 8).clip(max=1),
            N.MEMORY_AVAILABLE: (31.5 * GIB - totals[P.RSS]).clip(min=0),
            N.DISK_WORK: totals[P.DISK_WORK],
            N.DISK_BUSY: (totals[P.DISK_WORK] / 120e6).clip(max=1),
        }
        records = [pod.record for pod in self.pods]
        node = derived | self.series
        return drop_series(
            NodeTimeline(self.name, START, self.step_s, self.n_steps, records, pods, node, self.exits), without
        )


def drop_series(timeline: NodeTimeline, names: Iterable[PodKey | NodeKey]) -> NodeTimeline:
    """Return a timeline without some series."""
    pods = {series: values for series, values in timeline.pod_series.items() if series not in names}
    node = {series: values for series, values in timeline.node_series.items() if series not in names}
    return replace(timeline, pod_series=pods, node_series=node)


def draw_bursts(
    rng: np.random.Generator, n_steps: int, minutes: tuple[int, int] = (5, 12), pause: tuple[int, int] = (10, 40)
) -> Mask:
    """Return bursts and pauses of random lengths, in steps of 30 s."""
    count = n_steps // (2 * (minutes[0] + pause[0])) + 2
    lengths = np.column_stack([rng.integers(2 * low, 2 * high + 1, count) for low, high in (pause, minutes)])
    return np.repeat(np.tile([False, True], count), lengths.ravel())[:n_steps]


_CADVISOR: Final = {
    P.CPU: "container_cpu_usage_seconds_total",
    P.WORKING_SET: "container_memory_working_set_bytes",
    P.RSS: "container_memory_rss",
    P.CACHE: "container_memory_cache",
    P.READ_BYTES: "container_fs_reads_bytes_total",
    P.WRITTEN_BYTES: "container_fs_writes_bytes_total",
    P.SENT_BYTES: "container_network_transmit_bytes_total",
    CONNTRACK.of_pods: "container_sockets",
    P.CPU_WAIT: "container_pressure_cpu_waiting_seconds_total",
    P.IO_WAIT: "container_pressure_io_waiting_seconds_total",
    P.MEMORY_WAIT: "container_pressure_memory_waiting_seconds_total",
}
_EXPORTER: Final = {
    N.MEMORY_TOTAL: "node_memory_MemTotal_bytes",
    N.MEMORY_AVAILABLE: "node_memory_MemAvailable_bytes",
    N.DISK_BUSY: "node_disk_io_time_seconds_total",
    N.DISK_WORK: "node_disk_written_bytes_total",
    N.SPACE_TOTAL: "node_filesystem_size_bytes",
    CONNTRACK.used: "node_nf_conntrack_entries",
    CONNTRACK.limit: "node_nf_conntrack_entries_limit",
}
_STATE: Final = {"job": "kube-state-metrics", "instance": "state:8080"}
_LATENCY: Final = "http_server_request_duration_seconds"
_KINDS: Final = {"deployment": "Deployment", "daemonset": "DaemonSet", "statefulset": "StatefulSet", "job": "Job"}


def export_series(timeline: NodeTimeline) -> Iterator[RawSeries]:
    """Yield the series of kube-prometheus for a timeline, with a sample just before the end of each step."""
    times = timeline.times + timeline.step_s - 1
    for name, labels, values in _list_values(timeline):
        is_present = np.isfinite(values)
        if name.endswith(("_total", "_count", "_sum", "_kill", "_evictions")):
            values = np.nancumsum(values * timeline.step_s)
        if is_present.any():
            yield name, labels, times[is_present], values[is_present].round(3)


def format_samples(series: Iterable[RawSeries]) -> list[str]:
    """Return lines of OpenMetrics."""
    lines = []
    for name, labels, times, values in series:
        selector = ",".join(f'{label}="{value}"' for label, value in labels.items())
        lines += [
            f"{name}{{{selector}}} {value} {at}" for at, value in zip(times.tolist(), values.tolist(), strict=True)
        ]
    return lines


def name_disks(series: Iterable[RawSeries], file_system: str, root: str, volume: str) -> Iterator[RawSeries]:
    """Give node-exporter the disks nvme0n1 and nvme1n1. The pods in ``data`` write to cAdvisor's `volume`."""
    for name, labels, times, values in series:
        device = ""
        if name.startswith("node_filesystem_"):
            device = file_system
        elif name.startswith("node_disk_"):
            device = "nvme0n1"
            yield name, labels | {"device": "nvme1n1"}, times, 0 * values
        elif name.startswith("container_fs_"):
            device = volume if labels["namespace"] == "data" else root
        yield name, labels | ({"device": device} if device else {}), times, values


def drop_period(series: Iterable[RawSeries], since: float, until: float) -> list[RawSeries]:
    """Leave out the samples between two times. Counters keep counting meanwhile."""
    remaining = []
    for name, labels, times, values in series:
        is_outside = (times < since) | (times >= until)
        if is_outside.any():
            remaining.append((name, labels, times[is_outside], values[is_outside]))
    return remaining


def _list_values(timeline: NodeTimeline) -> Iterator[tuple[str, dict[str, str], Floats]]:
    """Yield gauges, and the rates of counters."""
    node = {"node": timeline.node}
    kubelet = {"job": "kubelet", "instance": f"{timeline.node}:10250", **node}
    exporter = {"job": "node-exporter", "instance": f"{timeline.node}:9100"}
    yield from ((name, exporter, timeline[series]) for series, name in _EXPORTER.items())
    yield "up", kubelet | {"metrics_path": "/metrics/cadvisor"}, timeline[N.SCRAPED]
    yield "node_cpu_seconds_total", exporter | {"mode": "idle"}, 1 - timeline[N.CPU_BUSY]
    yield "node_vmstat_oom_kill", exporter, timeline[N.OOM_KILLS] / timeline.step_s
    evictions = timeline[N.MEMORY_EVICTIONS] / timeline.step_s
    yield "kubelet_evictions", kubelet | {"eviction_signal": "memory.available"}, evictions
    evictions = timeline[N.SPACE_EVICTIONS] / timeline.step_s
    yield "kubelet_evictions", kubelet | {"eviction_signal": "nodefs.available"}, evictions
    yield "node_filesystem_avail_bytes", exporter, timeline[N.SPACE_TOTAL] - timeline[N.SPACE_USED]
    yield "kube_node_status_capacity", _STATE | node | {"resource": "cpu"}, timeline[N.CORES]
    yield "kube_node_status_allocatable", _STATE | node | {"resource": "memory"}, timeline[N.ALLOCATABLE]
    yield "kube_node_status_condition", _STATE | node | {"condition": "Ready", "status": "true"}, timeline[N.READY]
    for row, pod in enumerate(timeline.pods):
        namespace, kind, owner = pod.workload.split("/")
        identity = {"namespace": namespace, "pod": pod.name.partition("/")[2]}
        container = kubelet | identity | {"container": "app"}
        state = _STATE | identity | {"container": "app"}
        own = {series: timeline[series][row] for series in (*P, CONNTRACK.of_pods)}
        one = 0 * own[P.CPU] + 1
        yield from ((name, container, own[series]) for series, name in _CADVISOR.items())
        operations = (own[P.DISK_WORK] - own[P.READ_BYTES] - own[P.WRITTEN_BYTES]) / OPERATION_BYTES
        yield "container_fs_writes_total", container, operations
        yield "container_memory_failures_total", container | {"failure_type": "pgmajfault"}, own[P.MAJOR_FAULTS]
        yield "prober_probe_total", container | {"probe_type": "Liveness", "result": "failed"}, own[P.FAILED_LIVENESS]
        for suffix, status, series in (
            ("count", "200", P.REQUESTS),
            ("sum", "200", P.REQUEST_TIME),
            ("count", "502", P.FAILED_REQUESTS),
        ):
            yield f"{_LATENCY}_{suffix}", identity | {"http_response_status_code": status}, own[series]
        yield "kube_pod_info", _STATE | identity | node, one
        yield "kube_pod_owner", _STATE | identity | {"owner_kind": _KINDS[kind], "owner_name": owner}, one
        yield "kube_pod_container_resource_requests", state | {"resource": "cpu"}, one * pod.cpu_request
        yield "kube_pod_container_resource_requests", state | {"resource": "memory"}, one * pod.memory_request
        yield "kube_pod_container_resource_limits", state | {"resource": "memory"}, one * pod.memory_limit
        if pod.has_cpu_limit:
            yield "kube_pod_container_resource_limits", state | {"resource": "cpu"}, 2 * one
            yield "container_cpu_cfs_periods_total", container, 10 * one
            yield "container_cpu_cfs_throttled_periods_total", container, 10 * own[P.THROTTLED]
        restarts = 0 * one
        killed = np.nan * one
        for pod_exit in sorted((each for each in timeline.exits if each.pod == pod.name), key=lambda each: each.at):
            step = timeline.find_step(pod_exit.at)
            if pod_exit.status is ReportedStatus.EVICTED:
                evicted = np.where(np.arange(timeline.n_steps) >= step, 1, np.nan)
                yield "kube_pod_status_reason", _STATE | identity | {"reason": "Evicted"}, evicted
                continue
            restarts[step] += 1 / timeline.step_s
            killed[step:] = 1 if pod_exit.status is ReportedStatus.OOM_KILLED else np.nan
        yield "kube_pod_container_status_restarts_total", state, restarts
        yield "kube_pod_container_status_last_terminated_reason", state | {"reason": "OOMKilled"}, killed * one
