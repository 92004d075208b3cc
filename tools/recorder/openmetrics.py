"""Render the recorded counters as the OpenMetrics series of cAdvisor and node_exporter.

Container counters were read before and after each invocation, and machine counters four times per second. Scrapes are
interpolated linearly between readings. A node is idle between sessions.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from tools.recorder.layout import ANCHOR, SCRAPE, Placed, end_time, node_name, pod_name, scrape_offset
from tools.recorder.machine import MODES
from tools.recorder.objects import NAMESPACE, address
from tools.recorder.worker import COLUMNS

Array = npt.NDArray[np.float64]
#: Name of the metric, its labels, times in epoch microseconds, values.
Series = tuple[str, Mapping[str, str], npt.NDArray[np.int64], Array]

#: Metric types by name, in output order.
FAMILIES: Mapping[str, str] = {
    "container_cpu_usage_seconds_total": "counter",
    "container_memory_working_set_bytes": "gauge",
    "container_network_receive_bytes_total": "counter",
    "container_network_transmit_bytes_total": "counter",
    "container_fs_reads_bytes_total": "counter",
    "container_fs_writes_bytes_total": "counter",
    "node_cpu_seconds_total": "counter",
    "node_memory_MemTotal_bytes": "gauge",
    "node_memory_MemAvailable_bytes": "gauge",
    "node_network_receive_bytes_total": "counter",
    "node_network_transmit_bytes_total": "counter",
    "node_disk_read_bytes_total": "counter",
    "node_disk_written_bytes_total": "counter",
    "node_pressure_cpu_waiting_seconds_total": "counter",
    "node_pressure_memory_waiting_seconds_total": "counter",
    "node_pressure_io_waiting_seconds_total": "counter",
}


def render_history(placed: Sequence[Placed], node_count: int) -> Iterator[str]:
    """Yield the lines of the history, grouped by metric and series, in time order."""
    families: dict[str, list[Series]] = {name: [] for name in FAMILIES}
    for placement in placed:
        for position in range(len(placement.session["containers"])):
            for series in container_series(placement, position, end_time(placed)):
                families[series[0]].append(series)
    for number in range(node_count):
        for series in node_series(
            [placement for placement in placed if placement.node == number], number, end_time(placed)
        ):
            families[series[0]].append(series)
    for name, family in families.items():
        yield f"# TYPE {name.removesuffix('_total')} {FAMILIES[name]}\n"
        for _, labels, times, values in family:
            label_text = ",".join(f'{key}="{value}"' for key, value in labels.items())
            head = f"{name}{{{label_text}}}"
            for at, value in zip(times.tolist(), values.tolist(), strict=True):
                yield f"{head} {format_sample(value)} {at / 1e6:.3f}\n"
    yield "# EOF\n"


def format_sample(value: float) -> str:
    """Format a value as an integer if possible, or else with six decimals."""
    return str(int(value)) if value == int(value) else f"{value:.6f}"


def scrape_times(node: int, since: int, until: int) -> npt.NDArray[np.int64]:
    """Return the times in [since, until] at which a node is scraped."""
    first = ANCHOR + scrape_offset(node)
    number = -(-(since - first) // SCRAPE)
    return np.arange(first + number * SCRAPE, until + 1, SCRAPE, dtype=np.int64)


def container_series(placed: Placed, position: int, final: int) -> Iterator[Series]:
    """Yield a container's series. Like cAdvisor, repeat CPU and memory as totals of the pod."""
    container = placed.session["containers"][position]
    rows = dict(zip(COLUMNS, np.array(container["invocations"], dtype=np.int64).T, strict=True))
    edges = np.stack([rows["start"], rows["end"]], axis=1).ravel() + placed.shift
    at = scrape_times(placed.node, container["spawned"] + placed.shift, placed.until or final)
    pod = pod_name(placed, position)
    pod_labels = {"namespace": NAMESPACE, "pod": pod}
    scraped = {"job": "kubelet", "node": node_name(placed.node), "instance": f"{address(placed.node)}:10250"}
    in_pod = f"/kubepods/{pod}"

    def interpolate(before: npt.NDArray[np.int64], after: npt.NDArray[np.int64]) -> Array:
        return np.interp(at, edges, np.stack([before, after], axis=1).ravel())

    def cumulative_bytes(name: str) -> Array:
        after = np.cumsum(rows[name])
        return interpolate(after - rows[name], after)

    cpu = interpolate(rows["cpu_before"], rows["cpu_after"]) / 1e6
    memory = rows["rss"][np.maximum(np.searchsorted(rows["end"] + placed.shift, at, "right") - 1, 0)].astype(float)
    user = {**pod_labels, "container": "user-action", "id": f"{in_pod}/user-action", **scraped}
    total = {**pod_labels, "container": "", "id": in_pod, **scraped}
    for labels in (user, total):
        yield "container_cpu_usage_seconds_total", {**labels, "cpu": "total"}, at, cpu
        yield "container_memory_working_set_bytes", labels, at, memory
    for metric, column in (("receive", "received"), ("transmit", "sent")):
        yield f"container_network_{metric}_bytes_total", {**total, "interface": "eth0"}, at, cumulative_bytes(column)
    device = {**user, "device": f"/dev/{placed.session['disk'] or 'disk'}"}
    for metric, column in (("reads", "read"), ("writes", "written")):
        values = interpolate(rows[f"{column}_before"], rows[f"{column}_after"])
        yield f"container_fs_{metric}_bytes_total", device, at, values


def node_series(placed: Sequence[Placed], node: int, final: int) -> Iterator[Series]:
    """Yield a node's series from its sessions, which must be in time order."""
    if not placed:
        return
    at = scrape_times(node, ANCHOR, final)
    labels = {"job": "node-exporter", "instance": f"{address(node)}:9100", "node": node_name(node)}
    times = np.concatenate([np.array(placement.session["machine"]["at"]) + placement.shift for placement in placed])
    first: Mapping[str, Any] = placed[0].session["machine"]

    def accumulate(name: str, idle: float = 0.0) -> Array:
        """Accumulate a counter over the sessions. Between sessions it grows by `idle` per second."""
        total, last_reading, parts = 0.0, ANCHOR, []
        for placement in placed:
            values = np.array(placement.session["machine"][name], dtype=float)
            begun = placement.session["machine"]["at"][0] + placement.shift
            total += idle * (begun - last_reading) / 1e6
            parts.append(total + np.maximum.accumulate(values - values[0]))
            total, last_reading = float(parts[-1][-1]), placement.session["machine"]["at"][-1] + placement.shift
        tail = np.array([idle * (final - last_reading) / 1e6 + total])
        edges = np.concatenate([[ANCHOR], times, [final]])
        return np.asarray(np.interp(at, edges, np.concatenate([[0.0], *parts, tail])))

    cores = sorted({name.split("_")[0] for name in first if name.startswith("cpu")})
    for core in cores:
        for mode in MODES:
            values = accumulate(f"{core}_{mode}", 1.0 if mode == "idle" else 0.0)
            yield "node_cpu_seconds_total", {**labels, "cpu": core.removeprefix("cpu"), "mode": mode}, at, values
    before = np.maximum(np.searchsorted(times, at, "right") - 1, 0)
    for metric, name in (("MemTotal", "memory_total"), ("MemAvailable", "memory_available")):
        readings = np.concatenate([np.array(placement.session["machine"][name], dtype=float) for placement in placed])
        yield f"node_memory_{metric}_bytes", labels, at, readings[before]
    for metric, name in (("receive", "network_received"), ("transmit", "network_sent")):
        yield f"node_network_{metric}_bytes_total", {**labels, "device": "eth0"}, at, accumulate(name)
    for metric, name in (("read", "disk_read"), ("written", "disk_written")):
        if name in first:
            disk = placed[0].session["disk"]
            yield f"node_disk_{metric}_bytes_total", {**labels, "device": disk}, at, accumulate(name)
    for kind in ("cpu", "memory", "io"):
        if f"pressure_{kind}" in first:
            yield f"node_pressure_{kind}_waiting_seconds_total", labels, at, accumulate(f"pressure_{kind}")
