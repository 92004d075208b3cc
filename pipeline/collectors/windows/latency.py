"""Reads the latency of each pod, from one metric per workload."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from typing import Final

import numpy as np
import numpy.typing as npt

from pipeline.collectors.windows.counters import (
    Aggregation,
    Floats,
    Grid,
    LabelKey,
    WindowReader,
    add_observed,
    read_concurrently,
    to_datetime,
)
from pipeline.collectors.windows.operations import MixAdjuster, PodScrape, TimedWorkload
from pipeline.collectors.windows.pod_history import MARGIN_S, PROCESS_LABELS, PodHistory
from pipeline.collectors.windows.provenance import ORIGIN_LABELS
from pipeline.collectors.windows.survey import (
    IDENTITY_LABELS,
    MAX_LABEL_LENGTH,
    LatencySignal,
    QueryOptions,
    skip_if_refused,
)
from pipeline.collectors.workloads import PodName
from pipeline.monitoring.latency_families import (
    Tier,
    describe_unit_problem,
    find_rounding_loss,
    include_failures,
    times_own_requests,
)
from pipeline.monitoring.promql import Counter, build_selector, join_labels, join_matchers, match_any
from pipeline.records import Labels, LatencySource
from pipeline.source_interfaces import MetricsSource

#: Values of each window by column of `pipeline.schemas.WINDOWS`.
Columns = dict[str, Floats]

#: Labels that tell apart several scrapes of the same pod.
TARGET_LABELS: Final = ("job", "instance", "service", "container", "prometheus")

#: A workload's preferred metric is skipped if it counts less than this share of another one's requests.
_MIN_REQUEST_SHARE: Final = 0.2
#: In that comparison, the events of a doubtful metric get this weight, because one request can cause many.
_POSSIBLE_WEIGHT: Final = 0.1
#: Below this mean, whole milliseconds distort a slowdown, although the average loss from rounding is added.
_MIN_ROUNDED_LATENCY_S: Final = 0.002
#: A histogram must have counted this many requests before the threshold for slow ones is chosen.
_MIN_THRESHOLD_REQUESTS: Final = 100
#: Limits the length of a matcher that lists pods or namespaces.
_MAX_LISTED: Final = 50

_RELAYED_NOTE: Final = (
    "Some latency metrics were pushed or came through a collector, so it could not be verified which pod sent them."
)


@dataclass(slots=True)
class _Scrape:
    """One pod's requests according to one target. `keys` are the labels of the series that were added up."""

    pod: PodName
    signal: LatencySignal
    is_own: bool
    unit_s: float
    columns: Columns = field(default_factory=dict)
    keys: list[LabelKey] = field(default_factory=list)

    @property
    def total_s(self) -> float:
        return float(np.nansum(self.columns["latency_sum_s"]))

    def add(self, key: LabelKey, columns: Columns) -> None:
        self.keys.append(key)
        for column, values in columns.items():
            earlier = self.columns.get(column)
            self.columns[column] = values if earlier is None else add_observed(earlier, values)


class LatencyReader:
    """Reads the latency of one period. `running` holds the pods that have usage.

    Attributes:
        sources: The source of each workload for which `read` found one.
        unmatched: Metrics that have requests, none of which could be assigned to a pod on a node.
        notes: Limitations, in sentences.
    """

    def __init__(
        self,
        source: MetricsSource,
        grid: Grid,
        options: QueryOptions,
        history: PodHistory,
        running: Collection[PodName],
    ) -> None:
        self._source = source
        self._grid = grid
        self._options = options
        self._history = history
        self._running = set(running)
        self._namespaces = defaultdict[str, list[str]](list)
        for namespace, name in running:
            self._namespaces[name].append(namespace)
        self.sources: dict[str, LatencySource] = {}
        self.unmatched: set[str] = set()
        self.notes: set[str] = set()

    def read(
        self,
        signals: Sequence[LatencySignal],
        previous: Mapping[str, LatencySource],
        *,
        with_slow_requests: bool = True,
    ) -> dict[PodName, Columns]:
        """Return each pod's requests, latency sum, slow and failed requests. Raises `SourceError` if a query fails.

        Args:
            signals: The server's latency metrics, in order of preference.
            previous: The source that each workload had so far. It is kept while it has data, because a change of the
                metric or the bucket would look like a change in latency.
            with_slow_requests: Whether to read the buckets of histograms.
        """
        candidates = defaultdict[str, list[_Scrape]](list)
        for signal in signals:
            with skip_if_refused(signal.family, self.notes, too_large=len(self._grid) == 1):
                for match in self._split_matchers(signal):
                    for scrape in self._read_scrapes(signal, match):
                        candidates[self._history.find_workload(scrape.pod)].append(scrape)
        self.unmatched -= {scrape.signal.family.name for scrapes in candidates.values() for scrape in scrapes}
        chosen = {name: _choose_scrapes(scrapes, previous.get(name)) for name, scrapes in candidates.items()}
        for workload, scrapes in chosen.items():
            family = replace(scrapes[0].signal.family, unit_s=scrapes[0].unit_s)
            before = previous.get(workload)
            self.sources[workload] = before if before and before.metric == family.name else LatencySource(family.name)
            self.notes.update(
                filter(None, [describe_unit_problem(family), "" if scrapes[0].is_own else _RELAYED_NOTE])
            )
        for signal in signals:
            users = {name: [each for each in scrapes if each.signal is signal] for name, scrapes in chosen.items()}
            users = {name: scrapes for name, scrapes in users.items() if scrapes}
            with skip_if_refused(f"{signal.family.count_series} of failed requests", self.notes):
                self._add_failed_requests(signal, [scrape for scrapes in users.values() for scrape in scrapes])
            if signal.has_buckets and with_slow_requests:
                with skip_if_refused(f"{signal.family.metric}_bucket", self.notes):
                    self._add_slow_requests(signal, users)
        self._adjust_for_mix(chosen)

        latency: dict[PodName, Columns] = {}
        for scrapes in chosen.values():
            # A second scrape of the pod, or an inner handler, only fills the gaps of the most complete one.
            largest = defaultdict[PodName, float](float)
            for scrape in scrapes:
                largest[scrape.pod] = max(largest[scrape.pod], scrape.total_s)
            for scrape in sorted(scrapes, key=lambda scrape: scrape.total_s < 0.95 * largest[scrape.pod]):
                first = latency.setdefault(scrape.pod, scrape.columns)
                missing = np.isnan(first["requests"])
                for column in first.keys() & scrape.columns.keys():
                    first[column][missing] = scrape.columns[column][missing]
        return latency

    def list_labels(self, signal: LatencySignal) -> dict[PodName, list[Labels]]:
        """Return the labels that identify each pod's series of a metric. Raises `SourceError` if the query fails."""
        count, _ = signal.family.build_counters(self._options.match)
        by_pod = defaultdict[PodName, list[Labels]](list)
        if signal.family.metric:
            by = join_labels(self._list_group_labels(signal))
            promql = f"count by ({by}) (count_over_time({count.promql}[{self._grid.end - self._grid.start}s]))"
            with skip_if_refused(signal.family, self.notes, too_large=True):
                for series in self._source.instant(promql, to_datetime(self._grid.end)):
                    labels = {label.replace(".", "_"): value for label, value in series.labels.items()}
                    for pod in self._find_pods(signal, labels):
                        by_pod[pod].append(series.labels)
        return by_pod

    def _adjust_for_mix(self, chosen: Mapping[str, Sequence[_Scrape]]) -> None:
        workloads = {}
        for name, scrapes in chosen.items():
            signal = scrapes[0].signal
            targets = [PodScrape(each.keys, each.columns, each.unit_s) for each in scrapes if each.signal is signal]
            stored_mix = self.sources[name].request_mix
            workloads[name] = TimedWorkload(signal, self._list_group_labels(signal), targets, stored_mix)
        adjuster = MixAdjuster(self._source, self._grid, self._options.match, len(self._running), self.notes)
        for name, mix in adjuster.adjust(workloads, learns=not self._options.nodes).items():
            self.sources[name] = self.sources[name]._replace(request_mix=mix)

    def _list_target_labels(self, signal: LatencySignal) -> tuple[str, ...]:
        return (*TARGET_LABELS, *self._options.replica_labels, *filter(None, [signal.family.stage_label]))

    def _list_group_labels(self, signal: LatencySignal) -> tuple[str, ...]:
        labels = (*IDENTITY_LABELS, *signal.pod_labels, *PROCESS_LABELS, *ORIGIN_LABELS)
        return tuple(dict.fromkeys((*labels, *self._list_target_labels(signal))))

    def _read_totals(self, signal: LatencySignal, counter: Counter) -> dict[LabelKey, Floats]:
        reader = WindowReader(self._source, self._grid, signal.interval_s)
        rates = reader.read_rates([counter], [Aggregation("sum", self._list_group_labels(signal))])
        return {key: values * self._grid.seconds for key, values in rates.items()}

    def _find_milliseconds(self, signal: LatencySignal, match: str) -> set[LabelKey]:
        """Return the series of a histogram without a unit whose boundaries reach 1,000, with none below 0.1."""
        metric = f"{signal.family.metric}_bucket"
        grid = self._grid
        if signal.has_buckets and signal.family.lacks_unit:
            by = join_labels(self._list_group_labels(signal))
            span_s = grid.end - grid.start + 2 * MARGIN_S
            match = join_matchers(match, signal.family.matchers)
            promql = " unless ".join(
                f"count by ({by}) (last_over_time({build_selector(metric, match, le)}[{span_s}s]))"
                for le in ('le=~"[0-9]{4}.*"', 'le=~"0[.]0+[1-9].*"')
            )
            with skip_if_refused(metric, self.notes):
                result = self._source.instant(promql, to_datetime(grid.end + MARGIN_S))
                return {tuple(sorted(series.labels.items())) for series in result}
        return set()

    def _split_matchers(self, signal: LatencySignal) -> list[str]:
        """Return the matchers of each query. If only a few nodes are read, they list the pods of those."""
        match = self._options.match
        pods = sorted(self._namespaces)
        size = 2 * _MAX_LISTED
        if not (self._options.nodes and signal.names_pod_directly and len(pods) <= 10 * size):
            return [match]
        return [join_matchers(match, match_any("pod", pods[at : at + size])) for at in range(0, len(pods), size)]

    def _read_scrapes(self, signal: LatencySignal, match: str) -> Iterator[_Scrape]:
        family = signal.family
        counts, totals = read_concurrently(partial(self._read_totals, signal), family.build_counters(match))
        scrapes: dict[tuple[PodName, tuple[str, ...]], _Scrape] = {}
        in_milliseconds = self._find_milliseconds(signal, match)
        for key in sorted(counts.keys() & totals.keys()):
            unit_s = 1e-3 if key in in_milliseconds else family.unit_s
            requests = counts[key]
            latency = totals[key] * unit_s
            missing = ~(np.isfinite(requests) & np.isfinite(latency))
            latency[requests == 0] = 0.0
            requests[missing] = latency[missing] = np.nan
            latency += requests * find_rounding_loss(family.metric)
            if missing.all():
                continue
            labels = {label.replace(".", "_"): value for label, value in key}
            pods = self._find_pods(signal, labels)
            should_name_pod = family.tier < Tier.POSSIBLE and not family.is_from_spans
            if not pods and np.nansum(requests) > 0 and should_name_pod and not self._options.nodes:
                self.unmatched.add(family.name)
            for pod, windows in pods.items():
                trust = self._history.targets.judge(labels, pod)
                is_elsewhere = self._options.nodes and pod not in self._running
                if trust == "forged" or is_elsewhere or not times_own_requests(family, pod[1], labels):
                    continue
                is_own = trust == "own" or (windows is not None and self._history.targets.is_scraped(labels))
                columns = {"requests": requests, "latency_sum_s": latency}
                if windows is not None:
                    if missing[windows].all():
                        continue
                    columns = {column: np.where(windows, values, np.nan) for column, values in columns.items()}
                target = tuple(labels.get(name, "") for name in self._list_target_labels(signal))
                scrapes.setdefault((pod, target), _Scrape(pod, signal, is_own, unit_s)).add(key, columns)
        yield from scrapes.values()

    def _find_pods(self, signal: LatencySignal, labels: Labels) -> Mapping[PodName, npt.NDArray[np.bool_] | None]:
        """Return the pod that a series names or, each with its windows, the pods that had the series' address."""
        pod = self._find_named_pod(signal, labels)
        if pod is None and signal.family.is_from_spans:  # The address is the collector's.
            return {}
        if pod is None:
            return self._history.find_pods_by_address(labels, self._running, self._grid)
        return {pod: None} if pod in self._running or self._history.find_node(pod) else {}

    def _find_named_pod(self, signal: LatencySignal, labels: Labels) -> PodName | None:
        if signal.family.pod_labels:
            namespace, name = (labels.get(label, "") for label in signal.family.pod_labels)
            return namespace, name
        if signal.family.is_from_spans:
            pod = self._history.find_reporting_pod(labels, self._namespaces, relayed=True)
            scraped = {labels.get("pod"), labels.get("kubernetes_pod_name")} - {labels.get("k8s_pod_name")}
            return None if pod is None or pod[1] in scraped else pod
        # The known metrics have no label ``job`` of their own, so a collector or gateway must have added it.
        relayed = "exported_job" in labels and (signal.family.tier is Tier.KNOWN or "exported_instance" in labels)
        return self._history.find_reporting_pod(labels, self._namespaces, relayed=relayed)

    def _add_failed_requests(self, signal: LatencySignal, scrapes: Sequence[_Scrape]) -> None:
        """Count all requests and subtract the successful ones, because no single selector matches every failure."""
        family = include_failures(signal.family)
        if not scrapes or family == signal.family:
            return
        count, _ = family.build_counters(join_matchers(self._options.match, _narrow(scrapes)))
        answered = self._read_totals(signal, count)
        for scrape in scrapes:
            if all(key in answered for key in scrape.keys):
                failed = reduce(add_observed, (answered[key] for key in scrape.keys)) - scrape.columns["requests"]
                scrape.columns["failed_requests"] = failed.clip(min=0).round(3)

    def _add_slow_requests(self, signal: LatencySignal, users: Mapping[str, Sequence[_Scrape]]) -> None:
        """Read one bucket for each of the workloads that use a histogram."""

        def select(scrapes: Sequence[_Scrape], *matchers: str) -> str:
            family = signal.family
            return build_selector(
                f"{family.metric}_bucket", self._options.match, family.matchers, _narrow(scrapes), *matchers
            )

        if new := {name: scrapes for name, scrapes in users.items() if self.sources[name].slow_bucket is None}:
            selector = select(unread := [scrape for scrapes in new.values() for scrape in scrapes])
            # The series may have ended before the period does.
            last = max(int(np.flatnonzero(np.isfinite(scrape.columns["requests"]))[-1]) for scrape in unread)
            at = to_datetime(self._grid.start + (last + 1) * self._grid.seconds)
            promql = f"sum by ({join_labels((*self._list_group_labels(signal), 'le'))}) ({selector})"
            histograms = defaultdict[LabelKey, dict[str, float]](dict)
            for series in self._source.instant(promql, at):
                key = tuple(sorted(label for label in series.labels.items() if label[0] != "le"))
                histograms[key][series.labels.get("le", "").replace("+inf", "+Inf")] = float(series.values[-1])
            for name, scrapes in new.items():
                of_pods = (histograms[key] for scrape in scrapes for key in scrape.keys)
                busiest = max(of_pods, key=lambda buckets: buckets.get("+Inf", 0.0))
                self.sources[name] = self.sources[name]._replace(slow_bucket=choose_slow_bucket(busiest))
        by_bucket = defaultdict[str, list[_Scrape]](list)
        for name, scrapes in users.items():
            if bucket := self.sources[name].slow_bucket:
                by_bucket[bucket] += scrapes
        for bucket, scrapes in sorted(by_bucket.items()):
            # Prometheus 3 stores the boundary 1 as 1.0.
            fast = self._read_totals(signal, Counter(select(scrapes, match_any("le", (bucket, f"{bucket}.0")))))
            for scrape in scrapes:
                if all(key in fast for key in scrape.keys):
                    slow = scrape.columns["requests"] - reduce(add_observed, (fast[key] for key in scrape.keys))
                    scrape.columns["slow_requests"] = slow.clip(min=0).round(3)


def choose_slow_bucket(buckets: Mapping[str, float]) -> str | None:
    """Return the lowest boundary nearest to the 95th to 99th percentile, given cumulative counts by ``le``."""
    total = buckets.get("+Inf", 0.0)
    distances = []
    if not _MIN_THRESHOLD_REQUESTS <= total < math.inf:
        return None
    for boundary, count in buckets.items():
        try:
            limit = float(boundary)
        except ValueError:
            continue
        if math.isfinite(limit) and len(boundary) <= MAX_LABEL_LENGTH and 0 < count <= total:
            distances.append((max(0.0, 0.95 - count / total, count / total - 0.99), limit, boundary))
    return min(distances)[2].removesuffix(".0") if distances else None


def _narrow(scrapes: Sequence[_Scrape]) -> str:
    """Return a short matcher that selects these scrapes and few others, or an empty string."""
    series = [dict(key) for scrape in scrapes for key in scrape.keys]
    for label in (*IDENTITY_LABELS, "job"):
        values = {labels.get(label, "") for labels in series}
        if len(values) <= _MAX_LISTED and all(0 < len(value) <= MAX_LABEL_LENGTH for value in values):
            return match_any(label, values)
    return ""


def _choose_scrapes(scrapes: Sequence[_Scrape], previous: LatencySource | None) -> list[_Scrape]:
    """Keep the scrapes of one metric for all pods of a workload. `scrapes` is in order of preference."""
    if custom := [scrape for scrape in scrapes if scrape.signal.family.tier is Tier.CUSTOM]:
        scrapes = [scrape for scrape in custom if scrape.signal.family.name == custom[0].signal.family.name]
    # Any tenant can send series to a collector, so what a workload exposes itself takes precedence.
    if any(
        scrape.is_own and scrape.signal.family.tier < Tier.POSSIBLE and np.nansum(scrape.columns["requests"])
        for scrape in scrapes
    ):
        scrapes = [scrape for scrape in scrapes if scrape.is_own]
    by_pod = defaultdict[str, dict[PodName, float]](dict)
    for scrape in scrapes:
        family = scrape.signal.family
        count = np.nansum(scrape.columns["requests"]) * (_POSSIBLE_WEIGHT if family.tier is Tier.POSSIBLE else 1.0)
        by_pod[family.name][scrape.pod] = max(count, by_pod[family.name].get(scrape.pod, 0.0))
    requests = {name: sum(pods.values()) for name, pods in by_pod.items()}
    enough = [name for name, count in requests.items() if count >= _MIN_REQUEST_SHARE * max(requests.values())]
    by_metric = {name: [scrape for scrape in scrapes if scrape.signal.family.name == name] for name in enough}
    if previous and previous.metric in by_metric:
        return by_metric[previous.metric]
    preferred, *others = by_metric.values()
    if _is_too_coarse(preferred):
        precise = (each for each in others if each[0].signal.family.tier < Tier.POSSIBLE and not _is_too_coarse(each))
        return next(precise, preferred)
    return preferred


def _is_too_coarse(scrapes: Sequence[_Scrape]) -> bool:
    """Return whether the scrapes of one metric count whole milliseconds of requests that take about one."""
    if not find_rounding_loss(scrapes[0].signal.family.metric):
        return False
    requests = sum(float(np.nansum(scrape.columns["requests"])) for scrape in scrapes)
    return sum(scrape.total_s for scrape in scrapes) < _MIN_ROUNDED_LATENCY_S * requests
