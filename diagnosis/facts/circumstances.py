"""Measure the circumstances of the findings in the windows, for choosing a remedy.

A window of the victim is *exposed* if the aggressor is at work on its node. It is *unexposed* if the aggressor is
almost idle there, and *quiet* if the victim is also at its usual level, so that no other aggressor is at work either.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import scipy
from msgspec.structs import replace

from diagnosis.facts.conditions import Conditions, NodeTraits
from diagnosis.harm.traffic import Measurements, add_runs
from featurestore import microseconds
from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import (
    to_codes,
    to_floats,
    to_frame,
    to_micros,
)
from featurestore.numeric.coincidence import MIN_AGREEMENT, coincides, measure_agreement, to_periods
from featurestore.numeric.latency import is_plausible_latency
from featurestore.numeric.quantiles import sample_quantiles
from featurestore.records.finding_parts import (
    Contention,
    ContentionKind,
    CpuUsage,
    Fact,
    Latency,
    Replicas,
    has_idle_cpus,
)
from featurestore.records.findings import (
    Dependency,
    Finding,
    Findings,
    MemoryLimit,
    NoisyNeighbour,
    OtherCause,
    OvercommittedNode,
    OwnLoad,
    OwnWork,
    SlowReplica,
    Unexplained,
)
from featurestore.records.hourly_loss import CLAIM_COLUMN, Claim
from featurestore.records.incidents import Disruption, Incident, SharedResource
from featurestore.records.verdicts import Signal
from featurestore.schemas import USAGE_COLUMNS, WINDOW_MIN_EFFECT
from featurestore.snapshot import index_memory_peaks
from featurestore.store.reads.workload_peaks import measure_peaks
from interference.windows.panel.signals import MIN_CPU_CORES
from pipeline.formats import format_change, format_share
from pipeline.objects.workloads import is_batch
from pipeline.records import Node, Period
from pipeline.schemas import MAX_RATIO, WINDOWS

#: A culprit is at work from this share of its busy level. Its usage falls a little when the victim gets its share.
AT_WORK: Final = 0.7
#: A window is unexposed up to this share of the busy level.
UNEXPOSED: Final = 0.1
#: A mean needs this many windows.
MIN_WINDOWS: Final = 4
#: The interval of a mean comes from at most this many blocks of consecutive windows.
_MAX_BLOCKS: Final = 8
#: Below this utilisation of a node, nothing waits for long.
_LOW_UTILISATION: Final = 0.45
#: A rise of this many seconds waited per CPU second is evidence of waiting.
_CLEAR_WAIT: Final = 0.2
#: A smaller rise is evidence against it.
_NO_WAIT: Final = 0.03
#: With a larger share of throttled periods, a pod's pressure may come from its own limit.
_MAX_THROTTLED: Final = 0.05
#: A victim mainly runs more slowly if its CPU time leaves at most this share of the slowdown unexplained.
_HARDLY_WAITS: Final = 1 / 3
_RECENT: Final = timedelta(minutes=15)
_MAX_UNDERREQUESTED: Final = 8
_MAX_NAMES: Final = 5
#: The memory before this many of the latest kills is examined, if it has enough windows.
_MAX_KILLS: Final = 20
_MIN_GROWTH_WINDOWS: Final = 8
#: Memory grows steadily if each quarter of the time adds this share of its final size.
_MIN_GROWTH: Final = 0.03
#: Traffic is uneven if one replica gets this multiple of an equal share.
_UNEVEN: Final = 1.5
_SETTINGS: Final = ["cpu_request_cores", "cpu_limit_cores"]
_MEASURED_FIELDS: Final = (
    *("contention", "slow_request_shares", "grew_steadily", "healthy_memory"),
    *("underrequested", "fact", "replicas"),
)
#: The numbers in `History.rows`.
_NUMBERS: Final = [
    *("seconds", "requests", "latency_sum_s", "slow_requests", "memory_bytes", *USAGE_COLUMNS.values(), *_SETTINGS),
    *("cpu_pressure", "io_pressure", "throttled_ratio", "node_cpu_cores", "node_steal_ratio", CLAIM_COLUMN),
    "memory_limit_bytes",
]


class MeasuredValue(NamedTuple):
    """A value, and half the width of its 90 % interval."""

    value: float
    margin: float


class History:
    """The windows of some workloads.

    Each also has the `place` of `Measurements`, the `requested_cpus` of all pods there, and `busy_cpus`, their usage
    in cores including CPU steal. The sums of functions' `runs` only add to the facts.

    Attributes:
        windows: The windows of all workloads.
        measurements: The same by minute.
    """

    def __init__(
        self,
        windows: pa.Table,
        workloads: Collection[str],
        memory_peaks: Mapping[str, float] | None = None,
        runs: pa.Table | None = None,
    ) -> None:
        self._runs = runs
        self._memory_peaks = memory_peaks
        for field in WINDOWS.append(pa.field(CLAIM_COLUMN, pa.int8())):
            if field.name not in windows.column_names:
                windows = windows.append_column(field, pa.nulls(len(windows), field.type))
        self.windows = windows
        self.measurements = Measurements(windows)
        totals = _describe_places(self.measurements)
        positions = _sort_selected(self.measurements.windows, workloads)
        rows = _take_rows(self.measurements.windows, positions)
        place = self.measurements.places[positions]
        stolen = rows["node_steal_ratio"] * rows["node_cpu_cores"]
        rows["place"] = place
        rows["busy_cpus"] = read_column(totals, "cpu_cores")[place] + stolen.fillna(0)
        rows["requested_cpus"] = read_column(totals, "cpu_request_cores")[place]
        self._rows = rows
        groups = rows.groupby("workload").indices
        self._by_workload = {name: rows.iloc[own[0] : own[-1] + 1] for name, own in groups.items()}
        self.first_time = totals["time"].min()
        self.last_time = totals["time"].max()
        recent = totals[totals["time"] >= self.last_time - _RECENT]
        self.recent_nodes: list[str] = sorted(recent["node"].dropna().unique())
        self._node_usage = dict(iter(totals.groupby("node")["cpu_cores"]))
        self._usual_usage = {node: _quantile(self._node_usage[node].to_numpy(), 0.75) for node in self.recent_nodes}

    def rows(self, workload: str) -> pd.DataFrame:
        """Return a workload's windows in the order of time."""
        if workload in self._by_workload:
            return self._by_workload[workload]
        return self._rows.iloc[:0]

    @cached_property
    def end(self) -> datetime:
        """The end of the last window. There must be one."""
        start: datetime = self.last_time.to_pydatetime()
        return start + timedelta(seconds=pc.min(self.windows["seconds"]).as_py())

    @cached_property
    def memory_peaks(self) -> dict[str, float]:
        """The most memory that one pod of each workload used, including the workloads that were not selected."""
        return dict(self._memory_peaks or index_memory_peaks(measure_peaks(self.windows)))

    def find_main_fact(self, workload: str, period: Period, traits: NodeTraits) -> Fact | None:
        """Return the main way in which a workload differed from its usual state in a period, if there is any."""
        measurements = self.measurements
        if self._runs and len(runs := self._runs.filter(pc.field("workload") == workload)):
            measurements = Measurements(add_runs(self.windows.filter(pc.field("workload") == workload), runs))
        elif not len(self.windows):
            return None
        traffic = measurements.read_traffic(workload)
        return next(iter(Conditions(traffic).list_facts(traffic.clock.select(period), traits=traits)), None)

    def count_replicas(self, workload: str, period: Period) -> Replicas | None:
        """Apply `Conditions.count_replicas` to a period."""
        if not len(self.windows):
            return None
        traffic = self.measurements.read_traffic(workload)
        return Conditions(traffic).count_replicas(traffic.clock.select(period))

    def find_coinciding_jobs(self, periods: Sequence[tuple[datetime, datetime]]) -> list[str]:
        """Return the batch workloads that ran in each of several slow periods, which make up most of their runs."""
        if len(periods) < 2:
            return []
        slow = to_periods(periods)
        return [
            name
            for name, runs in self._batch_runs.items()
            if runs.shape[1] < 2 * len(periods)
            and measure_agreement(slow, runs) >= MIN_AGREEMENT
            and coincides(slow, runs)
        ]

    @cached_property
    def _batch_runs(self) -> dict[str, Floats]:
        if not len(self.windows):
            return {}
        cluster = self.measurements
        names = sorted(filter(is_batch, cluster.workloads))
        return {name: cluster.clock.list_periods(cluster.read_traffic(name).pod_s > 0) for name in names}

    def describe_slow_nodes(self, replicas: Sequence[SlowReplica], traits: NodeTraits) -> str:
        """Return what sets the nodes of one workload's slow replicas apart, such as "the kernel is 6.13.2", or ""."""
        workload = replicas[0].victim
        totals = add_logarithms(self.rows(workload)).groupby("node")[["latency_sum_s", "requests"]].sum()
        latency_s = totals["latency_sum_s"] / totals["requests"]
        slow = set(latency_s.index).intersection(each.node for each in replicas)
        if not slow:
            return ""
        # A replica that ran too briefly for a finding is not necessarily fast.
        halfway_s = latency_s[sorted(slow)].min() / math.sqrt(1 + min(each.slowdown or 0.0 for each in replicas))
        fast = set(latency_s.index[latency_s < halfway_s])
        difference = Conditions(self.measurements.read_traffic(workload)).find_node_difference(slow, fast, traits)
        return f"the {difference.trait} is {difference.value}" if difference else ""

    def measure_exposure(self, finding: NoisyNeighbour, busy_level: float) -> pd.DataFrame:
        """Return the victim's windows that are evidence.

        Each has its `exposure` as a multiple of the busy level, and says whether it `is_quiet`.
        """
        rows = self.rows(finding.victim)
        claims = np.nan_to_num(read_column(rows, CLAIM_COLUMN)).astype(np.int64)
        if finding.is_from_pressure:
            pressure = read_column(rows, "cpu_pressure")
            is_known = (pressure > 0) & (pressure <= MAX_RATIO) & (read_column(rows, "cpu_cores") >= MIN_CPU_CORES)
        else:
            is_known = is_plausible_latency(read_column(rows, "requests"), read_column(rows, "latency_sum_s"))
        rows = rows[is_known & (claims & (Claim.NO_EVIDENCE | Claim.CROWDED).value == 0)]
        column = _usage_column(finding)
        on_node = _sum_at(self.rows(finding.aggressor), column, rows["place"].to_numpy())
        if finding.victim == finding.aggressor:
            on_node -= np.nan_to_num(read_column(rows, column))
        exposure = on_node / busy_level
        exposed: pd.DataFrame = rows.assign(exposure=exposure, is_quiet=self._flag_calm(rows, exposure <= UNEXPOSED))
        return exposed

    def _flag_calm(self, rows: pd.DataFrame, is_selected: Mask) -> Mask:
        """Flag the selected windows in which waiting for a CPU, or else the latency, was at their usual level."""
        seconds = read_column(rows, "seconds")
        wait_s = seconds * np.nan_to_num(read_column(rows, "cpu_pressure"))
        if wait_s.any():
            weight = seconds * read_column(rows, "cpu_cores")
            total = weight + wait_s
        else:
            weight = read_column(rows, "requests")
            total = read_column(rows, "latency_sum_s")
        start_s = read_times(rows) / 1e6
        is_calm = self.measurements.clock.flag_calm(start_s, seconds, total * is_selected, weight * is_selected)
        return is_selected & is_calm

    def measure_other_usage(self, workload: str) -> dict[str, float]:
        """Return the upper quartile of the cores that all other workloads use on each current node."""
        rows = self.rows(workload)
        by_node = dict(self._usual_usage)
        for node in by_node.keys() & rows["node"].unique():
            total = self._node_usage[node]
            others = total.to_numpy() - _sum_at(rows, "cpu_cores", total.index.to_numpy())
            by_node[node] = _quantile(others, 0.75)
        return {node: round(cores, 3) for node, cores in by_node.items() if math.isfinite(cores)}

    def find_underrequested(self, finding: OvercommittedNode) -> list[str]:
        """Return the workloads that exceeded their CPU requests most, if the node's pods had to wait."""
        rows = select_periods(self._rows[self._rows["node"].isin([finding.node])], finding.periods)
        if not (_is_full(rows) or _measure_wait(rows) >= _CLEAR_WAIT):
            return []
        excess = rows["cpu_cores"] - rows["cpu_request_cores"].fillna(0)
        excess = excess.groupby(rows["workload"]).sum()
        is_large = excess > max(excess.max() / 5, 0)
        return list(excess[is_large].nlargest(_MAX_UNDERREQUESTED).index)

    def find_last_change(self, workload: str) -> pd.Timestamp | None:
        """Return the last window in which a pod of the workload had another CPU request or limit than it has now."""
        rows = self.rows(workload).dropna(subset="cpu_request_cores")
        settings = rows[_SETTINGS].fillna(0).to_numpy()
        differs = np.any(settings != settings[-1:], axis=1)
        return max(rows["time"][differs], default=None)


def _describe_places(cluster: Measurements) -> pd.DataFrame:
    """Return the time, node, CPU usage and CPU requests of each place."""
    any_row = np.zeros(cluster.places.max(initial=-1) + 1, np.int64)
    any_row[cluster.places] = np.arange(len(cluster.places))
    totals = to_frame(cluster.windows.select(["time", "node"]).take(any_row))
    for name in ("cpu_cores", "cpu_request_cores"):
        is_known = np.bincount(cluster.places, ~np.isnan(to_floats(cluster.windows[name]))) > 0
        totals[name] = np.where(is_known, cluster.sum_by_place(name), np.nan)
    return totals


def _sort_selected(windows: pa.Table, workloads: Collection[str]) -> Ints:
    """Return the positions of some workloads' windows, ordered by workload, time, CPU request and CPU limit."""
    workload = to_codes(windows["workload"], pa.array(sorted(filter(None, workloads)), pa.string()))
    positions = np.flatnonzero(workload >= 0)
    request, limit = (to_floats(windows[name])[positions] for name in _SETTINGS)
    time = to_micros(windows["time"])[positions]
    return positions[np.lexsort((limit, request, time, workload[positions]))]


def _take_rows(windows: pa.Table, positions: Ints) -> pd.DataFrame:
    """Convert some windows to a frame whose numbers share one array, from which rows are selected quickly."""
    numbers = np.empty((len(_NUMBERS), len(positions)))
    for column, name in zip(numbers, _NUMBERS, strict=True):
        column[:] = to_floats(windows[name])[positions]
    rows = pd.DataFrame(numbers.T, columns=_NUMBERS, copy=False)
    rows["time"] = windows["time"].take(positions).to_pandas()
    for name in ("workload", "pod", "node"):
        rows[name] = windows[name].take(positions).to_pandas(strings_to_categorical=True).astype(object)
    return rows


def read_column(rows: pd.DataFrame, name: str) -> Floats:
    """Return a column of numbers as an array."""
    return rows[name].to_numpy(np.float64)


def read_times(rows: pd.DataFrame) -> Ints:
    """Return the start of each window in epoch microseconds."""
    return rows["time"].to_numpy("datetime64[us]").view(np.int64)


def _sum_at(rows: pd.DataFrame, column: str, places: Ints) -> Floats:
    """Return the sum of a column's known values at each of some places."""
    codes, _ = pd.factorize(np.concatenate([rows["place"].to_numpy(), places]))
    of_rows, wanted = np.split(codes, [len(rows)])
    sums = np.bincount(of_rows, np.nan_to_num(read_column(rows, column)), len(codes))
    return sums[wanted].astype(np.float64)


def select_periods(rows: pd.DataFrame, periods: Sequence[tuple[datetime, datetime]]) -> pd.DataFrame:
    """Return the windows that begin in any of some periods."""
    times = read_times(rows)[:, None]
    bounds = np.array([list(map(microseconds.to_micros, period)) for period in periods], np.int64).reshape(-1, 2)
    return rows.iloc[np.flatnonzero(((times >= bounds[:, 0]) & (times < bounds[:, 1])).any(axis=1))]


def read_history(
    findings: Findings,
    windows: pa.Table,
    memory_peaks: Mapping[str, float] | None = None,
    runs: pa.Table | None = None,
) -> History:
    """Select the windows of the workloads in the findings, and of those on overcommitted nodes."""
    crowded = [each.node for each in findings.other_causes if isinstance(each, OvercommittedNode)]
    on_crowded_nodes = windows["workload"].filter(pc.is_in(windows["node"], pa.array(crowded, pa.string())))
    crowd = on_crowded_nodes.cast(pa.string()).unique().to_pylist()
    return History(windows, _list_involved(findings).union(crowd), memory_peaks, runs)


def _list_involved(findings: Findings) -> set[str]:
    return {name for finding in findings.all_causes for name in (finding.subject.victim, finding.subject.aggressor)}


def add_measurements(
    findings: Findings,
    history: History,
    functions: Collection[str] = (),
    nodes: Collection[Node] = (),
    earlier: Findings | None = None,
) -> Findings:
    """Add CPU usage, latencies, nodes, and the circumstances of each finding. A function has no contention.

    If the history has only the newest windows, what an `earlier` report has measured in the older ones is kept.
    """
    windows = history.windows
    aggressors = {finding.aggressor for finding in findings.findings}
    involved = _list_involved(findings)
    measured = {finding.id: finding for finding in earlier.all_causes} if earlier else {}
    earlier_usage = {usage.workload: usage for usage in earlier.cpu_usage} if earlier else {}
    neighbours = [
        each
        if each.victim in functions
        else _copy_measured(each, measured) or _measure_neighbour(each, history, findings.incidents)
        for each in findings.findings
    ]
    traits = {
        "kernel": {node.name: node.kernel for node in nodes},
        "image": {node.name: node.os_image for node in nodes},
    }
    others = [
        _copy_measured(each, measured) or _measure_other_cause(each, history, findings.incidents, traits)
        for each in findings.other_causes
    ]
    others = _join_slow_replicas(others, history, traits)
    for finding in others:
        if isinstance(finding, OvercommittedNode):
            involved.update(finding.underrequested)
    cpu_usage = []
    for name in sorted(involved):
        usage = measure_usage(name, history)
        if (old := earlier_usage.get(name)) and (usage is None or usage.busy_cores < old.busy_cores):
            usage = replace(usage or old, busy_cores=old.busy_cores, run_s=old.run_s)
        if usage and name in aggressors:
            usage = replace(usage, other_cores=history.measure_other_usage(name))
        if usage:
            cpu_usage.append(usage)
    return replace(
        findings,
        findings=neighbours,
        other_causes=others,
        cpu_usage=cpu_usage,
        latencies=earlier.latencies if earlier else measure_latencies(windows),
        nodes=history.recent_nodes or findings.nodes,
        notes=[*findings.notes, *_list_pressure_gaps(windows)],
    )


def _copy_measured[SomeFinding: Finding](finding: SomeFinding, measured: Mapping[str, Finding]) -> SomeFinding | None:
    """Give a finding its earlier measurements, or return None if the evidence behind them has changed."""
    earlier = measured.get(finding.id)
    has_estimate = isinstance(finding, NoisyNeighbour) and finding.slowdown is not None
    inputs = ("slowdown", "resource") if has_estimate else ("incidents", "periods", "worst")
    if earlier is None or earlier.is_withdrawn:
        return None
    if any(getattr(finding, name, None) != getattr(earlier, name, None) for name in inputs):
        return None
    names: list[str] = [name for name in _MEASURED_FIELDS if name in finding.__struct_fields__]
    if isinstance(finding, OwnLoad):
        names.append("origin")
    if isinstance(finding, Unexplained):
        names.append("suspects")
    return replace(finding, **{name: getattr(earlier, name) for name in names})


def _list_pressure_gaps(windows: pa.Table) -> Iterator[str]:
    """Name the nodes on which waiting cannot be attributed, in a cluster that reports pressure."""
    columns = ["cpu_pressure", "node_cpu_cores"]
    maxima = [(name, "max") for name in columns]
    nodes = to_frame(windows.unify_dictionaries().group_by("node").aggregate(maxima)).set_index("node")
    is_known = nodes > 0
    has_pressure = is_known["cpu_pressure_max"]
    if not has_pressure.any():
        return
    if names := _name_nodes(~has_pressure):
        yield (
            f"Pressure is missing or always zero on {names}, so waiting was not measured there. It needs cgroup v2"
            " and a kernel with psi=1."
        )
    if names := _name_nodes(has_pressure & ~is_known["node_cpu_cores_max"]):
        yield (
            f"The number of CPUs of {names} is unknown, so waiting there is not attributed to steady neighbours."
            " Scrape kube-state-metrics, or import node_cpu_cores."
        )


def _name_nodes(is_selected: pd.Series[bool]) -> str:
    names = sorted(filter(None, is_selected.index[is_selected].dropna()))
    text = ", ".join(names[:_MAX_NAMES])
    if len(names) > _MAX_NAMES:
        text += f" and {len(names) - _MAX_NAMES:,} more nodes"
    return text


def add_logarithms(rows: pd.DataFrame) -> pd.DataFrame:
    """Return the windows that have a plausible latency, with its logarithm `log_latency` and the `log_rate`."""
    rows = rows[is_plausible_latency(read_column(rows, "requests"), read_column(rows, "latency_sum_s"))]
    requests = read_column(rows, "requests")
    latency = read_column(rows, "latency_sum_s") / requests
    rate = requests / read_column(rows, "seconds")
    return rows.assign(log_latency=np.log(latency), log_rate=np.log(rate))


def estimate_mean(times: Ints, totals: Floats, weights: Floats) -> MeasuredValue | None:
    """Estimate sum(totals) / sum(weights) of some windows by batch means, or return None if they are too few."""
    is_known = weights > 0
    steps, step = np.unique(times[is_known], return_inverse=True)
    if len(steps) < MIN_WINDOWS:
        return None
    n_blocks = min(len(steps), _MAX_BLOCKS)
    block = step * n_blocks // len(steps)
    total, weight = (np.bincount(block, values[is_known]) for values in (totals, weights))
    mean = total.sum() / weight.sum()
    error = np.std(total - mean * weight, ddof=1) / weight.mean() / np.sqrt(n_blocks)
    return MeasuredValue(float(mean), float(scipy.special.stdtrit(n_blocks - 1, 0.95) * error))


def measure_latencies(windows: pa.Table) -> dict[str, Latency]:
    """Return the typical latency of each workload that has enough windows with requests."""
    columns = ["requests", "latency_sum_s", "seconds"]
    windows = windows.select(["workload", "time", *columns])
    serving = windows.filter(pc.greater(windows["requests"], 0))
    by_time = serving.unify_dictionaries().group_by(["workload", "time"])
    totals = to_frame(by_time.aggregate([(name, "sum") for name in columns]))
    totals = totals.rename(columns=lambda name: name.removesuffix("_sum"))
    latencies = {}
    for workload, rows in add_logarithms(totals).groupby("workload"):
        if latency := _summarise_latency(rows, _fit_load_slope(rows)):
            latencies[str(workload)] = latency
    return latencies


def measure_usage(workload: str, history: History, after: pd.Timestamp | None = None) -> CpuUsage | None:
    """Return the CPU usage of a workload's pods, optionally `after` a time, or None if they used none."""
    rows = history.rows(workload)
    first_time = history.first_time
    if after is not None:
        rows = rows[rows["time"] > after]
        first_time = rows["time"].min()
    busy = find_busy_level(read_column(rows, "cpu_cores"))
    if busy is None:
        return None
    request, limit = (read_column(rows, name)[-1] for name in _SETTINGS)
    _, pod_counts = np.unique(read_times(rows), return_counts=True)
    latest = rows.tail(pod_counts[-1])
    unrequested = read_column(latest, "node_cpu_cores") - np.nan_to_num(read_column(latest, "requested_cpus"))
    working = rows
    if not is_batch(workload):
        working = rows[rows["cpu_cores"] > busy / 4]
    return CpuUsage(
        workload=workload,
        pods=int(np.median(pod_counts[-5:])),
        mean_cores=float(rows["cpu_cores"].mean()),
        busy_cores=busy,
        request_cores=_finite(request),
        limit_cores=_finite(limit),
        run_s=_measure_run_time(working, first_time, history.last_time),
        unrequested_cores=_finite(round(np.fmin.reduce(unrequested), 3)),
    )


def _measure_run_time(working: pd.DataFrame, first_time: pd.Timestamp, last_time: pd.Timestamp) -> float | None:
    """Return the mean length of a pod's unbroken series of windows, without those that the period cuts off."""
    pod, _ = pd.factorize(working["pod"])
    order = np.argsort(pod, kind="stable")
    time = read_times(working)[order]
    seconds = read_column(working, "seconds")[order]
    is_same_pod = np.diff(pod[order], prepend=-2) == 0
    continues = is_same_pod & (np.diff(time, prepend=0) / 1e6 <= seconds)
    starts = np.flatnonzero(~continues)
    starts_inside = time[starts] > microseconds.to_micros(first_time)
    ends_inside = np.maximum.reduceat(time, starts) < microseconds.to_micros(last_time)
    lengths = np.add.reduceat(seconds, starts)[starts_inside & ends_inside]
    return float(lengths.mean()) if len(lengths) else None


def _usage_column(finding: NoisyNeighbour) -> str:
    return USAGE_COLUMNS[finding.resource or "cpu"]


def find_busy_level(numbers: Floats) -> float | None:
    """Return the 90th percentile of the values that are not idle, if there are any."""
    is_active = numbers > _quantile(numbers, 0.99) / 4
    return _finite(_quantile(numbers[is_active], 0.9))


def _finite(value: float | np.floating) -> float | None:
    if np.isfinite(value):
        return float(value)
    return None


def _quantile(values: Floats, level: float) -> float:
    known = values[~np.isnan(values)]
    return float(sample_quantiles(known, level)) if len(known) else np.nan


def _median(rows: pd.DataFrame, column: str) -> float:
    return _quantile(read_column(rows, column), 0.5)


def _divide_sums(above: Floats, below: Floats) -> float:
    """Divide the sums over the rows in which both are positive. Some kernels always report a pressure of zero."""
    is_known = (above > 0) & (below > 0)
    if not is_known.any():
        return np.nan
    return float(above[is_known].sum() / below[is_known].sum())


def _measure_neighbour(finding: NoisyNeighbour, history: History, incidents: Sequence[Incident]) -> NoisyNeighbour:
    if finding.contention:  # It comes from an earlier scan, which saw the harm.
        return finding
    if finding.resource == SharedResource.MEMORY:
        finding = replace(finding, healthy_memory=_measure_memory_before_growth(finding, history, incidents))
    if finding.slowdown is None:
        return replace(finding, contention=_diagnose_occurrence(finding))
    aggressor = history.rows(finding.aggressor)
    busy = find_busy_level(read_column(aggressor, _usage_column(finding)))
    if busy is None:
        return finding
    rows = history.measure_exposure(finding, busy)
    finding = replace(finding, slow_request_shares=_measure_slow_requests(rows))
    contention = _diagnose(finding, rows, aggressor)
    if finding.resource in ("network", "disk"):
        contention = replace(contention, bytes_per_s=busy)
    return replace(finding, contention=contention)


def _measure_memory_before_growth(
    finding: NoisyNeighbour, history: History, incidents: Sequence[Incident]
) -> float | None:
    """Return the peak of a culprit's pods before the growth that led to its first shortage.

    A replica that was then already growing steadily was not well either, and counts with the start of its growth.
    """
    starts = [
        incident.start - timedelta(seconds=culprit.growth_s or 0.0)
        for incident in incidents
        if incident.resource is SharedResource.MEMORY
        for culprit in incident.culprits
        if culprit.workload == finding.aggressor and culprit.growth_s is not None
    ]
    rows = history.rows(finding.aggressor).dropna(subset="memory_bytes")
    if not starts or rows.empty:
        return None
    # The window in which the growth began has a part of it.
    rows = rows[read_times(rows) + 1e6 * read_column(rows, "seconds") <= microseconds.to_micros(min(starts))]
    is_running = rows["pod"].isin(rows["pod"][rows["time"] == rows["time"].max()])
    peaks = [rows["memory_bytes"][~is_running].max()]
    for _, own in rows[is_running].groupby("pod"):
        memory = read_column(own, "memory_bytes")
        peaks.append((np.array_split(memory, 4)[0] if _grows_steadily(memory) else memory).max())
    return _finite(np.fmax.reduce(peaks))


def _measure_memory_under_earlier_limits(finding: MemoryLimit, rows: pd.DataFrame, kill: Disruption) -> float | None:
    """The windows have the memory of a whole pod. What exceeds the present limit belongs to its other containers."""
    limits = np.nan_to_num(read_column(rows, "memory_limit_bytes"))
    memory = read_column(rows, "memory_bytes")
    of_killed = limits[(rows["pod"] == kill.pod) & (rows["time"] <= kill.at)]
    if finding.limit is None or not len(of_killed):
        return None
    is_present = limits == of_killed[-1]
    is_earlier = ~is_present & (rows["time"] < kill.at).to_numpy()
    of_others = np.fmax.reduce(memory[is_present] - finding.limit, initial=0.0)
    return _finite(np.fmax.reduce(memory[is_earlier], initial=np.nan) - of_others)


def _measure_slow_requests(rows: pd.DataFrame) -> tuple[float, float] | None:
    """Return the share of slow requests in the quiet and in the exposed windows, if both are known."""
    shares = []
    for part in (rows[rows["is_quiet"]], rows[read_column(rows, "exposure") >= AT_WORK]):
        slow = read_column(part, "slow_requests")
        requests = read_column(part, "requests")
        is_counted = np.isfinite(slow) & (requests > 0)
        if not is_counted.any():
            return None
        shares.append(round(float(slow[is_counted].sum() / requests[is_counted].sum()), 4))
    return shares[0], shares[1]


def _diagnose_occurrence(finding: NoisyNeighbour) -> Contention:
    worst = finding.worst
    assert worst is not None
    evidence = f"{worst.node} ran short of {SharedResource(finding.resource).label} as {finding.aggressor} used more"
    if worst.injury.wait_share:
        before, during = map(format_share, worst.injury.wait_share)
        evidence += f", and {finding.victim} waited for it {during} of the time instead of {before}"
    if finding.resource != SharedResource.CPU:
        return Contention(kind=ContentionKind.OTHER, wait_share=0.0, evidence=evidence, nodes=[worst.node])
    requests = None
    if worst.injury.request is not None and worst.culprit.request is not None:
        requests = (worst.injury.request, worst.culprit.request / worst.culprit.pods)
    kind = ContentionKind.CPU_WAIT
    return Contention(kind=kind, wait_share=1.0, evidence=evidence, nodes=[worst.node], requests_cores=requests)


def _join_slow_replicas(findings: Sequence[OtherCause], history: History, traits: NodeTraits) -> list[OtherCause]:
    """Make what their nodes have in common the origin of a workload's slow replicas, and so one problem of them."""
    by_victim = defaultdict(list)
    for finding in findings:
        if isinstance(finding, SlowReplica) and not finding.origin:
            by_victim[finding.victim].append(finding)
    joined: dict[str, OtherCause] = {}
    for replicas in by_victim.values():
        if origin := history.describe_slow_nodes(replicas, traits):
            joined |= {each.id: replace(each, origin=origin, detail=origin) for each in replicas}
    return [joined.get(finding.id, finding) for finding in findings]


def _measure_other_cause(
    finding: OtherCause, history: History, incidents: Sequence[Incident], traits: NodeTraits
) -> OtherCause:
    if isinstance(finding, MemoryLimit):
        own = [incident for incident in incidents if incident.id in finding.incidents]
        kills = sorted(kill for incident in own for kill in incident.victims[0].disruptions)
        rows = history.rows(finding.victim)
        healthy = _measure_memory_under_earlier_limits(finding, rows, kills[-1]) if kills else None
        return replace(finding, grew_steadily=_grew_until_kill(rows, kills), healthy_memory=healthy)
    if isinstance(finding, OvercommittedNode) and finding.resource in ("", SharedResource.CPU):
        return replace(finding, underrequested=history.find_underrequested(finding))
    if isinstance(finding, OwnLoad):
        longest = max(finding.periods, key=lambda period: period[1] - period[0], default=None)
        replicas = history.count_replicas(finding.victim, Period(*longest)) if longest else None
        origin = _describe_imbalance(add_logarithms(history.rows(finding.victim)))
        return replace(finding, origin=origin, replicas=replicas)
    if isinstance(finding, Unexplained):
        jobs = [name for name in history.find_coinciding_jobs(finding.periods) if name != finding.victim]
        finding = replace(finding, suspects=jobs[:_MAX_NAMES])
    if isinstance(finding, Dependency | OwnWork | Unexplained) and finding.periods:
        place = finding.path[-1] if isinstance(finding, Dependency) else finding.victim
        return replace(finding, fact=history.find_main_fact(place, Period(*finding.periods[-1]), traits))
    return finding


def _grew_until_kill(rows: pd.DataFrame, kills: Sequence[Disruption]) -> bool:
    """Return whether a pod's memory grew steadily between its start and one of the kills."""
    rows = rows.dropna(subset="memory_bytes")
    restarted_at: dict[str, datetime] = {}
    for kill in kills[-_MAX_KILLS:]:
        is_before = (rows["pod"] == kill.pod) & (rows["time"] < kill.at)
        if kill.pod in restarted_at:
            is_before &= rows["time"] > restarted_at[kill.pod]
        restarted_at[kill.pod] = kill.at
        if _grows_steadily(read_column(rows[is_before], "memory_bytes")):
            return True
    return False


def _grows_steadily(memory: Floats) -> bool:
    """Compare the medians of the quarters, which ignore the warm-up of a program, and a spike at the end."""
    if len(memory) < _MIN_GROWTH_WINDOWS:
        return False
    quarters = np.array([np.median(quarter) for quarter in np.array_split(memory, 4)])
    return bool((np.diff(quarters) > _MIN_GROWTH * quarters[-1]).all())


def _describe_imbalance(rows: pd.DataFrame) -> str:
    """Name uneven traffic as the cause if one replica has most of the requests at the slowest times, or return ""."""
    by_time = rows.groupby("time")
    requests = by_time["requests"].sum()
    latency = by_time["latency_sum_s"].sum() / requests
    is_slow = latency >= latency.quantile(0.9)
    share = (by_time["requests"].max() / requests)[is_slow].median()
    replicas = by_time.size()[is_slow].median()
    if not share > max(0.5, _UNEVEN / replicas):
        return ""
    return f"uneven traffic, in which one replica gets {format_share(share)} of the requests"


def _measure_latency(rows: pd.DataFrame) -> float:
    return _divide_sums(read_column(rows, "latency_sum_s"), read_column(rows, "requests"))


def _fit_load_slope(rows: pd.DataFrame) -> float:
    intercept = np.ones(len(rows))
    log_rate = read_column(rows, "log_rate")
    design = np.column_stack([log_rate - log_rate.mean(), intercept])
    coefficients, *_ = np.linalg.lstsq(design, rows["log_latency"].to_numpy(), rcond=1e-9)
    return float(np.clip(coefficients[0], 0, 2))


def _summarise_latency(rows: pd.DataFrame, load_slope: float) -> Latency | None:
    level = estimate_mean(read_times(rows), read_column(rows, "log_latency"), np.ones(len(rows)))
    if level is None:
        return None
    latency_s = float(np.exp(level.value))
    rate = float(np.exp(rows["log_rate"].mean()))
    return Latency(latency_s=latency_s, margin=level.margin, request_rate=rate, load_slope=load_slope)


def _measure_utilisation(rows: pd.DataFrame) -> float:
    """Windows blur the edges of a burst, so the upper quartile is closer to the node's utilisation within it."""
    utilisation = rows["busy_cpus"] / rows["node_cpu_cores"]
    return _quantile(utilisation.to_numpy(), 0.75)


def _is_full(rows: pd.DataFrame) -> bool:
    capacity = _median(rows, "node_cpu_cores")
    demand = _measure_utilisation(rows) * capacity
    return bool(np.isfinite(demand)) and not has_idle_cpus(demand, capacity)


def _measure_wait(rows: pd.DataFrame) -> float:
    """Return the seconds waited per CPU second, in the windows in which no limit explains them."""
    is_throttled = read_column(rows, "throttled_ratio") > _MAX_THROTTLED
    return _divide_sums(
        read_column(rows, "cpu_pressure")[~is_throttled], read_column(rows, "cpu_cores")[~is_throttled]
    )


def _measure_cpu_time(rows: pd.DataFrame) -> float:
    return _divide_sums(read_column(rows, "cpu_cores") * read_column(rows, "seconds"), read_column(rows, "requests"))


def _diagnose(finding: NoisyNeighbour, rows: pd.DataFrame, aggressor: pd.DataFrame) -> Contention:
    """Tell waiting for a CPU, which leaves the victim's CPU time unchanged, from running more slowly on it."""
    exposed = rows[read_column(rows, "exposure") >= AT_WORK]
    nodes = sorted(exposed["node"].unique())
    if finding.resource in ("network", "disk"):
        evidence = f"it follows the culprit's {finding.resource} usage"
        io_waits = [_median(part, "io_pressure") for part in (exposed, rows[rows["is_quiet"]])]
        if finding.resource == "disk" and io_waits[0] > io_waits[1]:
            evidence += ", and waits for I/O {} of the time instead of {}".format(*map(format_share, io_waits))
        return Contention(kind=ContentionKind.OTHER, wait_share=0.0, evidence=evidence, nodes=nodes)

    # Each of these is NaN if it was not measured, and then no comparison with it holds.
    quiet = rows[rows["is_quiet"]]
    added_cpu_time = _measure_cpu_time(exposed) / _measure_cpu_time(quiet) - 1
    added_wait = _measure_wait(exposed) - _measure_wait(quiet)
    utilisation = _measure_utilisation(exposed)
    # Compare the CPU time with the latency of the same windows. An estimate that is too high would pass for waiting,
    # and one that is too low would hide it.
    slowdown = finding.slowdown or 0.0
    added_latency = _measure_latency(exposed) / _measure_latency(quiet) - 1
    if finding.low is not None and math.isfinite(added_latency):
        slowdown = max(added_latency, finding.low)
    unexplained = 1 - added_cpu_time / max(slowdown, WINDOW_MIN_EFFECT)

    has_pressure = added_wait >= _CLEAR_WAIT
    has_room = utilisation < _LOW_UTILISATION and not finding.at_least
    kind = ContentionKind.UNKNOWN
    wait_share = 0.0
    if finding.signal == Signal.CPU_PRESSURE and finding.added_wait:
        added_wait = finding.added_wait  # The model has separated it from the other neighbours' part.
        kind = ContentionKind.CPU_WAIT
        wait_share = 1.0
    elif unexplained <= _HARDLY_WAITS or added_wait < _NO_WAIT or (has_room and not has_pressure):
        kind = ContentionKind.OTHER
    elif has_pressure or _is_full(exposed):
        kind = ContentionKind.CPU_WAIT
        wait_share = float(np.fmin(unexplained, 1.0))

    meanwhile = aggressor[aggressor["time"].isin(exposed["time"])]
    requests = (_median(exposed, "cpu_request_cores"), _median(meanwhile, "cpu_request_cores"))
    evidence = _describe_evidence(utilisation, added_cpu_time, added_wait)
    contention = Contention(kind=kind, wait_share=wait_share, evidence=evidence, nodes=nodes)
    if np.isfinite(requests).all():
        return replace(contention, requests_cores=requests)
    return contention


def _describe_evidence(utilisation: float, added_cpu_time: float, added_wait: float) -> str:
    facts = ["the node's load is unknown"]
    if np.isfinite(utilisation):
        facts = [f"the node was {100 * min(utilisation, 1):.0f} % busy"]
    if np.isfinite(added_cpu_time):
        facts.append(f"CPU time per request changed by {format_change(added_cpu_time)}")
    if np.isfinite(added_wait):
        facts.append(f"waiting changed by {added_wait:+.2f} s per CPU second")
    return ", and ".join(facts)
