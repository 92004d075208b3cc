"""Reads the requests of single operations, and adjusts the latency of pods to their workload's usual mix.

Series for every pod and operation would multiply the size of a scan. They are therefore read only for workloads
whose latency was unusual, the most unusual first, and within a budget. `request_mix` has the calculation.
"""

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final, NamedTuple

import msgspec
import numpy as np

from pipeline.collectors.windows import request_mix
from pipeline.collectors.windows.counters import (
    Aggregation,
    Floats,
    Grid,
    LabelKey,
    WindowReader,
    WindowValues,
    read_concurrently,
    to_datetime,
)
from pipeline.collectors.windows.request_mix import OTHERS, Operation, RequestMix, Requests, add_requests
from pipeline.collectors.windows.survey import IDENTITY_LABELS, MAX_LABEL_LENGTH, LatencySignal, skip_if_refused
from pipeline.monitoring.latency_families import MAX_OPERATIONS
from pipeline.monitoring.promql import join_labels, join_matchers, match_any, quote_label
from pipeline.source_interfaces import MetricsSource

#: The labels whose values together name an operation.
_LABELS: Final = (
    *("handler", "path", "route", "endpoint", "exported_endpoint", "uri", "url", "view", "controller", "action"),
    *("path_template", "url_rule", "http_route", "http_target", "url_path", "servlet", "span_name"),
    *("method", "verb", "http_method", "http_request_method", "grpc_service", "grpc_method"),
    *("rpc_service", "rpc_method", "cmd", "command", "operation", "op"),
)
#: A workload with many pods gets fewer than `MAX_OPERATIONS`, down to this number.
_MIN_OPERATIONS: Final = 4
_SERIES_PER_WORKLOAD: Final = 800
#: The budget of one period: series for each running pod, but at least a fixed number, and workloads.
_SERIES_PER_POD: Final = 3
_MIN_SERIES: Final = 3000
_MAX_WORKLOADS: Final = 50
#: A shorter period is extended by this much earlier time to measure the usual mix.
_REFERENCE_S: Final = 3600
_MAX_MATCHER_LENGTH: Final = 4000

_BUDGET_NOTE: Final = (
    "Many workloads had an unusual latency. For the least unusual, a changed mix of requests may look slower."
)


class PodScrape(NamedTuple):
    """One scrape of a pod: the labels of its summed series, its columns of windows, and the metric's unit."""

    keys: Sequence[LabelKey]
    columns: dict[str, Floats]
    unit_s: float

    @property
    def requests(self) -> Requests:
        """The requests of all operations."""
        return Requests(np.nan_to_num(self.columns["requests"]), np.nan_to_num(self.columns["latency_sum_s"]))


@dataclass(frozen=True)
class TimedWorkload:
    """A workload's latency metric and scrapes.

    Attributes:
        signal: The metric.
        group_labels: The labels of `PodScrape.keys`.
        targets: The scrapes.
        stored_mix: The `RequestMix` as JSON, or None if the workload is new.
    """

    signal: LatencySignal
    group_labels: tuple[str, ...]
    targets: Sequence[PodScrape]
    stored_mix: str | None

    @property
    def requests(self) -> Requests:
        """The requests of all its pods."""
        return add_requests(target.requests for target in self.targets)

    @property
    def operation_labels(self) -> tuple[str, ...]:
        """The labels that can name an operation, as the metric spells them."""
        dotted = ("http.route", "http.request.method", "rpc.service", "rpc.method")
        has_dots = any(quote_label(label) in self.signal.family.matchers for label in dotted)
        return (*_LABELS, *dotted) if has_dots else _LABELS

    def select_pods(self) -> str:
        """Return matchers for its series. Those of a large workload can also match others."""
        series = [dict(key) for target in self.targets for key in target.keys]
        matchers = []
        for label in (*self.signal.pod_labels, *IDENTITY_LABELS, "exported_instance", "instance", "job"):
            values = {labels.get(label, "") for labels in series}
            if any(values) and len("|".join(values)) <= _MAX_MATCHER_LENGTH:
                matchers.append(match_any(label, values))
        return join_matchers(*matchers)


class MixAdjuster:
    """Adjusts the latency of one period.

    Args:
        source: The Prometheus server.
        grid: The windows.
        match: The matchers that select the cluster.
        n_pods: The number of running pods, which sets the budget.
        notes: Receives sentences on limitations.
    """

    def __init__(self, source: MetricsSource, grid: Grid, match: str, n_pods: int, notes: set[str]) -> None:
        self._source = source
        self._grid = grid
        self._match = match
        self._notes = notes
        self._series_left = max(_MIN_SERIES, _SERIES_PER_POD * n_pods)

    def adjust(self, workloads: Mapping[str, TimedWorkload], *, learns: bool = True) -> dict[str, str]:
        """Change the columns of the targets, and return the mix of each workload that has one, as JSON.

        Args:
            workloads: The workloads by name.
            learns: Whether the period may change the usual mix. That needs the pods of all nodes.

        Raises:
            SourceError: If a query fails.
        """
        mixes = self._load_mixes(workloads, learns=learns)
        urgency = {}
        for name, mix in mixes.items():
            deviation = request_mix.measure_deviation(mix, workloads[name].requests, self._grid.seconds)
            if mix.omits_polls or (deviation and (learns or mix.operations)):
                urgency[name] = math.inf if mix.omits_polls else deviation
        for position, name in enumerate(sorted(urgency, key=lambda name: (-urgency[name], name))):
            if position >= _MAX_WORKLOADS or self._series_left <= 0:
                self._notes.add(_BUDGET_NOTE)
                break
            workload = workloads[name]
            with skip_if_refused(f"{workload.signal.family.name} by operation", self._notes, too_large=True):
                mixes[name] = self._adjust_workload(workload, mixes[name], learns=learns)
        return {name: msgspec.json.encode(mix).decode() for name, mix in mixes.items()}

    def _load_mixes(self, workloads: Mapping[str, TimedWorkload], *, learns: bool) -> dict[str, RequestMix]:
        """Decode the stored mixes, and start one for each new workload whose metric names operations."""
        has_operations: dict[int, bool] = {}
        mixes = {}
        for name, workload in workloads.items():
            if workload.stored_mix:
                mixes[name] = msgspec.json.decode(workload.stored_mix, type=RequestMix)
            elif learns and (mix := request_mix.start_mix(workload.requests, self._grid.seconds)):
                if id(workload.signal) not in has_operations:
                    has_operations[id(workload.signal)] = self._names_operations(workload)
                if has_operations[id(workload.signal)]:
                    mixes[name] = mix
        return mixes

    def _names_operations(self, workload: TimedWorkload) -> bool:
        """Return whether any pod has several operations in the workload's metric."""
        family = workload.signal.family
        if family.metric and not family.stage_label:
            count, _ = family.build_counters(self._match)
            pod = join_labels(workload.group_labels)
            operation = join_labels((*workload.group_labels, *workload.operation_labels))
            promql = f"max(count by ({pod}) (count by ({operation}) ({count.promql}))) > 1"
            grid = self._grid
            step = timedelta(seconds=math.ceil(len(grid) / 4) * grid.seconds)
            with skip_if_refused(f"{family.name} by operation", self._notes, too_large=True):
                return bool(self._source(promql, to_datetime(grid.start), to_datetime(grid.end), step))
        return False

    def _adjust_workload(self, workload: TimedWorkload, mix: RequestMix, *, learns: bool) -> RequestMix:
        fitted = [name for name in mix.operations if name != OTHERS]
        names = self._choose_operations(workload, mix) if learns else fitted
        if len(names) < 2:
            return mix
        by_target = self._read_operations(workload, dict.fromkeys([*fitted, *names]))
        if not set(names) <= set(fitted):
            mix = self._fit(workload, mix, [_keep(each, names) for each in by_target])
        if not mix.operations:
            return mix
        by_target = [_keep(each, mix.operations) for each in by_target]
        if learns:
            mix = request_mix.flag_long_polls(mix, _pool(by_target), self._grid.seconds)
        if not workload.stored_mix and any(each.is_long_poll for each in mix.operations.values()):
            mix = msgspec.structs.replace(mix, omits_polls=True)
        for target, operations in zip(workload.targets, by_target, strict=True):
            _replace_latency(target.columns, request_mix.adjust_latency(mix, operations))
        return mix

    def _choose_operations(self, workload: TimedWorkload, mix: RequestMix) -> list[str]:
        """Return the long polls, the operations that took the most time in the period, and then the known ones."""
        limit = int(np.clip(_SERIES_PER_WORKLOAD / 2 / len(workload.targets), _MIN_OPERATIONS, MAX_OPERATIONS))
        _, total = workload.signal.family.build_counters(join_matchers(self._match, workload.select_pods()))
        span_s = self._grid.end - self._grid.start + 2 * workload.signal.interval_s
        time_s = f"{total.function}(increase({total.promql}[{span_s}s]))"
        promql = f"topk({limit}, sum by ({join_labels(workload.operation_labels)}) ({time_s}) > 0)"
        result = self._source.instant(promql, to_datetime(self._grid.end))
        self._series_left -= len(result)
        result = [each for each in result if max(map(len, each.labels.values()), default=0) <= MAX_LABEL_LENGTH]
        busiest = [_name_operation(each.labels.items()) for each in sorted(result, key=lambda each: -each.values[-1])]
        polls = [name for name, usual in mix.operations.items() if usual.is_long_poll]
        names = [name for name in dict.fromkeys([*polls, *busiest, *mix.operations]) if name != OTHERS]
        return names[:limit]

    def _fit(
        self, workload: TimedWorkload, mix: RequestMix, by_target: Sequence[Mapping[str, Requests]]
    ) -> RequestMix:
        """Measure the usual mix in the period or, if that is too short or unusual, with the time before it."""
        grid = self._grid
        operations = _pool(by_target)
        if grid.end - grid.start < _REFERENCE_S or not request_mix.fit_operations(mix, operations, grid.seconds):
            earlier = replace(grid, start=grid.start - _REFERENCE_S // grid.seconds * grid.seconds, end=grid.start)
            before = self._read_earlier(workload, earlier, [name for name in operations if name != OTHERS])
            operations = {
                name: Requests(np.r_[before[name].number, each.number], np.r_[before[name].total_s, each.total_s])
                for name, each in operations.items()
            }
        if fitted := request_mix.fit_operations(mix, operations, grid.seconds):
            return fitted
        if mix.operations:
            return mix
        # Nothing has been adjusted yet, and what seemed usual has not lasted, as after a pod's warm-up.
        restarted = request_mix.start_mix(add_requests(operations.values()), grid.seconds) or mix
        return request_mix.fit_operations(restarted, operations, grid.seconds) or restarted

    def _read_earlier(self, workload: TimedWorkload, grid: Grid, names: Sequence[str]) -> dict[str, Requests]:
        """Read the requests of the same scrapes in another period."""
        counts, totals = self._read_totals(workload, grid, (), "")
        targets = []
        for target in workload.targets:
            requests = _sum_series(counts, totals, target.keys, target.unit_s, len(grid))
            targets.append(target._replace(columns={"requests": requests.number, "latency_sum_s": requests.total_s}))
        return _pool(self._read_operations(replace(workload, targets=targets), names, grid))

    def _read_operations(
        self, workload: TimedWorkload, names: Iterable[str], grid: Grid | None = None
    ) -> list[dict[str, Requests]]:
        """Return each target's requests for the named operations, and the rest as `OTHERS`."""
        grid = grid or self._grid
        labels = {name: dict[str, str](json.loads(name)) for name in names}
        used = sorted({label for each in labels.values() for label in each})
        matchers = (match_any(label, {each.get(label, "") for each in labels.values()}) for label in used)
        counts, totals = self._read_totals(workload, grid, workload.operation_labels, join_matchers(*matchers))
        by_target = []
        for target in workload.targets:
            whole = target.requests
            operations = {}
            for name, own in labels.items():
                keys = [tuple(sorted((*key, *own.items()))) for key in target.keys]
                number, total_s = _sum_series(counts, totals, keys, target.unit_s, len(grid))
                operations[name] = Requests(number * (whole.number > 0), total_s * (whole.number > 0))
            listed = add_requests(operations.values())
            is_rest = whole.number - listed.number > 1e-4 * whole.number  # Less is a rounding error.
            rest_s = np.maximum(whole.total_s - listed.total_s, 0.0)
            operations[OTHERS] = Requests((whole.number - listed.number) * is_rest, rest_s * is_rest)
            by_target.append(operations)
        return by_target

    def _read_totals(
        self, workload: TimedWorkload, grid: Grid, labels: Sequence[str], match: str
    ) -> list[WindowValues]:
        """Return the number and the time of the requests in each window, by scrape and by further labels."""
        reader = WindowReader(self._source, grid, workload.signal.interval_s)
        counters = workload.signal.family.build_counters(join_matchers(self._match, workload.select_pods(), match))
        by = [Aggregation("sum", (*workload.group_labels, *labels))]
        rates = read_concurrently(lambda counter: reader.read_rates([counter], by), counters)
        self._series_left -= sum(map(len, rates))
        return [{key: values * grid.seconds for key, values in each.items()} for each in rates]


def _name_operation(labels: Iterable[tuple[str, str]]) -> str:
    own = dict(sorted(labels))
    return json.dumps(own) if own else OTHERS


def _sum_series(
    counts: WindowValues, totals: WindowValues, keys: Iterable[LabelKey], unit_s: float, n_windows: int
) -> Requests:
    parts = [Requests(np.zeros(n_windows), np.zeros(n_windows))]
    for key in keys:
        if key in counts and key in totals:
            is_known = np.isfinite(counts[key] + totals[key]) & (counts[key] > 0)
            parts.append(Requests(np.where(is_known, counts[key], 0), np.where(is_known, totals[key] * unit_s, 0)))
    return add_requests(parts)


def _keep(operations: Mapping[str, Requests], names: Sequence[str] | Mapping[str, Operation]) -> dict[str, Requests]:
    """Add all operations without one of the names to `OTHERS`."""
    named = {name: each for name, each in operations.items() if name in names and name != OTHERS}
    return named | {OTHERS: add_requests(each for name, each in operations.items() if name not in named)}


def _pool(by_target: Sequence[Mapping[str, Requests]]) -> dict[str, Requests]:
    return {name: add_requests(operations[name] for operations in by_target) for name in by_target[0]}


def _replace_latency(columns: dict[str, Floats], adjusted_s: Floats) -> None:
    """Keep the measured latency with the adjusted one. The share of slow requests depends on the mix too."""
    measured_s = columns["latency_sum_s"]
    is_adjusted = (columns["requests"] > 0) & ~np.isclose(adjusted_s, measured_s, rtol=0.01, atol=0)
    columns["unadjusted_latency_sum_s"] = np.where(is_adjusted, measured_s, np.nan)
    columns["latency_sum_s"] = np.where(is_adjusted, adjusted_s, measured_s)
    if "slow_requests" in columns:
        columns["slow_requests"] = np.where(is_adjusted, np.nan, columns["slow_requests"])
