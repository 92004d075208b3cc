"""Queries for the series of the kubelet, node-exporter and kube-state-metrics, without those that tenants forge."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Final

import numpy as np

from pipeline.collectors.node_usage import strip_port
from pipeline.collectors.windows import kubeletstats
from pipeline.collectors.windows.collector import PodLocation, locate_pods
from pipeline.collectors.windows.counters import Floats, Grid, LabelKey, find_max_gap, read_in_parts, to_datetime
from pipeline.collectors.windows.pod_history import (
    LIMITS,
    MARGIN_S,
    REQUESTS,
    ContainerSettings,
    KnownCluster,
    PodHistory,
    container_from_labels,
    pod_from_cluster_labels,
    pod_from_labels,
)
from pipeline.collectors.windows.provenance import ORIGIN_LABELS
from pipeline.collectors.windows.survey import CONTAINERS, MEMORY_LIMIT, QueryOptions, Survey, skip_if_refused
from pipeline.collectors.workloads import PodName
from pipeline.monitoring.promql import build_selector, join_labels, match_any
from pipeline.records import Labels, Series
from pipeline.source_interfaces import MetricsSource

#: How far a query looks back for the previous sample, in seconds. It allows for one failed scrape in 60 s.
LOOKBACK_S: Final = 150
_PODS_PER_QUERY: Final = 50

#: A pod and the name of one of its containers.
ContainerName = tuple[PodName, str]


class ClusterSeries:
    """Sends the queries for one period. Every method raises `SourceError` if a query fails.

    In a query template, ``{0}`` stands for the selector and ``{by}`` for the labels that identify a node.

    Attributes:
        history: The workloads of the pods, and notes on the queries that the server rejected.
        locations: The pods that had any usage, by node.
        api_nodes: What the Kubernetes API said about each node.
    """

    def __init__(
        self, source: MetricsSource, grid: Grid, survey: Survey, options: QueryOptions, known: KnownCluster
    ) -> None:
        self.source = source
        self.grid = grid
        self.survey = survey
        self.options = options
        self.api_nodes = known.nodes
        self.history = PodHistory(source, grid, survey, options, known)
        self.locations = defaultdict[str, list[PodLocation]](list)
        for location in locate_pods(source, grid, survey, options, self.history):
            if location.node:
                self.locations[location.node].append(location)
        self._by_node = join_labels(("exported_node", *options.node_labels, *ORIGIN_LABELS))
        self._hosts = self._map_hosts(known)

    def _may_have(self, metric: str) -> bool:
        """Return whether a query can have results. A name proves no more, because any tenant can add one."""
        return self.survey.names is None or metric in self.survey.names

    def has_usage(self, node: str, at: float) -> bool:
        """Return whether any pod of a node has samples near a time."""
        return any(np.abs(location.times - at).min() <= MARGIN_S for location in self.locations.get(node, ()))

    def find_node(self, labels: Labels) -> str:
        """Return the node that a series describes, or "" if it is unknown."""
        return self.history.name_node(labels, self._hosts)

    def read_steps(self, template: str, metric: str, *matchers: str, grid: Grid) -> Iterator[tuple[Labels, Floats]]:
        """Evaluate a template at the end of each step, and yield arrays of shape (n_steps,)."""
        if not self._may_have(metric):
            return
        promql = template.format(self._select(metric, matchers), by=self._by_node)
        first = grid.start + grid.seconds
        result = []
        with skip_if_refused(metric, self.history.notes, too_large=True):
            result = self.source(promql, to_datetime(first), to_datetime(grid.end), timedelta(seconds=grid.seconds))
        for series in result:
            if self.history.targets.is_monitoring(series.labels, ""):
                yield series.labels, place_samples(series.times - grid.seconds / 2, series.values, grid)

    def read_period(self, template: str, metric: str, *matchers: str, grid: Grid) -> list[Series]:
        """Evaluate a template with a range selector for the whole grid. ``{0}`` alone gives raw samples.

        If the grid is too large for the server, a series has the results of all its parts.
        """
        if not self._may_have(metric):
            return []

        def read(part: Grid) -> list[Series]:
            span_s = part.end - part.start + LOOKBACK_S + part.seconds
            promql = template.format(f"{self._select(metric, matchers)}[{span_s}s]")
            return self.source.instant(promql, to_datetime(part.end + part.seconds))

        result = []
        with skip_if_refused(metric, self.history.notes, too_large=True):
            result = _join_parts(read_in_parts([grid], read))
        return [series for series in result if self._is_genuine(metric, series.labels)]

    def read_containers(
        self, template: str, metric: str, pods: Iterable[PodName], matcher: str = "", *, grid: Grid
    ) -> dict[ContainerName, list[Series]]:
        """Apply `read_period` to the series of some pods."""
        wanted = set(pods)
        names = sorted({name for _, name in wanted})
        label = self.history.pod_label if metric.startswith("kube_") else "pod"
        containers = defaultdict[ContainerName, list[Series]](list)
        for first in range(0, len(names), _PODS_PER_QUERY):
            of_pods = match_any(label, names[first : first + _PODS_PER_QUERY])
            for series in self.read_period(template, metric, of_pods, matcher, grid=grid):
                pod = pod_from_cluster_labels(series.labels)
                container = container_from_labels(series.labels)
                if pod and pod in wanted:
                    containers[pod, container].append(series)
        return dict(containers)

    def read_memory_limits(self) -> tuple[ContainerSettings, float]:
        """Return the memory limits, and the value for other containers: infinity, or NaN if limits are unknown."""
        if {LIMITS, REQUESTS} & self.survey.series.keys():
            return self.history.read_settings(LIMITS, 'resource="memory"'), math.inf
        default = math.inf if MEMORY_LIMIT in self.survey.series else math.nan
        return self.history.read_settings(MEMORY_LIMIT, CONTAINERS), default

    def _select(self, metric: str, matchers: Sequence[str]) -> str:
        return build_selector(metric, self.options.match, self.survey.without_impostors, *matchers)

    def _is_genuine(self, metric: str, labels: Labels) -> bool:
        find_pod = pod_from_labels if metric.startswith(kubeletstats.PREFIX) else pod_from_cluster_labels
        namespace, _ = find_pod(labels) or ("", "")
        return self.history.targets.is_monitoring(labels, namespace)

    def _map_hosts(self, known: KnownCluster) -> dict[str, str]:
        """Return the node of each name, and of each address that belonged to a single node."""
        nodes = defaultdict[str, set[str]](set)
        for node, locations in self.locations.items():
            for location in locations:
                nodes[strip_port(location.instance)].add(node)
        for address, holders in known.node_addresses.items():
            nodes[address].update(holder.node for holder in holders if holder.node in self.locations)
        for metric, label, name in (
            ("kube_node_info", "internal_ip", "node"),
            ("node_uname_info", "instance", "nodename"),
        ):
            for series in self.read_period("last_over_time({0})", metric, grid=self.grid):
                node = series.labels.get("exported_node") or series.labels.get(name, "")
                if node in self.locations:
                    nodes[strip_port(series.labels.get(label, ""))].add(node)
        hosts = {address: names.pop() for address, names in nodes.items() if len(names) == 1}
        return hosts | {node: node for node in self.locations}


def _join_parts(parts: Iterable[list[Series]]) -> list[Series]:
    """Join the series of consecutive periods, which may overlap."""
    joined: dict[LabelKey, Series] = {}
    for part in parts:
        for series in part:
            key = tuple(sorted(series.labels.items()))
            earlier = joined.setdefault(key, series)
            if earlier is not series:
                is_new = series.times > earlier.times[-1]
                times = np.r_[earlier.times, series.times[is_new]]
                joined[key] = Series(series.labels, times, np.r_[earlier.values, series.values[is_new]])
    return list(joined.values())


def place_samples(times: Floats, values: Floats, grid: Grid) -> Floats:
    """Return the largest valid sample in each step, or NaN."""
    steps = ((times - grid.start) // grid.seconds).astype(np.intp)
    is_valid = (steps >= 0) & (steps < len(grid)) & np.isfinite(values) & (values >= 0)
    placed = np.full(len(grid), np.nan)
    np.fmax.at(placed, steps[is_valid], values[is_valid])
    return placed


def resample_gauge(series: Series, grid: Grid, interval_s: int) -> Floats:
    """Like `place_samples`, but a step between two samples that are close together repeats the first."""
    placed = place_samples(series.times, series.values, grid)
    empty = np.flatnonzero(np.isnan(placed))
    following = np.searchsorted(series.times, grid.start + empty * grid.seconds)
    gaps = np.concatenate([[np.inf], np.diff(series.times), [np.inf]])
    is_bridged = gaps[following] <= find_max_gap(interval_s)
    placed[empty[is_bridged]] = series.values[following[is_bridged] - 1]
    return placed
