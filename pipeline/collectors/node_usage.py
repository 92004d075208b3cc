"""Collectors for the resource usage of nodes and of their drives, from node_exporter metrics.

CPU usage excludes idle, iowait and steal time. Virtual network interfaces, partitions and stacked block devices are
excluded, because the kernel would count their bytes twice.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

import numpy as np
import pyarrow.compute as pc

from pipeline.collectors.usage_query_runner import (
    VIRTUAL_BLOCK_DEVICES,
    VIRTUAL_INTERFACES,
    MetricQuery,
    collect_usage,
)
from pipeline.errors import BadInput
from pipeline.records import Batch, Labels, NodeAddress, Period, Rejection, Series
from pipeline.source_interfaces import RangeQuery


def _node_rate(counter: str, labels: str, matcher: str) -> MetricQuery:
    """Build a PromQL query for the rate of a counter, summed per node.

    Series of a node that agree on `labels` count once, so that several scrape jobs do not inflate the sum.
    """
    return MetricQuery(f"sum by ($by) (max by ($by, {labels}) (rate({counter}{{$match{matcher}}}[$step])))")


def _mean(gauge: str) -> str:
    return f"max by ($by) (avg_over_time({gauge}{{$match}}[$step]))"


def _pressure(counter: str) -> MetricQuery:
    return MetricQuery(f"max by ($by) (rate({counter}{{$match}}[$step]))")


#: Kernels before 3.14 have no MemAvailable. Free memory plus buffers and cache approximates it.
_AVAILABLE_MEMORY = (
    f"({_mean('node_memory_MemAvailable_bytes')} or ({_mean('node_memory_MemFree_bytes')}"
    f" + {_mean('node_memory_Buffers_bytes')} + {_mean('node_memory_Cached_bytes')}))"
)

NODE_QUERIES: Mapping[str, MetricQuery] = {
    "cpu_cores": MetricQuery(
        _node_rate("node_cpu_seconds_total", "cpu, mode", 'mode!~"idle|iowait|steal"').promql, required=True
    ),
    "memory_bytes": MetricQuery(f"{_mean('node_memory_MemTotal_bytes')} - {_AVAILABLE_MEMORY}", required=True),
    "network_receive_bytes_per_s": _node_rate(
        "node_network_receive_bytes_total", "device", f'device!~"{VIRTUAL_INTERFACES}"'
    ),
    "network_transmit_bytes_per_s": _node_rate(
        "node_network_transmit_bytes_total", "device", f'device!~"{VIRTUAL_INTERFACES}"'
    ),
    "disk_read_bytes_per_s": _node_rate("node_disk_read_bytes_total", "device", f'device!~"{VIRTUAL_BLOCK_DEVICES}"'),
    "disk_write_bytes_per_s": _node_rate(
        "node_disk_written_bytes_total", "device", f'device!~"{VIRTUAL_BLOCK_DEVICES}"'
    ),
    "cpu_pressure": _pressure("node_pressure_cpu_waiting_seconds_total"),
    "memory_pressure": _pressure("node_pressure_memory_waiting_seconds_total"),
    "io_pressure": _pressure("node_pressure_io_waiting_seconds_total"),
    # An interface that is down or has an unknown speed reports zero or less.
    "network_speed_bytes_per_s": MetricQuery(
        f'sum by ($by) (max by ($by, device) (node_network_speed_bytes{{$matchdevice!~"{VIRTUAL_INTERFACES}"}} > 0))'
    ),
}


def collect_node_usage(
    query: RangeQuery,
    window: Period,
    *,
    step: timedelta = timedelta(minutes=5),
    queries: Mapping[str, str] | None = None,
    match: str = "",
    addresses: Mapping[str, str] | None = None,
    node_labels: Sequence[str] = ("node", "kubernetes_node", "instance"),
) -> Batch:
    """Query Prometheus for each node's CPU, memory, network and disk usage. Only CPU and memory are required.

    Args:
        query: Function that runs a range query.
        window: Time range to collect.
        step: Sampling interval.
        queries: User-specified replacements for the built-in queries, by ``scope.metric``.
        match: Label matchers that select this cluster's series, such as ``cluster="c1"``.
        addresses: Node names by address. If set, series that match no known node are rejected.
        node_labels: Labels that may contain a node's name or address, in order of preference.

    Raises:
        SourceError: If no query succeeds.
    """
    check_labels(node_labels)
    node_by_address = dict(addresses or {})
    names = frozenset(node_by_address.values())

    def identify(labels: Labels) -> tuple[str, str] | Rejection:
        return identify_node(labels, node_labels, node_by_address, names)

    return collect_usage(
        query, window, step, "node", NODE_QUERIES, identify, queries=queries or {}, match=match, by=node_labels
    )


def accept_absence(batch: Batch) -> Batch:
    """Drop the failures and gaps before a batch's first sample, in a cluster that never had node-exporter."""
    first = pc.min(batch.rows["at"]).as_py() if batch.rows is not None else None
    if first is not None:
        return replace(batch, gaps=tuple(gap for gap in batch.gaps if gap.until > first))
    failures = tuple(failure for failure in batch.failures if failure.reason != "empty")
    return replace(batch, failures=failures, gaps=())


def check_labels(node_labels: Sequence[str]) -> None:
    """Raise `BadInput` if any entry is not a valid Prometheus label name."""
    for label in node_labels:
        if not re.fullmatch(r"[a-zA-Z_][a-zA-Z0-9_]*", label):
            raise BadInput(f"prometheus.node_label: {label!r} is not a valid label name")


def identify_node(
    labels: Labels, node_labels: Sequence[str], addresses: Mapping[str, str], names: frozenset[str]
) -> tuple[str, str] | Rejection:
    """Find the node that a Prometheus series describes, from the series' labels.

    Returns:
        The pair (namespace, node name), in which the namespace is always "" because nodes have none. If the node
        cannot be identified, a `Rejection` that explains why.
    """
    instance = next((labels[label] for label in node_labels if labels.get(label)), "")
    if not instance:
        return Rejection("node usage series", f"has none of the labels {', '.join(node_labels)}")
    host = strip_port(instance)
    for name in (instance, host):
        if name in names:
            return "", name
        if name in addresses:
            return "", addresses[name]
    if addresses:
        return Rejection(f"node usage series of {instance}", "does not match the name or address of any known node")
    return "", host


def resolve_addresses(query: RangeQuery, history: Sequence[NodeAddress], node_labels: Sequence[str]) -> RangeQuery:
    """Wrap a range query, so that each sample is labelled with the node that had the series' address at that time.

    Clouds give the address of a deleted node to a new one, so one series can describe several nodes in turn. Samples
    whose address belonged to no node, or to several at once, keep their labels.
    """
    names = {entry.node for entry in history}
    holders: dict[str, list[NodeAddress]] = {}
    for entry in sorted(history, key=lambda entry: entry.since.timestamp() if entry.since else -np.inf):
        holders.setdefault(entry.address, []).append(entry)

    def split(series: Series) -> Iterator[Series]:
        label = next((label for label in node_labels if series.labels.get(label)), "")
        host = strip_port(series.labels.get(label, ""))
        if host in names or host not in holders:
            yield series
            return
        owner = np.full(len(series.times), "", object)
        shared = np.zeros(len(series.times), bool)
        current = np.zeros(len(series.times), bool)
        for entry in holders[host]:  # an end is only an upper bound, so a later holder takes precedence
            held = series.times > (entry.since.timestamp() if entry.since else -np.inf)
            held &= series.times <= (entry.until.timestamp() if entry.until else np.inf)
            shared |= held & current
            current |= held & (entry.until is None)
            owner[held] = entry.node
        owner[shared] = ""
        for node in dict.fromkeys(owner):
            labels = {**series.labels, label: node} if node else series.labels
            yield Series(labels, series.times[owner == node], series.values[owner == node])

    def resolved(promql: str, since: datetime, until: datetime, step: timedelta) -> list[Series]:
        return [part for series in query(promql, since, until, step) for part in split(series)]

    return resolved


def strip_port(instance: str) -> str:
    """Strip the port from ``n1:9100`` or ``[fd00::1]:9100``, but leave ``fd00::1`` intact."""
    bracketed = re.fullmatch(r"\[([^\]]+)\](?::\d+)?", instance)
    if bracketed:
        return bracketed[1]
    return instance.rpartition(":")[0] if instance.count(":") == 1 else instance


def _drive_rate(counter: str) -> str:
    return f'max by ($by) (rate({counter}{{$matchdevice!~"{VIRTUAL_BLOCK_DEVICES}"}}[$step]))'


_OPERATIONS = (
    f"({_drive_rate('node_disk_reads_completed_total')} + {_drive_rate('node_disk_writes_completed_total')})"
)
_IO_TIME = (
    f"({_drive_rate('node_disk_read_time_seconds_total')} + {_drive_rate('node_disk_write_time_seconds_total')})"
)

DRIVE_QUERIES: Mapping[str, MetricQuery] = {
    "busy_ratio": MetricQuery(f"clamp_max({_drive_rate('node_disk_io_time_seconds_total')}, 1)"),
    "read_operations_per_s": MetricQuery(_drive_rate("node_disk_reads_completed_total")),
    "write_operations_per_s": MetricQuery(_drive_rate("node_disk_writes_completed_total")),
    "read_bytes_per_s": MetricQuery(_drive_rate("node_disk_read_bytes_total")),
    "write_bytes_per_s": MetricQuery(_drive_rate("node_disk_written_bytes_total")),
    "latency_s": MetricQuery(f"{_IO_TIME} / ({_OPERATIONS} > 0)"),
}


def collect_drive_usage(
    query: RangeQuery,
    window: Period,
    *,
    step: timedelta = timedelta(minutes=5),
    queries: Mapping[str, str] | None = None,
    match: str = "",
    addresses: Mapping[str, str] | None = None,
    node_labels: Sequence[str] = ("node", "kubernetes_node", "instance"),
) -> Batch:
    """Query Prometheus for each drive's utilization, throughput and latency. All metrics are optional.

    The namespace column contains the node and the name column the device, such as ``sdc``. The arguments are the same
    as for `collect_node_usage`.
    """
    check_labels(node_labels)
    node_by_address = dict(addresses or {})
    names = frozenset(node_by_address.values())

    def identify(labels: Labels) -> tuple[str, str] | Rejection:
        node = identify_node(labels, node_labels, node_by_address, names)
        if isinstance(node, Rejection):
            return node
        device = labels.get("device", "").removeprefix("/dev/")
        return (
            (node[1], device)
            if device
            else Rejection(f"drive usage series of {node[1]}", "the device label is missing")
        )

    by = (*node_labels, "device")
    return collect_usage(
        query, window, step, "drive", DRIVE_QUERIES, identify, queries=queries or {}, match=match, by=by
    )
