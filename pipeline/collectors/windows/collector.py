"""Reads the windows of all pods in a period, together with their workloads and the calls between them."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Final, Literal, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from pipeline.collectors.kubernetes_helpers import rows_to_table
from pipeline.collectors.node_usage import strip_port
from pipeline.collectors.usage_query_runner import VIRTUAL_BLOCK_DEVICES, VIRTUAL_INTERFACES
from pipeline.collectors.windows import kubeletstats
from pipeline.collectors.windows import survey as metrics
from pipeline.collectors.windows.calls import CallReader
from pipeline.collectors.windows.counters import (
    MIN_SERVER_WINDOW_S,
    Aggregation,
    Floats,
    Grid,
    WindowReader,
    WindowValues,
    add_observed,
    read_concurrently,
    read_in_parts,
    to_datetime,
)
from pipeline.collectors.windows.latency import Columns, LatencyReader
from pipeline.collectors.windows.pod_history import KnownCluster, PodHistory
from pipeline.collectors.windows.provenance import ORIGIN_LABELS
from pipeline.collectors.windows.survey import QueryOptions, Survey, skip_if_refused
from pipeline.collectors.workloads import PodName, workload_row
from pipeline.monitoring.inventory import EXPORTERS, SeenMetrics
from pipeline.monitoring.promql import Counter, build_selector, join_labels, join_matchers
from pipeline.objects.workloads import is_valid_name
from pipeline.records import Batch, Labels, LatencySource, NodeFacts
from pipeline.schemas import CALLS, TIME, WINDOW_MEASUREMENTS, WINDOWS, WORKLOADS
from pipeline.source_interfaces import MetricsSource

#: The name or address of a node.
_HOST: Final = re.compile(r"[\w.:\[\]-]{0,260}", re.ASCII)
#: Up to this many series per pod, such as its cgroup, its sandbox and two containers, are aggregated locally.
_FEW_SERIES_PER_POD: Final = 4


class _UsageColumn(NamedTuple):
    """A column's one or two cAdvisor metrics, and the names of the user's queries that replace them."""

    metrics: tuple[str, ...]
    queries: tuple[str, ...]
    matchers: str = ""
    combine: Literal["add", "divide"] = "add"


_USAGE_COLUMNS: Final = {
    "cpu_cores": _UsageColumn((metrics.CPU,), ("pod.cpu_cores",)),
    "memory_bytes": _UsageColumn((metrics.MEMORY,), ("pod.memory_bytes",)),
    "network_bytes_per_s": _UsageColumn(
        metrics.NETWORK,
        ("pod.network_receive_bytes_per_s", "pod.network_transmit_bytes_per_s"),
        f'interface!~"{VIRTUAL_INTERFACES}"',
    ),
    "disk_bytes_per_s": _UsageColumn(
        metrics.DISK,
        ("pod.disk_read_bytes_per_s", "pod.disk_write_bytes_per_s"),
        f'device!~"{VIRTUAL_BLOCK_DEVICES}"',
    ),
    "throttled_ratio": _UsageColumn(metrics.THROTTLING, ("pod.cpu_throttled",), combine="divide"),
    "cpu_pressure": _UsageColumn((metrics.PRESSURE,), ("pod.cpu_pressure",)),
    "cpu_full_pressure": _UsageColumn((metrics.FULL_PRESSURE,), ("pod.cpu_full_pressure",)),
    "io_pressure": _UsageColumn((metrics.IO_PRESSURE,), ("pod.io_pressure",)),
    "memory_pressure": _UsageColumn((metrics.MEMORY_PRESSURE,), ("pod.memory_pressure",)),
}


@dataclass(frozen=True, slots=True)
class CollectedWindows:
    """The data of one period.

    Attributes:
        grid: The period.
        windows: Rows of `WINDOWS`.
        workloads: Rows of `WORKLOADS`, without selectors.
        calls: Rows of `CALLS`, for the whole cluster even if only some nodes are read.
        latency_sources: The latency metric of each workload that has one, or else that of its callers.
        guessed_pods: Pods whose workload was guessed from their name.
        unmatched_families: Latency metrics that have requests, none of which could be assigned to a pod on a node.
        nodes_without_usage: Nodes that ran pods according to kube-state-metrics. They have no windows.
        notes: What was ignored or could not be verified, in sentences.
    """

    grid: Grid
    windows: pa.Table
    workloads: pa.Table
    calls: pa.Table
    latency_sources: Mapping[str, LatencySource]
    guessed_pods: frozenset[PodName]
    unmatched_families: frozenset[str]
    nodes_without_usage: frozenset[str]
    notes: frozenset[str]

    def build_workload_batches(self) -> list[Batch]:
        """Return the workloads and their calls as batches for the store."""
        tables = {"workloads": self.workloads, "calls": self.calls}
        return [Batch(name, rows, complete=False) for name, rows in tables.items() if rows.num_rows]


def collect_windows(
    source: MetricsSource,
    grid: Grid,
    survey: Survey,
    options: QueryOptions,
    known: KnownCluster,
    latency_sources: Mapping[str, LatencySource],
) -> Iterator[CollectedWindows]:
    """Read the windows of all pods in consecutive parts of limited size.

    Args:
        source: The Prometheus server.
        grid: The windows to read.
        survey: What the server has.
        options: What to read.
        known: What other sources say about the cluster.
        latency_sources: The latency metric that was used for each workload so far.

    Raises:
        SourceError: If a query fails.
    """
    sources = dict(latency_sources)

    def collect(part: Grid) -> CollectedWindows:
        with np.errstate(over="ignore", invalid="ignore"):  # a pod can expose any number
            return _collect_part(source, part, survey, options, known, sources)

    for collected in read_in_parts(survey.split_for_queries(grid), collect):
        sources.update(collected.latency_sources)
        yield collected


class PodLocation(NamedTuple):
    """A pod on a node, which is "" if it is unknown.

    Its usage series have the value `host` of `label`, and come from `instance`. They were visible at `times`, which
    are five minutes apart.
    """

    pod: PodName
    node: str
    label: str
    host: str
    instance: str
    times: Floats


def locate_pods(
    source: MetricsSource, grid: Grid, survey: Survey, options: QueryOptions, history: PodHistory
) -> Iterator[PodLocation]:
    """Find the pods that have usage. Raises `SourceError` if a query fails."""
    cpu = metrics.select_pod_cpu(survey.cpu_metric, options.match)
    by = (*ORIGIN_LABELS, *options.node_labels) if survey.cpu_metric == metrics.CPU else kubeletstats.LABELS
    promql = f"count by ({join_labels(by)}) (last_over_time({cpu}[300s]))"
    result = source(promql, to_datetime(grid.start), to_datetime(grid.end + 300), timedelta(seconds=300))
    rows = [(*row, series) for series in result if (row := identify_usage(series.labels, options, history))]
    hosts = {
        (pod, host, float(np.median(series.times)))
        for pod, label, host, series in rows
        if label == "instance" and host
    }
    names = history.name_nodes(hosts, {})
    for pod, label, host, series in rows:
        node = history.find_node_by_address(pod, host, to_datetime(grid.end)) if label == "instance" else host
        node = node or names.get(host) or history.find_node(pod)
        yield PodLocation(pod, node, label, host, series.labels.get("instance", ""), series.times)


def _collect_part(
    source: MetricsSource,
    grid: Grid,
    survey: Survey,
    options: QueryOptions,
    known: KnownCluster,
    latency_sources: Mapping[str, LatencySource],
) -> CollectedWindows:
    history = PodHistory(source, grid, survey, options, known)
    genuine = replace(options, match=join_matchers(options.match, survey.without_impostors))
    usage, hosts = _read_usage(WindowReader(source, grid, survey.interval_s), survey, genuine, history)
    reader = LatencyReader(source, grid, options, history, usage)
    latency = reader.read(survey.latency, latency_sources)
    # Only its usage shows that a pod ran on a node. A collector can keep exporting latency after a pod has ended.
    latency = {pod: columns for pod, columns in latency.items() if pod in usage}
    measured = {node for by_node in usage.values() for node in by_node}
    node_reader = WindowReader(source, grid, survey.steal_interval_s)
    read_mode = partial(_read_cpu_mode, node_reader, genuine, history, hosts)
    node_usage = {"node_steal_ratio": read_mode("steal")}
    if survey.has_pressure:  # Only the attribution of waiting needs the work outside pods.
        node_usage["node_busy_ratio"] = _subtract_idle(read_mode("idle"), read_mode("iowait"))
    windows = _build_table(grid, usage, latency, history, history.read_nodes(hosts), node_usage)
    # The calls can add pods that have no usage.
    workloads = dict(history.workloads)
    guessed = frozenset(history.guessed)
    sources = reader.sources
    calls = CALLS.empty_table()
    if survey.calls:
        call_reader = CallReader(source, grid, options, history, set(usage), known.objects)
        calls = call_reader.read(survey)
        sources = sources | _select_callers_sources(call_reader.sources, windows, latency_sources)
    at = to_datetime(grid.end)
    rows = [workload_row(workload, None, at, sources.get(name)) for name, workload in sorted(workloads.items())]
    return CollectedWindows(
        grid,
        windows,
        rows_to_table(WORKLOADS, rows),
        calls,
        sources,
        guessed,
        frozenset(reader.unmatched),
        frozenset(history.list_nodes() - measured),
        survey.notes.union(reader.notes, history.notes, history.targets.list_notes()),
    )


def _select_callers_sources(
    call_metrics: Mapping[str, str], windows: pa.Table, previous: Mapping[str, LatencySource]
) -> dict[str, LatencySource]:
    """Return the sources of the workloads that only their callers measure. A gap must not erase a bucket or mix."""
    present = set(windows["workload"].unique().to_pylist())
    serving = set(windows.filter(pc.field("requests") > 0)["workload"].unique().to_pylist())
    self_timed = {name for name, source in previous.items() if source.slow_bucket or source.request_mix}
    unmeasured = present - serving - self_timed
    return {name: LatencySource(metric) for name, metric in call_metrics.items() if name in unmeasured}


def identify_usage(labels: Labels, options: QueryOptions, history: PodHistory) -> tuple[PodName, str, str] | None:
    """Return the pod of a usage series, and the label and value that name its node. None if it is not genuine."""
    pod = (labels.get("namespace", ""), labels.get("pod", ""))
    label = next((label for label in options.node_labels if label in labels), "instance")
    host = labels.get(label, "")
    if kubeletstats.POD in labels:  # The other labels describe the collector.
        pod = (labels.get(kubeletstats.NAMESPACE, ""), labels[kubeletstats.POD])
        host = labels.get(kubeletstats.NODE, "")
        label = kubeletstats.NODE if host else "instance"
    is_valid = all(map(is_valid_name, pod)) and _HOST.fullmatch(host)
    return (pod, label, host) if history.targets.is_monitoring(labels, pod[0]) and is_valid else None


def _read_usage(
    reader: WindowReader, survey: Survey, options: QueryOptions, history: PodHistory
) -> tuple[dict[PodName, dict[str, Columns]], dict[str, str]]:
    """Read the usage of each pod on each node. A StatefulSet reuses a pod's name on another node.

    Returns:
        The usage, and the node for each node name and for each address of a single node.
    """

    def read_column(column: str) -> WindowValues:
        values = WindowValues()
        if column == "cpu_cores" or options.queries:
            values = _read_usage_column(reader, column, survey, options)
        else:
            with skip_if_refused(_USAGE_COLUMNS[column].metrics[0], history.notes):
                values = _read_usage_column(reader, column, survey, options)
        return values

    readings: list[tuple[str, PodName, str, str, str, Floats]] = []
    for column, found in zip(_USAGE_COLUMNS, read_concurrently(read_column, _USAGE_COLUMNS), strict=True):
        for key, values in found.items():
            if (subject := identify_usage(labels := dict(key), options, history)) and not (
                np.isnan(values).all()
                or (column == "network_bytes_per_s" and subject[0] in history.host_network)
                or (column == "cpu_pressure" and not np.nansum(values))  # the node's kernel does not measure it
            ):
                readings.append((column, *subject, labels.get("instance", ""), values))
    names = history.name_nodes(
        {
            (pod, host, _find_median_time(values, reader.grid))
            for _, pod, label, host, _, values in readings
            if label == "instance" and host
        },
        {pod: host for _, pod, label, host, *_ in readings if label != "instance"},
    )
    usage: dict[PodName, dict[str, Columns]] = {}
    hosts = defaultdict[str, set[str]](set)
    for column, pod, label, host, instance, values in sorted(readings, key=lambda reading: not reading[3]):
        node = host
        if label == "instance" and host:
            middle = _find_median_time(values, reader.grid)
            node = history.find_node_by_address(pod, host, to_datetime(middle)) or names[host]
        # A user's query may drop the node's label, which the other columns have.
        node = node or history.find_node(pod) or (next(iter(usage[pod])) if len(usage.get(pod, ())) == 1 else "")
        for name, present in ({node: np.ones(len(values), bool)} if node else history.read_moves(pod)).items():
            hosts[strip_port(instance)].add(name)
            hosts[name].add(name)
            columns = usage.setdefault(pod, {}).setdefault(name, {})
            here = values if node else np.where(present, values, np.nan)
            first = columns.get(column)
            columns[column] = here if first is None else np.where(np.isnan(first), here, first)
    return usage, {host: nodes.pop() for host, nodes in hosts.items() if len(nodes) == 1}


def _find_median_time(values: Floats, grid: Grid) -> float:
    """Return the median end of the windows that have a value, in Unix seconds."""
    window = float(np.median(np.flatnonzero(~np.isnan(values))))
    return grid.start + (window + 1) * grid.seconds


def _subtract_idle(idle: Mapping[str, Floats], iowait: Mapping[str, Floats]) -> dict[str, Floats]:
    return {node: np.maximum(1 - share - iowait.get(node, 0.0), 0.0) for node, share in idle.items()}


def _read_cpu_mode(
    reader: WindowReader, options: QueryOptions, history: PodHistory, hosts: Mapping[str, str], mode: str
) -> dict[str, Floats]:
    """Read the share of each node's CPU time in one of node-exporter's modes."""
    by = (*options.node_labels, *ORIGIN_LABELS)
    rates = WindowValues()
    selector = build_selector(metrics.NODE_CPU, options.match, f'mode="{mode}"')
    if reader.interval_s:
        with skip_if_refused(metrics.NODE_CPU, history.notes):
            rates = reader.read_rates([Counter(f"avg by ({join_labels(by)}) ({selector})")], [Aggregation("max", by)])
    return {
        history.name_node(dict(key), hosts): np.minimum(values, 1.0)
        for key, values in rates.items()
        if history.targets.is_monitoring(dict(key), "")
    }


def _read_usage_column(reader: WindowReader, column: str, survey: Survey, options: QueryOptions) -> WindowValues:
    """Read one column per pod and scrape target, from either the containers or the pod's own cgroup, never both."""
    definition = _USAGE_COLUMNS[column]
    custom = [find_custom_query(metric, options) for metric in definition.metrics]
    if None not in custom:
        return _add_queries(reader, filter(None, custom), options.match)
    if survey.cpu_metric != metrics.CPU:
        return kubeletstats.read_column(reader, column, survey.cpu_metric, options.match)
    if reader.grid.seconds >= MIN_SERVER_WINDOW_S:  # Only small histories have shorter windows.
        surveyed_metric = metrics.PRESSURE if column.endswith("_pressure") else definition.metrics[0]
        has_few_series = survey.series.get(surveyed_metric, 0) <= _FEW_SERIES_PER_POD * survey.peak_pods
        reader = replace(reader, aggregates_locally=has_few_series)
    if column in ("cpu_full_pressure", "io_pressure", "memory_pressure"):
        if not survey.has_pressure:
            return {}
        per_pod = metrics.PRESSURE in survey.per_pod
        return _read_level(reader, column, list(definition.metrics), options, per_pod=per_pod)
    names = [name for name in definition.metrics if name in survey.series]
    incomplete = definition.combine == "divide" and len(names) < 2
    if not names or incomplete or (column == "cpu_pressure" and not survey.has_pressure):
        return {}
    preferred, _ = metrics.order_cgroups(names[0], prefers_pod=False)
    per_pod = names[0] not in survey.per_container if preferred == metrics.CONTAINERS else names[0] in survey.per_pod
    values = _read_level(reader, column, names, options, per_pod=per_pod)
    if not per_pod and survey.has_bare_pods and names[0] in survey.per_pod:
        return _read_level(reader, column, names, options, per_pod=True) | values
    return values


def find_custom_query(metric: str, options: QueryOptions) -> str | None:
    """Return the user's replacement for a metric of cAdvisor, "" if it must not be read, or None to read it as usual.

    A query for a part of a column replaces the whole column. That for a ratio stands for its numerator.
    """
    for column in _USAGE_COLUMNS.values():
        if metric in column.metrics and options.queries.keys() & set(column.queries):
            names = dict(zip(column.metrics, column.queries, strict=False))
            return options.queries.get(names.get(metric, ""), "").strip()
    return None


def list_seen_metrics(survey: Survey, options: QueryOptions) -> SeenMetrics:
    """Return `Survey.seen`, in which a metric that the user has replaced or disabled does not count as missing."""
    seen = survey.seen
    if seen.checked is None:
        return seen
    replaced = {name: seen.checked for name in EXPORTERS if find_custom_query(name, options) is not None}
    has_pressure = seen.has_pressure or metrics.PRESSURE in replaced
    return msgspec.structs.replace(seen, metrics=seen.metrics | replaced, has_pressure=has_pressure)


def _add_queries(reader: WindowReader, queries: Iterable[str], match: str) -> WindowValues:
    """Add up the results of the user's queries for one column."""
    total: WindowValues = {}
    for promql in queries:
        for key, values in reader.read_expression(promql, match).items():
            total[key] = add_observed(total[key], values) if key in total else values
    return total


def _read_level(
    reader: WindowReader, column: str, names: list[str], options: QueryOptions, *, per_pod: bool
) -> WindowValues:
    """Read the metrics of one column from the series of containers, or from those of whole pods."""
    definition = _USAGE_COLUMNS[column]
    [pod_level] = set(metrics.order_cgroups(names[0], prefers_pod=False)) - {metrics.CONTAINERS}
    level = pod_level if per_pod else metrics.CONTAINERS
    matchers = (options.match, metrics.FROM_KUBELET, level, definition.matchers)
    selectors = [build_selector(name, *matchers) for name in names]
    pod = (*ORIGIN_LABELS, *options.node_labels, *(["cpu"] if column == "cpu_cores" else []))
    # The maximum counts a container once if it was restarted or is scraped twice, and ignores the idle sandbox.
    parts = ("interface", "device") if per_pod else ("container", "interface", "device")
    aggregations = [
        Aggregation("max", (*pod, *parts)),
        Aggregation("max" if column.endswith("_pressure") else "sum", pod),
    ]
    if column == "memory_bytes":
        return reader.read_peaks(selectors[0], aggregations)
    counters = [Counter(selector) for selector in selectors]
    is_ratio = column.endswith(("_ratio", "_pressure"))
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


def _build_table(
    grid: Grid,
    usage: Mapping[PodName, Mapping[str, Columns]],
    latency: Mapping[PodName, Columns],
    history: PodHistory,
    nodes: Mapping[str, NodeFacts],
    node_usage: Mapping[str, Mapping[str, Floats]],
) -> pa.Table:
    """Build one row for each pod and window in which its usage or latency was measured."""
    missing = np.full(len(grid), np.nan)
    subjects: list[tuple[str, ...]] = []
    positions = []
    blocks = []
    for pod, by_node in sorted(usage.items()):
        node_index = _assign_nodes(list(by_node.values()), len(grid))
        request, limit = history.find_cpu_settings(pod)
        for index, (node, columns) in enumerate(by_node.items()):
            measured = {**columns, **latency.get(pod, {})}
            facts = nodes.get(node, NodeFacts())
            rows = np.flatnonzero((node_index == index) & np.isfinite(list(measured.values())).any(axis=0))
            measured |= {"cpu_request_cores": request, "cpu_limit_cores": limit}
            measured["memory_request_bytes"], measured["memory_limit_bytes"] = history.find_memory_settings(pod)
            measured["node_cpu_cores"] = np.full(len(grid), facts.cpu_cores)
            measured |= {column: values.get(node, missing) for column, values in node_usage.items()}
            subjects.append((history.find_workload(pod), "/".join(pod), node, facts.node_type, facts.zone))
            positions.append(rows)
            blocks.append(np.stack([measured.get(column, missing)[rows] for column in WINDOW_MEASUREMENTS]))
    if not subjects:
        return WINDOWS.empty_table()
    position = np.concatenate(positions)
    values = np.concatenate(blocks, axis=1)
    subject = pa.array(np.repeat(np.arange(len(subjects)), [len(rows) for rows in positions]))
    arrays = {
        "time": pa.array((grid.start + position.astype(np.int64) * grid.seconds) * 1_000_000, TIME),
        "seconds": pa.array(np.full(len(position), grid.seconds)),
    }
    names = ("workload", "pod", "node", "node_type", "zone")
    for column, strings in zip(names, zip(*subjects, strict=True), strict=True):
        arrays[column] = pa.array(strings, pa.string()).take(subject)
    for column, numbers in zip(WINDOW_MEASUREMENTS, values, strict=True):
        arrays[column] = pa.array(numbers, mask=~np.isfinite(numbers))
    return pa.table(arrays).select(WINDOWS.names).cast(WINDOWS)


def _assign_nodes(by_node: list[Columns], windows: int) -> np.ndarray[tuple[int, ...], np.dtype[np.intp]]:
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
