"""Queries for the series of the kubelet, node-exporter and kube-state-metrics, without those that tenants forge."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Final

import numpy as np

from pipeline.collectors.node_usage import strip_port
from pipeline.collectors.windows.collector import PodLocation, locate_pods
from pipeline.collectors.windows.counters import Floats, Grid, interpolate_rates, to_datetime
from pipeline.collectors.windows.pod_history import KnownCluster, PodHistory, pod_from_labels
from pipeline.collectors.windows.provenance import ORIGIN_LABELS
from pipeline.collectors.windows.survey import IDENTITY_LABELS, QueryOptions, Survey, skip_if_refused
from pipeline.collectors.workloads import PodName
from pipeline.promql import build_selector, join_labels, match_any
from pipeline.records import Labels, Series
from pipeline.source_interfaces import MetricsSource

#: Samples that are further apart, in seconds, leave a gap. It allows for one failed scrape in 60 s.
MAX_GAP_S: Final = 150
_PODS_PER_QUERY: Final = 50
#: The labels that identify a container and the source of its series.
CONTAINER_LABELS: Final = join_labels((*IDENTITY_LABELS, *ORIGIN_LABELS, "container", "exported_container"))

#: A pod and the name of one of its containers.
ContainerName = tuple[PodName, str]


class ClusterSeries:
    """Sends the queries for one period. Every method raises `SourceError` if a query fails.

    In a query template, ``{0}`` stands for the selector and ``{by}`` for the labels that identify a node.

    Attributes:
        history: The workloads of the pods, and notes on the queries that the server rejected.
        locations: The pods that had any usage, by node.
    """

    def __init__(
        self, source: MetricsSource, grid: Grid, survey: Survey, options: QueryOptions, known: KnownCluster
    ) -> None:
        self.source = source
        self.grid = grid
        self.survey = survey
        self.options = options
        self.history = PodHistory(source, grid, survey, options, known)
        self.locations = defaultdict[str, list[PodLocation]](list)
        for location in locate_pods(source, grid, survey, options, self.history):
            if location.node and (location.node in options.nodes or not options.nodes):
                self.locations[location.node].append(location)
        self._by_node = join_labels(("exported_node", *options.node_labels, *ORIGIN_LABELS))
        self._hosts = self._map_hosts(known)

    def has(self, metric: str) -> bool:
        """Return whether the server may have a metric."""
        return self.survey.names is None or metric in self.survey.names

    def find_node(self, labels: Labels) -> str:
        """Return the node that a series describes, or "" if it is unknown."""
        return self.history.name_node(labels, self._hosts)

    def read_steps(self, template: str, metric: str, *matchers: str, grid: Grid) -> Iterator[tuple[Labels, Floats]]:
        """Evaluate a template at the end of each step, and yield arrays of shape (n_steps,)."""
        if not self.has(metric):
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
        """Evaluate a template once, with a range selector for the whole grid. ``{0}`` alone gives raw samples."""
        if not self.has(metric):
            return []
        span_s = grid.end - grid.start + MAX_GAP_S + grid.seconds
        promql = template.format(f"{self._select(metric, matchers)}[{span_s}s]")
        result = []
        with skip_if_refused(metric, self.history.notes, too_large=True):
            result = self.source.instant(promql, to_datetime(grid.end + grid.seconds))
        return [series for series in result if self._is_genuine(series.labels)]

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
                pod = pod_from_labels(series.labels)
                container = series.labels.get("exported_container") or series.labels.get("container", "")
                if pod and pod in wanted:
                    containers[pod, container].append(series)
        return dict(containers)

    def read_settings(
        self, metric: str, pods: Iterable[PodName], matcher: str, grid: Grid
    ) -> dict[ContainerName, float]:
        """Return a request or limit of each container that has one."""
        containers = self.read_containers("last_over_time({0})", metric, pods, matcher, grid=grid)
        values = {name: max(float(series.values[-1]) for series in found) for name, found in containers.items()}
        return {name: value for name, value in values.items() if 0 < value < math.inf}

    def read_memory_limits(self, pods: Iterable[PodName], grid: Grid) -> tuple[dict[ContainerName, float], float]:
        """Return the memory limits, and the value for other containers: infinity, or NaN if limits are unknown."""
        if {"kube_pod_container_resource_limits", "kube_pod_container_resource_requests"} & self.survey.series.keys():
            return self.read_settings("kube_pod_container_resource_limits", pods, 'resource="memory"', grid), math.inf
        metric = "container_spec_memory_limit_bytes"
        default = math.inf if metric in (self.survey.names or ()) else math.nan
        return self.read_settings(metric, pods, 'container!~"|POD"', grid), default

    def _select(self, metric: str, matchers: Sequence[str]) -> str:
        return build_selector(metric, self.options.match, self.survey.without_impostors, *matchers)

    def _is_genuine(self, labels: Labels) -> bool:
        namespace, _ = pod_from_labels(labels) or ("", "")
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


def place_samples(times: Floats, values: Floats, grid: Grid) -> Floats:
    """Return the largest valid sample in each step, or NaN."""
    steps = ((times - grid.start) // grid.seconds).astype(np.intp)
    is_valid = (steps >= 0) & (steps < len(grid)) & np.isfinite(values) & (values >= 0)
    placed = np.full(len(grid), np.nan)
    np.fmax.at(placed, steps[is_valid], values[is_valid])
    return placed


def resample_gauge(series: Series, grid: Grid) -> Floats:
    """Like `place_samples`, but a step between two samples that are close together repeats the first."""
    placed = place_samples(series.times, series.values, grid)
    empty = np.flatnonzero(np.isnan(placed))
    following = np.searchsorted(series.times, grid.start + empty * grid.seconds)
    gaps = np.concatenate([[np.inf], np.diff(series.times), [np.inf]])
    is_bridged = gaps[following] <= MAX_GAP_S
    placed[empty[is_bridged]] = series.values[following[is_bridged] - 1]
    return placed


def resample_counter(series: Series, grid: Grid, scraped_since: float) -> Floats:
    """Return a counter's rate in each step.

    Many counters are absent until their first event. One that appears well after `scraped_since`, the first sample of
    its exporter, is therefore counted from zero, unless its first value is too large to be that recent.
    """
    times = series.times
    values = series.values
    is_late = times[0] > scraped_since + MAX_GAP_S / 2
    next_increase = values[:4][-1] - values[0]
    is_short_lived = len(times) <= 3 and times[-1] < grid.end - MAX_GAP_S / 2
    if is_late and (is_short_lived or values[0] <= max(4 * next_increase, 5)):
        series = Series(series.labels, np.r_[times[0] - grid.seconds, times], np.r_[0.0, values])
    return interpolate_rates(series, grid, MAX_GAP_S)
