"""Clean the stored windows and sum them to windows of one length, which is chosen from the data."""

from dataclasses import dataclass

import numpy as np
import pandas as pd
import pyarrow as pa
from scipy import sparse

from featurestore.array_types import Floats, Ids, Ints, Mask, Singles
from featurestore.arrow_conversion import to_codes, to_floats, to_micros, unique_strings
from featurestore.cpu_weights import find_weight
from featurestore.numeric.latency import is_plausible_latency
from featurestore.numeric.quantiles import grouped_quantiles
from featurestore.records.hourly_loss import CLAIM_COLUMN, Claim
from interference.windows.types import MAX_ACTIVITY
from pipeline.schemas import MAX_RATIO

#: The usage columns in the order of `interference.windows.types.RESOURCES`, and a typical heavy user's usage.
HEAVY_USAGE = {"cpu_cores": 0.5, "network_bytes_per_s": 2e7, "disk_bytes_per_s": 1e7}
#: A workload whose busy usage of a resource is below this hardly uses it.
_MIN_USAGE = np.array([0.01, 1e5, 1e5])
#: A workload's busy usage is raised if it exceeds `MAX_ACTIVITY` in this share of the time, on one node or on all.
_MIN_HOT_SHARE = 0.02
#: It must also do so in this many windows.
_MIN_HOT_WINDOWS = 10

#: Stored windows are summed to at most this length.
_MAX_WINDOW_S = 300.0
#: cAdvisor samples usage only every 10 to 20 s, so shorter windows add no information.
_MIN_WINDOW_S = 10.0
#: Windows are lengthened only while this many remain.
_ENOUGH_WINDOWS = 250
#: They must also keep this share of the variance of CPU usage.
_MIN_VARIANCE_KEPT = 0.75
#: The longest delay of the usage that is corrected.
_MAX_DELAY_S = 150.0
#: The evidence for a delay must have this many standard errors.
_MIN_DELAY_Z = 3.5
#: Up to this many consecutive missing windows of a pod are missed scrapes. In a longer gap the pod is absent.
_MAX_MISSED_WINDOWS = 2
#: Longer gaps in the whole history are shortened to this many windows.
_MAX_GAP_WINDOWS = 100
#: A new pod's latency is ignored for at most this long.
_MAX_WARM_UP_S = 600.0
#: Otherwise it is ignored for this share of its workload's typical lifetime.
_WARM_UP_SHARE = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Panel:
    """One row per pod and window, sorted by workload, pod and window. Missing measurements are NaN.

    A pod that moves to another node under the same name counts as a new pod. W is the number of workloads.

    Attributes:
        workloads: Workload names, sorted, shape (W,).
        nodes: Node names, sorted, shape (n_nodes,).
        node_types: The hardware type of each node, or "" if it is unknown.
        node_classes: Codes of each node's type and of its zone, each of shape (n_nodes,).
        node_cores: The CPU capacity of each node, shape (n_nodes,).
        window_s: Length of a window in seconds.
        window_start: Start of each window in epoch seconds, or NaN if it has no data, shape (n_windows,).
        hours: Start of each hour that has data, in epoch seconds.
        n_windows: Number of windows.
        workload: Workload code.
        pod: Pod code.
        node: Node code.
        window: Window number, from 0.
        presence: Share of the window for which the pod existed.
        warm_up: Falls from 1 at the pod's start towards 0.
        requests: Number of requests with a known latency, after the pod has warmed up.
        latency_sum: Their total latency in seconds.
        slow_requests: The number of them that exceeded the workload's threshold.
        request_rate: Requests per second.
        usage: Mean usage of each resource, shape (n, 3).
        throttled: Share of the CPU periods in which the pod was throttled.
        pressure: Share of the time in which it waited for a CPU, after it has warmed up.
        full_pressure: The part of that in which none of its own threads had the CPU.
        io_pressure: Like `pressure`, for I/O.
        memory_pressure: The same for memory.
        pod_request: The pod's CPU request in cores.
        pod_limit: Its CPU limit in cores.
        pod_weight: Its `cpu_weights.find_weight`.
        node_busy: Share of the node's CPU time that was not idle.
        steal: Share of the node's CPU time that the hypervisor or processes outside pods took.
        claim: The bits of its `Claim`.
        busy_usage: Usage of a busy pod of each workload, shape (W, 3). Zero if it hardly uses the resource.
            It is raised until the workload's pods on any node count as at most `MAX_ACTIVITY` busy ones.
        cpu_weight: The weight of its pods at their median requests, shape (W,).
        may_be_guaranteed: Whether their median CPU limit equals their CPU request, shape (W,).
        total_requests: All requests of each workload, shape (W,).
        total_latency: Their total latency in seconds, shape (W,).
    """

    workloads: list[str]
    nodes: list[str]
    node_types: list[str]
    node_classes: tuple[Ints, ...]
    node_cores: Floats
    window_s: float
    window_start: Floats
    hours: Floats
    n_windows: int
    workload: Ids
    pod: Ids
    node: Ids
    window: Ids
    presence: Singles
    warm_up: Singles
    requests: Singles
    latency_sum: Singles
    slow_requests: Singles
    request_rate: Singles
    usage: Singles
    throttled: Singles
    pressure: Singles
    full_pressure: Singles
    io_pressure: Singles
    memory_pressure: Singles
    pod_request: Singles
    pod_limit: Singles
    pod_weight: Singles
    node_busy: Singles
    steal: Singles
    claim: Ids
    busy_usage: Floats
    cpu_weight: Floats
    may_be_guaranteed: Mask
    total_requests: Floats
    total_latency: Floats

    def rows_of(self, workload: int) -> Ints:
        """Return the row numbers of one workload."""
        codes = np.array([workload, workload + 1], np.int32)
        first, end = np.searchsorted(self.workload, codes)
        return np.arange(first, end)

    def is_unclaimed(self, rows: Ints, claim: Claim) -> Mask:
        """Flag the rows that do not have a claim."""
        return np.asarray(self.claim[rows] & claim.value == 0)

    def look_up(self, values: Floats, rows: Ints) -> Floats:
        """Return the value at each row's node and window, given values of shape (n_nodes, n_windows)."""
        return values[self.node[rows], self.window[rows]]

    def cells(self, rows: Ints | slice = slice(None)) -> Ints:
        """Return one number for each combination of node and window."""
        return self.node[rows].astype(np.int64) * self.n_windows + self.window[rows]


@dataclass(frozen=True, slots=True)
class _StoredRows:
    """The usable rows of the stored table, sorted by pod and time. `time` is the middle of the row, in seconds."""

    table: pa.Table
    index: Ints
    workload: Ids
    node: Ids
    pod: Ids
    time: Floats
    seconds: Singles

    def read(self, name: str) -> Singles:
        """Return a measurement. Negative and infinite values, which counter resets can cause, become NaN."""
        if name not in self.table.column_names or self.table[name].null_count == len(self.table):
            return np.full(len(self.index), np.nan, np.float32)
        values = to_floats(self.table[name])
        is_valid = (values >= 0) & (values < 1e30)
        values[~is_valid] = np.nan
        return values.astype(np.float32)[self.index]

    def read_delayed(self, name: str, delay_s: float) -> Singles:
        """Return the values that each pod reported `delay_s` later, by linear interpolation."""
        values = self.read(name)
        if not delay_s:
            return values
        # One time axis on which the pods follow each other.
        elapsed = self.time - self.time.min()
        axis = elapsed + self.pod * (elapsed.max() + 1)
        first = np.flatnonzero(np.diff(self.pod, prepend=-1))
        start = axis[first][self.pod]
        end = np.maximum.reduceat(axis, first)[self.pod]
        delayed = np.clip(axis + delay_s, start, end)
        return np.asarray(np.interp(delayed, axis, values), np.float32)

    def label_nodes(self, name: str, n_nodes: int) -> list[str]:
        """Return the value of a string column in one row of each node, or "" if there is none."""
        if name not in self.table.column_names:
            return [""] * n_nodes
        row = np.zeros(n_nodes, np.int64)
        row[self.node] = self.index
        return [label or "" for label in self.table[name].take(row).to_pylist()]

    def sum_by_node(self, values: Floats | Singles, window: Ids) -> Floats:
        """Sum values, skipping NaN, shape (n_nodes, n_windows)."""
        n_nodes = int(self.node.max()) + 1
        n_windows = int(window.max()) + 1
        shape = (n_nodes, n_windows)
        cells = np.ravel_multi_index((self.node, window), shape)
        sums = np.bincount(cells, np.nan_to_num(values), n_nodes * n_windows)
        return np.asarray(sums, np.float64).reshape(shape)


def build_panel(windows: pa.Table, window_s: float | None = None, *, lengthen: bool = True) -> Panel | None:
    """Sum stored windows to windows of one length.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS`, in any order. Duplicates are ignored.
        window_s: The length in seconds. By default, it is the longest that does not blur bursts of CPU usage.
        lengthen: If false, the default is the stored length.

    Returns:
        The panel, or None if no row has a time, a workload, a pod and a node.
    """
    names = unique_strings(windows["workload"])
    stored = _sort_rows(windows, names)
    if not len(stored.index):
        return None
    stored_s = _find_stored_length(stored)
    if window_s is None:
        window_s = _choose_window_length(stored, stored_s) if lengthen else stored_s
    delay_s = _estimate_usage_delay(stored, stored_s)
    window = _number_windows(stored.time, window_s)
    is_first = _differs_from_previous(stored.pod) | _differs_from_previous(window)
    first = np.flatnonzero(is_first)

    def total(values: Singles) -> Singles:
        return np.add.reduceat(np.nan_to_num(values), first)

    def mean(values: Singles) -> Singles:
        if len(first) == len(values):
            return values
        with np.errstate(invalid="ignore"):
            return total(values * stored.seconds) / total(np.isfinite(values) * stored.seconds)

    usage = np.empty((len(first), len(HEAVY_USAGE)), np.float32)
    busy_usage = []
    for resource, name in enumerate(HEAVY_USAGE):
        values = stored.read_delayed(name, delay_s)
        usage[:, resource] = mean(values)
        busy_usage.append(_find_busy_usage(stored.workload, values, len(names), _MIN_USAGE[resource]))

    requests = stored.read("requests")
    latency_sum = stored.read("latency_sum_s")
    # A row that fills a missed scrape repeats the usage, but its requests were not observed.
    has_latency = is_plausible_latency(requests, latency_sum) & _differs_from_previous(stored.index)
    warm_up = _measure_warm_up(stored, len(names))
    is_warm = warm_up < np.exp(-1)
    is_counted = has_latency & is_warm
    request_rate = mean(requests / stored.seconds)
    new_share = _measure_new_share(stored, has_latency)
    requests = requests * new_share
    latency_sum = latency_sum * new_share
    slow_requests = np.add.reduceat(np.where(is_counted, stored.read("slow_requests") * new_share, 0), first)
    throttled = mean(stored.read_delayed("throttled_ratio", delay_s))

    def mean_while_warm(values: Singles) -> Singles:
        return mean(np.where(is_warm, values, np.nan))

    def read_pressure(name: str) -> Singles:
        values = stored.read_delayed(name, delay_s)
        values[values > MAX_RATIO] = np.nan
        return mean_while_warm(np.minimum(values, 1))

    def read_cpu_pressure(name: str) -> Singles:
        # A kernel that does not measure it reports zero.
        values = read_pressure(name)
        on_node = np.bincount(stored.node[first], np.nan_to_num(values))
        values[on_node[stored.node[first]] == 0] = np.nan
        return values

    def median_by_workload(name: str) -> Floats:
        medians = pd.Series(stored.read(name)).groupby(stored.workload).median()
        return np.asarray(medians.reindex(range(len(names))), np.float64)

    def total_by_workload(values: Singles) -> Floats:
        workload = stored.workload[has_latency]
        return np.bincount(workload, values[has_latency], len(names)).astype(float)

    covered = np.minimum(total(stored.seconds), np.float32(window_s))
    fullest = np.zeros(window.max() + 1, np.float32)
    np.maximum.at(fullest, window[first], covered)
    window_start = np.full(len(fullest), np.nan)
    window_start[window[first]] = stored.time[first] // window_s * window_s
    nodes = unique_strings(windows["node"]).to_pylist()
    node_types = stored.label_nodes("node_type", len(nodes))
    zones = stored.label_nodes("zone", len(nodes))
    _, type_codes = np.unique(node_types, return_inverse=True)
    _, zone_codes = np.unique(zones, return_inverse=True)
    node_cores = np.full(len(nodes), np.nan)
    np.fmax.at(node_cores, stored.node[first], mean(stored.read("node_cpu_cores")))
    node_cores[node_cores == 0] = np.nan
    cpu_request = median_by_workload("cpu_request_cores")
    pod_request = stored.read("cpu_request_cores")[first]
    pod_weight = find_weight(pod_request, stored.read("memory_request_bytes")[first])
    panel = Panel(
        workloads=names.to_pylist(),
        nodes=nodes,
        node_types=node_types,
        node_classes=(type_codes, zone_codes),
        node_cores=node_cores,
        window_s=window_s,
        window_start=window_start,
        hours=np.unique(window_start[fullest > 0] // 3600) * 3600,
        n_windows=len(fullest),
        workload=stored.workload[first],
        pod=stored.pod[first],
        node=stored.node[first],
        window=window[first],
        presence=np.asarray(covered / fullest[window[first]], np.float32),
        warm_up=np.nan_to_num(mean_while_warm(warm_up)),
        requests=total(requests * is_counted),
        latency_sum=total(latency_sum * is_counted),
        slow_requests=slow_requests,
        request_rate=request_rate,
        usage=usage,
        throttled=np.minimum(throttled, 1),
        pressure=read_cpu_pressure("cpu_pressure"),
        full_pressure=read_cpu_pressure("cpu_full_pressure"),
        pod_request=pod_request,
        pod_limit=stored.read("cpu_limit_cores")[first],
        pod_weight=pod_weight.astype(np.float32),
        io_pressure=read_pressure("io_pressure"),
        memory_pressure=read_pressure("memory_pressure"),
        node_busy=mean(stored.read_delayed("node_busy_ratio", delay_s)),
        steal=mean(stored.read("node_steal_ratio")),
        claim=np.bitwise_or.reduceat(np.nan_to_num(stored.read(CLAIM_COLUMN)).astype(np.int32), first),
        busy_usage=np.column_stack(busy_usage),
        cpu_weight=find_weight(cpu_request, median_by_workload("memory_request_bytes")),
        may_be_guaranteed=cpu_request >= median_by_workload("cpu_limit_cores"),  # The limit omits sidecars.
        total_requests=total_by_workload(requests),
        total_latency=total_by_workload(latency_sum),
    )
    for resource in range(len(HEAVY_USAGE)):
        _raise_busy_usage(panel, resource)
    return panel


def _raise_busy_usage(panel: Panel, resource: int) -> None:
    """Raise, in place, the busy usage of the workloads that often use far more on one node.

    Otherwise one hot replica among many would count as a light user, and many small pods would each be cleared.
    """
    busy_usage = panel.busy_usage[:, resource]
    usage = np.nan_to_num(panel.usage[:, resource]) * panel.presence
    sums = sparse.csr_array((usage, (panel.workload, panel.cells()))).tocoo()
    limit = MAX_ACTIVITY * np.maximum(busy_usage, _MIN_USAGE[resource])
    is_hot = sums.data > limit[sums.row]
    workload = sums.row[is_hot]
    node = sums.col[is_hot] // panel.n_windows
    hot = pd.Series(sums.data[is_hot], workload)
    on_one_node = hot.groupby([workload, node]).transform("size") >= _MIN_HOT_SHARE * panel.n_windows
    on_all_nodes = np.bincount(workload)[workload] >= _MIN_HOT_SHARE * np.bincount(sums.row)[workload]
    ranked = hot[on_one_node | on_all_nodes].sort_values(ascending=False)
    hottest = ranked.groupby(level=0).nth(_MIN_HOT_WINDOWS - 1)  # Further pods could lower a quantile.
    busy_usage[hottest.index] = hottest / MAX_ACTIVITY


def _differs_from_previous(codes: Ids | Ints) -> Mask:
    return np.asarray(np.diff(codes, prepend=-1) != 0)


def _sort_rows(windows: pa.Table, names: pa.Array) -> _StoredRows:
    """Sort the rows, drop duplicates and rows without an identity, and repeat the row before a missed scrape."""
    workload = to_codes(windows["workload"], names)
    pod = to_codes(windows["pod"], unique_strings(windows["pod"]))
    node = to_codes(windows["node"], unique_strings(windows["node"]))
    seconds = to_floats(windows["seconds"]).astype(np.float32)
    time = to_micros(windows["time"], missing=-1) / 1e6
    has_node = to_codes(windows["node"], pa.array([""])) < 0
    index = np.lexsort((time, node, pod, workload))
    has_identity = (workload >= 0) & (pod >= 0) & (node >= 0) & has_node
    has_period = (seconds > 0) & (time >= 0)
    is_usable = has_identity & has_period
    index = index[is_usable[index]]

    is_new_pod: Mask = np.zeros(len(index), bool)
    for codes in (workload, pod, node):
        is_new_pod |= _differs_from_previous(codes[index])
    is_distinct = is_new_pod | (np.diff(time[index], prepend=-1) > 0)
    index = index[is_distinct]
    is_new_pod = is_new_pod[is_distinct]

    until_next_s = np.diff(time[index], append=0)
    missed = np.rint(until_next_s / seconds[index]).astype(np.int64) - 1
    is_last_of_pod = np.roll(is_new_pod, -1)
    missed[is_last_of_pod | (missed < 0) | (missed > _MAX_MISSED_WINDOWS)] = 0
    source = np.repeat(np.arange(len(index)), missed + 1)
    repetition = np.arange(len(source)) - np.searchsorted(source, source)
    index = index[source]
    pod = (np.cumsum(is_new_pod, dtype=np.int32) - 1)[source]
    middle = time[index] + (repetition + 0.5) * seconds[index]
    return _StoredRows(windows, index, workload[index], node[index], pod, middle, seconds[index])


def _measure_new_share(stored: _StoredRows, has_latency: Mask) -> Singles:
    """Return the share of each row's time whose requests no earlier row has. Two exports can overlap."""
    end = stored.time + stored.seconds / 2
    counted_until = pd.Series(end * has_latency).groupby(stored.pod).cummax().to_numpy()
    previous_end = np.where(_differs_from_previous(stored.pod), 0.0, np.roll(counted_until, 1))
    return np.asarray(np.clip((end - previous_end) / stored.seconds, 0, 1), np.float32)


def _find_stored_length(stored: _StoredRows) -> float:
    """Return the length of the stored windows. If it varies, return the longest that covers much of the time."""
    lengths, counts = np.unique(stored.seconds, return_counts=True)
    covered = lengths * counts
    return float(lengths[covered >= 0.2 * covered.max()].max())


def _estimate_usage_delay(stored: _StoredRows, stored_s: float) -> float:
    """Return the seconds by which usage is reported later than latency, or 0 unless the data shows a delay clearly.

    A query such as ``rate(x[40s])`` lags by half of its range. The delay is the peak of the cross-correlation between
    the changes in a node's latency and in its usage.
    """
    if stored_s > _MAX_DELAY_S:
        return 0.0
    window = _number_windows(stored.time, stored_s)
    with np.errstate(all="ignore"):
        latency = np.log(stored.read("latency_sum_s") / stored.read("requests"))
    step = int(np.ceil(_MIN_WINDOW_S / stored_s))

    def sum_changes(values: Singles, limit: float) -> Floats:
        finite = np.where(np.isfinite(values), values, np.nan)
        is_same_pod = stored.pod == np.roll(stored.pod, step)
        changes = (finite - np.roll(finite, step)) * is_same_pod
        return stored.sum_by_node(changes.clip(-limit, limit), window)

    latency_changes = sum_changes(latency, 1.0)
    usage = np.zeros_like(stored.seconds)
    for name, heavy in HEAVY_USAGE.items():
        usage += np.nan_to_num(stored.read(name)) / heavy
    usage_changes = sum_changes(usage, 2.0)
    reach = int(np.ceil(min(_MAX_DELAY_S / stored_s, 12)))
    lags = np.arange(-reach, reach + 1)
    covariance = np.array([np.vdot(latency_changes, np.roll(usage_changes, -lag, axis=1)) for lag in lags])
    peak = int(covariance[1:-1].argmax()) + 1
    before, top, after = covariance[peak - 1 : peak + 2]
    # Changes can cluster on one node or at full minutes. Chance then gives larger peaks than with even noise.
    shifted = np.roll(usage_changes, -lags[peak], axis=1)
    squares = np.sum(usage_changes**2) + 1e-12
    scores = shifted * (latency_changes - top / squares * shifted)
    even_variance = np.mean(latency_changes**2) * squares
    robust_variance = np.sum(scores**2)
    error = np.sqrt(step * max(even_variance, robust_variance))
    is_clear_peak = top > max(before, after, _MIN_DELAY_Z * error)
    fits_without_delay = covariance[reach] > 0.8 * top
    if not is_clear_peak or fits_without_delay:
        return 0.0
    # The vertex of the parabola through the three values lies between two lags.
    curvature = 2 * top - before - after
    offset = (after - before) / (2 * curvature)
    return float(stored_s * (lags[peak] + offset))


def _choose_window_length(stored: _StoredRows, stored_s: float) -> float:
    """Return the longest multiple of the stored length that keeps most of the variation in the nodes' CPU usage.

    Longer windows average out noise and timing errors and are faster to fit, but must be shorter than the bursts.
    """
    shortest = int(np.ceil(_MIN_WINDOW_S / stored_s))
    window = _number_windows(stored.time, stored_s)
    n_windows = int(window.max()) + 1
    longest = min(int(_MAX_WINDOW_S / stored_s), n_windows // _ENOUGH_WINDOWS)
    if longest <= shortest:
        return stored_s * shortest
    node_cpu = stored.sum_by_node(stored.read("cpu_cores") * stored.seconds, window)

    def variance_within(multiple: int) -> float:
        groups = node_cpu[:, : n_windows // multiple * multiple].reshape(-1, multiple)
        return float(groups.var(axis=1).mean())

    # Daily cycles would dominate the total variance, so the reference is the variance within a few hours.
    allowed_loss = (1 - _MIN_VARIANCE_KEPT) * variance_within(24 * longest)
    for multiple in range(longest, shortest, -1):
        if variance_within(multiple) <= allowed_loss:
            return stored_s * multiple
    return stored_s * shortest


def _number_windows(time: Floats, window_s: float) -> Ids:
    """Number the windows from 0, and shorten long gaps so that arrays over all windows stay small."""
    window = (time // window_s).astype(np.int64)
    distinct = np.unique(window)
    gaps = np.diff(distinct, prepend=distinct[0])
    numbers = np.cumsum(np.minimum(gaps, _MAX_GAP_WINDOWS), dtype=np.int32)
    return numbers[np.searchsorted(distinct, window)]


def _find_busy_usage(workload: Ids, usage: Singles, n_workloads: int, min_usage: float) -> Floats:
    """Return the 90th percentile of each workload's usage, 0 if it is negligible, and NaN if it was not measured.

    If a workload is busy for less than a tenth of the time, that percentile describes its idle state. The percentile
    of the windows within its bursts is used instead.
    """
    values = usage.astype(np.float64)
    measured_workload = np.where(np.isnan(usage), -1, workload)
    p90, peak = grouped_quantiles(measured_workload, values, n_workloads, (0.9, 0.99)).T
    burst_level = peak / 4
    is_rarely_busy = p90 < burst_level
    in_burst = is_rarely_busy[workload] & (values >= burst_level[workload])
    bursts = grouped_quantiles(workload[in_burst], values[in_burst], n_workloads, (0.9,))[:, 0]
    busy = np.where(is_rarely_busy, bursts, p90)
    return np.where(busy < min_usage, 0.0, busy)


def _measure_warm_up(stored: _StoredRows, n_workloads: int) -> Singles:
    """Return ``exp(-age / warm-up time)`` for each row, and 0 for pods that are older than the history."""
    first = np.flatnonzero(np.diff(stored.pod, prepend=-1))
    start = stored.time[first] - stored.seconds[first] / 2
    lifetime = np.maximum.reduceat(stored.time, first) - start
    typical_lifetime = grouped_quantiles(stored.workload[first], lifetime, n_workloads, (0.5,))[:, 0]
    warm_up_s = np.minimum(_WARM_UP_SHARE * typical_lifetime, _MAX_WARM_UP_S)
    tolerance_s = (_MAX_MISSED_WINDOWS + 1) * stored.seconds[first]
    predates_history = start <= start.min() + tolerance_s
    start[predates_history] = -np.inf
    age_s = stored.time - start[stored.pod]
    return np.exp(-age_s / warm_up_s[stored.workload]).astype(np.float32)
