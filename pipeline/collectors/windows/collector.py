"""Reads the windows of all pods in a period, together with their workloads and the calls between them."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

import numpy as np
import pyarrow as pa

from pipeline.collectors.kubernetes_helpers import rows_to_table
from pipeline.collectors.usage_query_runner import VIRTUAL_BLOCK_DEVICES, VIRTUAL_INTERFACES
from pipeline.collectors.windows import survey as metrics
from pipeline.collectors.windows.counters import (
    Aggregation,
    Floats,
    Grid,
    WindowReader,
    WindowValues,
    add_observed,
    to_datetime,
)
from pipeline.collectors.windows.pod_history import IDENTITY_LABELS, PROCESS_LABELS, KnownCluster, PodHistory
from pipeline.collectors.windows.survey import LatencySignal, QueryOptions, Survey
from pipeline.collectors.workloads import PodName, workload_row
from pipeline.errors import SourceError
from pipeline.promql import Counter, build_selector
from pipeline.records import Batch
from pipeline.schemas import TIME, WINDOW_MEASUREMENTS, WINDOWS, WORKLOAD_CALLS, WORKLOADS
from pipeline.source_interfaces import MetricsSource

#: Values of each window by column of `WINDOWS`.
_Columns = dict[str, Floats]

#: Labels that tell apart several scrapes of the same pod.
_TARGET_LABELS: Final = ("job", "instance", "service", "container", "prometheus")

#: A workload's preferred latency metric is skipped if it counts less than this share of another one's requests.
_MIN_REQUEST_SHARE: Final = 0.2

#: How often in a row a period is halved after a timeout before the server counts as unavailable.
_MAX_TIMEOUTS: Final = 2


class _UsageColumn(NamedTuple):
    """A column's one or two cAdvisor metrics, and the names of the user's queries that replace them."""

    metrics: tuple[str, ...]
    queries: tuple[str, ...]
    matchers: str = ""
    combine: Literal["add", "divide"] = "add"
    prefers_pod_series: bool = False


_USAGE_COLUMNS: Final = {
    "cpu_cores": _UsageColumn((metrics.CPU,), ("pod.cpu_cores",)),
    "memory_bytes": _UsageColumn((metrics.MEMORY,), ("pod.memory_bytes",)),
    "network_bytes_per_s": _UsageColumn(
        metrics.NETWORK,
        ("pod.network_receive_bytes_per_s", "pod.network_transmit_bytes_per_s"),
        f'interface!~"{VIRTUAL_INTERFACES}"',
        prefers_pod_series=True,
    ),
    "disk_bytes_per_s": _UsageColumn(
        metrics.DISK,
        ("pod.disk_read_bytes_per_s", "pod.disk_write_bytes_per_s"),
        f'device!~"{VIRTUAL_BLOCK_DEVICES}"',
    ),
    "throttled_ratio": _UsageColumn(metrics.THROTTLING, ("pod.cpu_throttled",), combine="divide"),
    "cpu_pressure": _UsageColumn((metrics.PRESSURE,), ("pod.cpu_pressure",), prefers_pod_series=True),
    "memory_pressure": _UsageColumn((metrics.MEMORY_PRESSURE,), ("pod.memory_pressure",), prefers_pod_series=True),
}


@dataclass(frozen=True, slots=True)
class CollectedWindows:
    """The data of one period.

    Attributes:
        grid: The period.
        windows: Rows of `WINDOWS`.
        workloads: Rows of `WORKLOADS`, without selectors.
        calls: Rows of `WORKLOAD_CALLS`.
        latency_sources: Name of the latency metric of each workload that has one.
        guessed_pods: Pods whose workload was guessed from their name.
        unmatched_families: Latency metrics that have requests, none of which could be assigned to a pod on a node.
    """

    grid: Grid
    windows: pa.Table
    workloads: pa.Table
    calls: pa.Table
    latency_sources: Mapping[str, str]
    guessed_pods: frozenset[PodName]
    unmatched_families: frozenset[str]

    def build_workload_batches(self) -> list[Batch]:
        """Return the workloads and their calls as batches for the store."""
        tables = {"workloads": self.workloads, "workload_calls": self.calls}
        return [Batch(name, rows, complete=False) for name, rows in tables.items() if rows.num_rows]


def collect_windows(
    source: MetricsSource,
    grid: Grid,
    survey: Survey,
    options: QueryOptions,
    known: KnownCluster,
    latency_sources: Mapping[str, str],
) -> Iterator[CollectedWindows]:
    """Read the windows of all pods in consecutive parts of limited size. The queries are sent one at a time.

    Args:
        source: The Prometheus server.
        grid: The windows to read.
        survey: What the server has.
        options: What to read.
        known: What other sources say about the cluster.
        latency_sources: The latency metric that was used for each workload so far. It is kept while it has data,
            because a change of the metric would look like a change in latency.

    Raises:
        SourceError: If a query fails.
    """
    sources = dict(latency_sources)
    pending = survey.split_for_queries(grid)[::-1]
    timeouts = 0
    while pending:
        part = pending.pop()
        try:
            collected = _collect_part(source, part, survey, options, known, sources)
        except SourceError as error:
            # The client splits range queries itself, but it cannot split a request for raw samples.
            timeouts += error.reason in ("timeout", "status_504")
            is_slow = error.reason in ("timeout", "status_504") and timeouts <= _MAX_TIMEOUTS
            if not (error.reason == "too_large" or is_slow) or len(part) == 1:
                raise
            pending += list(part.split((len(part) + 1) // 2 * part.seconds))[::-1]
            continue
        timeouts = 0
        sources.update(collected.latency_sources)
        yield collected


def _collect_part(
    source: MetricsSource,
    grid: Grid,
    survey: Survey,
    options: QueryOptions,
    known: KnownCluster,
    latency_sources: Mapping[str, str],
) -> CollectedWindows:
    history = PodHistory(source, grid, survey, options, known)
    usage = _read_usage(WindowReader(source, grid, survey.interval_s), survey, options, history)
    namespaces = defaultdict[str, list[str]](list)
    for namespace, name in usage:
        namespaces[name].append(namespace)

    candidates = defaultdict[str, dict[str, dict[PodName, _Columns]]](dict)
    with_requests, matched = set[str](), set[str]()
    for signal in survey.latency:
        family = signal.family.name
        reader = WindowReader(source, grid, signal.interval_s)
        for pod, columns in _read_latency(reader, signal, options, history, namespaces):
            if np.nansum(columns["requests"]) > 0:
                with_requests.add(family)
            if pod is None or not (pod in usage or history.find_node(pod)):
                continue
            matched.add(family)
            # A second scrape of the pod only fills the gaps of the first.
            first = candidates[history.find_workload(pod)].setdefault(family, {}).setdefault(pod, columns)
            missing = np.isnan(first["requests"])
            for column, values in columns.items():
                first[column][missing] = values[missing]

    custom = [family.name for family in options.families]
    sources = {name: _choose_family(found, custom, latency_sources.get(name)) for name, found in candidates.items()}
    latency = {pod: columns for name, family in sources.items() for pod, columns in candidates[name][family].items()}
    windows = _build_table(grid, usage, latency, history, known.node_types)
    at = to_datetime(grid.end)
    calls = [(caller, callee, at) for caller, callee in sorted(history.read_calls())]
    workloads = [
        workload_row(workload, None, sources.get(name, ""), at)
        for name, workload in sorted(history.workloads.items())
    ]
    return CollectedWindows(
        grid,
        windows,
        rows_to_table(WORKLOADS, workloads),
        rows_to_table(WORKLOAD_CALLS, list(calls)),
        sources,
        frozenset(history.guessed),
        frozenset(with_requests - matched),
    )


def _read_usage(
    reader: WindowReader, survey: Survey, options: QueryOptions, history: PodHistory
) -> dict[PodName, dict[str, _Columns]]:
    """Read the usage of each pod on each node. A StatefulSet reuses a pod's name on another node."""
    node_labels = tuple(dict.fromkeys((*options.node_labels, "instance")))
    readings: list[tuple[str, PodName, str, str, Floats]] = []
    for column in _USAGE_COLUMNS:
        for key, values in _read_usage_column(reader, column, survey, options, node_labels).items():
            labels = dict(key)
            pod = (labels.get("namespace", ""), labels.get("pod", ""))
            unusable = (
                np.isnan(values).all()
                or not all(pod)
                or (column == "network_bytes_per_s" and pod in history.host_network)
                or (column == "cpu_pressure" and not np.nansum(values))  # the node's kernel does not measure it
            )
            label = next((label for label in node_labels if label in labels), "instance")
            if not unusable:
                readings.append((column, pod, label, labels.get(label, ""), values))
    names = history.name_nodes(
        {(pod, host) for _, pod, label, host, _ in readings if label == "instance" and host},
        {pod: host for _, pod, label, host, _ in readings if label != "instance"},
    )
    usage: dict[PodName, dict[str, _Columns]] = {}
    for column, pod, label, host, values in sorted(readings, key=lambda reading: not reading[3]):
        node = host
        if label == "instance" and host:
            middle = reader.grid.start + (np.median(np.flatnonzero(~np.isnan(values))) + 1) * reader.grid.seconds
            node = history.find_node_by_address(pod, host, to_datetime(middle)) or names[host]
        # A user's query may drop the node's label, which the other columns have.
        node = node or history.find_node(pod) or (next(iter(usage[pod])) if len(usage.get(pod, ())) == 1 else "")
        for name, present in ({node: np.ones(len(values), bool)} if node else history.read_moves(pod)).items():
            columns = usage.setdefault(pod, {}).setdefault(name, {})
            here = np.where(present, values, np.nan)
            first = columns.get(column, here)
            columns[column] = np.where(np.isnan(first), here, first)
    return usage


def _read_usage_column(
    reader: WindowReader, column: str, survey: Survey, options: QueryOptions, node_labels: tuple[str, ...]
) -> WindowValues:
    """Read one column per pod and scrape target, from either the containers or the pod's own cgroup, never both."""
    definition, match = _USAGE_COLUMNS[column], options.match
    if options.queries.keys() & set(definition.queries):
        parts = (options.queries.get(name, "").strip() for name in definition.queries)
        return _add_queries(reader, filter(None, parts), match)
    if column == "memory_pressure":
        if not (options.memory_pressure and survey.has_pressure):
            return {}
        per_pod = metrics.PRESSURE in survey.per_pod
        return _read_level(reader, column, list(definition.metrics), match, node_labels, per_pod=per_pod)
    names = [name for name in definition.metrics if name in survey.series]
    incomplete = definition.combine == "divide" and len(names) < 2
    if not names or incomplete or (column == "cpu_pressure" and not survey.has_pressure):
        return {}
    per_pod = names[0] in survey.per_pod if definition.prefers_pod_series else names[0] not in survey.per_container
    values = _read_level(reader, column, names, match, node_labels, per_pod=per_pod)
    if not per_pod and survey.has_bare_pods and names[0] in survey.per_pod:
        return _read_level(reader, column, names, match, node_labels, per_pod=True) | values
    return values


def _add_queries(reader: WindowReader, queries: Iterable[str], match: str) -> WindowValues:
    """Add up the results of the user's queries for one column."""
    total: WindowValues = {}
    for promql in queries:
        for key, values in reader.read_expression(promql, match).items():
            total[key] = add_observed(total[key], values) if key in total else values
    return total


def _read_level(
    reader: WindowReader, column: str, names: list[str], match: str, node_labels: tuple[str, ...], *, per_pod: bool
) -> WindowValues:
    """Read the metrics of one column from the series of containers, or from those of whole pods."""
    definition = _USAGE_COLUMNS[column]
    # The sandbox has an image. It holds the pod's network interfaces, but otherwise only its own idle usage.
    pod_level = 'container=~"|POD"' if definition.prefers_pod_series else 'container="",image=""'
    level = pod_level if per_pod else 'container!~"|POD"'
    selectors = [build_selector(name, match, 'pod!=""', level, definition.matchers) for name in names]
    pod = ("namespace", "pod", *node_labels, *(["cpu"] if column == "cpu_cores" else []))
    # The maximum counts a container once if it was restarted or is scraped twice, and ignores the idle sandbox.
    parts = ("interface", "device") if per_pod else ("container", "interface", "device")
    aggregations = [
        Aggregation("max", (*pod, *parts)),
        Aggregation("max" if column.endswith("_pressure") else "sum", pod),
    ]
    if column == "memory_bytes":
        return reader.read_means(selectors[0], aggregations)
    counters = [Counter(selector) for selector in selectors]
    is_ratio = column in ("throttled_ratio", "cpu_pressure", "memory_pressure")
    reader = replace(reader, counts_from_start=not is_ratio)
    rates = reader.read_rates(counters, aggregations, definition.combine, precise=column == "cpu_cores")
    if is_ratio:
        return {key: np.minimum(values, 1.0) for key, values in rates.items()}
    return _combine_cpus(rates) if column == "cpu_cores" else rates


def _combine_cpus(rates: WindowValues) -> WindowValues:
    """Use a pod's total CPU usage where it exists, and otherwise add up the series of the single CPUs."""
    totals: WindowValues = {}
    sums: WindowValues = {}
    for key, values in rates.items():
        pod = tuple(label for label in key if label[0] != "cpu")
        if dict(key).get("cpu", "total") == "total":
            totals[pod] = np.fmax(totals.get(pod, values), values)
        else:
            sums[pod] = add_observed(sums[pod], values) if pod in sums else values
    return sums | totals


def _read_latency(
    reader: WindowReader,
    signal: LatencySignal,
    options: QueryOptions,
    history: PodHistory,
    running: Mapping[str, Sequence[str]],
) -> list[tuple[PodName | None, _Columns]]:
    """Return each pod's requests and latency per scrape target, starting with the one that has the most requests."""
    target_labels = (*_TARGET_LABELS, *options.replica_labels)
    by = [Aggregation("sum", tuple(dict.fromkeys((*IDENTITY_LABELS, *PROCESS_LABELS, *target_labels))))]
    counts, totals = (reader.read_rates([counter], by) for counter in (signal.count, signal.total))
    targets: dict[tuple[PodName | None, tuple[str, ...]], _Columns] = {}
    for key in sorted(counts.keys() & totals.keys()):
        requests = counts[key] * reader.grid.seconds
        latency = totals[key] * reader.grid.seconds * signal.family.unit_s
        missing = np.isnan(requests) | np.isnan(latency)
        latency[requests == 0] = 0.0
        requests[missing] = latency[missing] = np.nan
        if missing.all():
            continue
        labels = dict(key)
        # The detected metrics have no label ``job`` of their own, so a collector or gateway must have added it.
        relayed = "exported_job" in labels and signal.family not in options.families
        pod = history.find_reporting_pod(labels, running, relayed=relayed)
        columns = targets.setdefault((pod, tuple(labels.get(name, "") for name in target_labels)), {})
        for column, values in (("requests", requests), ("latency_sum_s", latency)):
            columns[column] = add_observed(columns[column], values) if column in columns else values
    return sorted(
        ((pod, columns) for (pod, _), columns in targets.items()), key=lambda item: -np.nansum(item[1]["requests"])
    )


def _choose_family(found: Mapping[str, Mapping[PodName, _Columns]], custom: list[str], previous: str | None) -> str:
    """Choose one latency metric for all pods of a workload. `found` is in order of preference."""
    requests = {name: sum(np.nansum(pod["requests"]) for pod in pods.values()) for name, pods in found.items()}
    enough = [name for name in found if requests[name] >= _MIN_REQUEST_SHARE * max(requests.values())]
    return next(name for name in (*custom, *([previous] if previous in enough else []), *enough) if name in found)


def _build_table(
    grid: Grid,
    usage: Mapping[PodName, Mapping[str, _Columns]],
    latency: Mapping[PodName, _Columns],
    history: PodHistory,
    node_types: Mapping[str, str],
) -> pa.Table:
    """Build one row for each pod and window in which anything was measured."""
    missing = np.full(len(grid), np.nan)
    subjects: list[tuple[str, ...]] = []
    positions, blocks = [], []
    for pod in sorted(usage.keys() | latency.keys()):
        by_node = usage.get(pod) or {history.find_node(pod): {}}
        node_index = _assign_nodes(list(by_node.values()), len(grid))
        for index, (node, columns) in enumerate(by_node.items()):
            merged = {**columns, **latency.get(pod, {})}
            block = np.stack([merged.get(column, missing) for column in WINDOW_MEASUREMENTS])
            rows = np.flatnonzero((node_index == index) & ~np.isnan(block).all(axis=0))
            subjects.append((history.find_workload(pod), "/".join(pod), node, node_types.get(node, ""), ""))
            positions.append(rows)
            blocks.append(block[:, rows])
    if not subjects:
        return WINDOWS.empty_table()
    position, values = np.concatenate(positions), np.concatenate(blocks, axis=1)
    subject = pa.array(np.repeat(np.arange(len(subjects)), [len(rows) for rows in positions]))
    arrays = {
        "time": pa.array((grid.start + position.astype(np.int64) * grid.seconds) * 1_000_000, TIME),
        "seconds": pa.array(np.full(len(position), grid.seconds)),
    }
    names = ("workload", "pod", "node", "node_type", "zone")
    for column, strings in zip(names, zip(*subjects, strict=True), strict=True):
        arrays[column] = pa.array(strings, pa.string()).take(subject)
    for column, numbers in zip(WINDOW_MEASUREMENTS, values, strict=True):
        arrays[column] = pa.array(numbers, mask=np.isnan(numbers))
    return pa.table(arrays).select(WINDOWS.names).cast(WINDOWS)


def _assign_nodes(by_node: list[_Columns], windows: int) -> np.ndarray[tuple[int, ...], np.dtype[np.intp]]:
    """Return the index of a pod's node in each window: the node that reports the most CPU usage, or else the last."""
    if len(by_node) == 1:
        return np.zeros(windows, np.intp)
    activity = np.full((len(by_node), windows), -1.0)
    for index, columns in enumerate(by_node):
        activity[index, ~np.isnan(np.stack(list(columns.values()))).all(axis=0)] = 0.0
        activity[index] = np.fmax(activity[index], columns.get("cpu_cores", np.nan) + 1.0)
    reported = activity.max(axis=0) >= 0
    latest = np.maximum.accumulate(np.where(reported, np.arange(windows), reported.argmax()))
    return np.asarray(activity.argmax(axis=0)[latest])
