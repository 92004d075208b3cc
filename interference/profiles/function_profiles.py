"""Resource profiles of functions: measured from pod usage samples, or declared in workflows.

For each step, function and node, the usage of the function's pods, less their idle usage, is divided by the time that
its activations ran there. The usage of an adjacent idle step counts too, because counters can lag.
Quantiles over these steps are weighted by the running time. Memory is not a rate: it is the working set of one pod.

A share is an amount divided by a node's capacity. If nodes do not report it, the highest observed usage stands in for
it. A level rates a share as "low", "medium" or "high".
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Floats, Ints, Mask
from featurestore.arrow_conversion import to_codes, to_floats, to_ints, to_micros
from featurestore.numeric.grouping import join_as_of, search_in_groups
from featurestore.numeric.quantiles import grouped_quantiles
from featurestore.numeric.step_function import StepFunction
from interference.functions.attribution.pod_usage_samples import join_usage_to_pods
from interference.functions.features.activation_arrays import Activations
from pipeline.records import Workflow
from pipeline.workload_names import WorkloadName

RESOURCES = ("cpu", "memory", "network", "disk")
AMOUNTS = ("cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s")

#: The usage metrics that add up to each amount.
AMOUNT_METRICS: Mapping[str, tuple[str, ...]] = {
    "cpu_cores": ("cpu_cores",),
    "memory_bytes": ("memory_bytes",),
    "network_bytes_per_s": ("network_receive_bytes_per_s", "network_transmit_bytes_per_s"),
    "disk_bytes_per_s": ("disk_read_bytes_per_s", "disk_write_bytes_per_s"),
}
_METRIC_NAMES = pa.array([metric for metrics in AMOUNT_METRICS.values() for metric in metrics])

#: A step in which a function ran for a smaller share of the time counts only if its idle usage is steady enough.
_MIN_BUSY_SHARE = 0.02
#: Smaller `AMOUNTS` are low on any node: a tenth of a core, OpenWhisk's smallest memory size, and 1 MB/s.
SMALL_AMOUNTS = np.array([0.1, 128 * 2**20, 1e6, 1e6])
#: Starting a runtime takes up to about a CPU second. In a step with this much running time for each cold start, that
#: adds at most half of a small amount. A shorter step counts only if it used twice what its starts can explain, or
#: little even with them.
MIN_BUSY_S_PER_START = 20.0
#: Counters are read at intervals, so usage can appear this much before or after the activation that caused it.
_BLUR_US = 15_000_000
#: Lower bounds for what nodes do not report: a small virtual machine, gigabit Ethernet and a basic solid-state disk.
_MIN_CAPACITY = (2.0, 8.0 * 2**30, 125e6, 200e6)
#: Level thresholds are fitted to an evenly spaced sample of at most this many shares.
_MAX_THRESHOLD_VALUES = 200


@dataclass(frozen=True, slots=True)
class Profiles:
    """Measured CPU, memory, network and disk usage, with one row per function and node type.

    The float arrays have one column for each of `AMOUNTS`, and are NaN where nothing was measured.

    Attributes:
        function: Function code.
        node_type: Node type code, or -1 for all types together.
        p50: Median usage per second of running. For memory, the working set of one pod.
        p95: 95th percentile of the same.
        invocation: Median usage of one activation, in core-seconds or bytes.
        share: `p50` as a share of a node's capacity.
    """

    function: Ints
    node_type: Ints
    p50: Floats
    p95: Floats
    invocation: Floats
    share: Floats

    def notable_share(self, row: int | np.integer) -> Floats:
        """Return one row of `share` after `drop_small_amounts`."""
        return drop_small_amounts(self.share[row], self.p50[row])


def drop_small_amounts(share: Floats, amounts: Floats) -> Floats:
    """Set the share of each small amount to zero, so that it is neither dominant nor high among smaller ones."""
    return np.where(amounts < SMALL_AMOUNTS, 0.0, share)


def empty_profiles() -> Profiles:
    """Return a `Profiles` object without any measured function."""
    codes = np.zeros(0, np.int64)
    amounts = np.zeros((0, len(AMOUNTS)))
    return Profiles(codes, codes, amounts, amounts, amounts, amounts)


def measure_amounts(
    activations: Activations, placements: pa.Table, usage: pa.Table, step_us: int, is_old: Mask
) -> tuple[Profiles, Floats, Floats]:
    """Measure the usage of each function's newest version in absolute units, leaving `Profiles.share` as NaN.

    `is_old` marks the activations of older versions. They count only while the newest has no step of its own.

    Returns:
        The profiles, with the rows for all node types first. For each amount, the highest usage of one function on
        one node. For each function, the cores of its older versions, or NaN.
    """
    steps = _usage_by_step(activations, placements, usage, step_us)
    peak_usage = np.array([steps[amount].total.max(initial=0.0) for amount in AMOUNTS])
    n_functions = len(activations.functions)
    old_until = np.full(n_functions, -OPEN_END)
    np.maximum.at(old_until, activations.function[is_old], activations.end[is_old])
    cpu = steps["cpu_cores"]
    is_new = cpu.time - step_us >= old_until[cpu.function]
    old_until[np.bincount(cpu.function[is_new], minlength=n_functions) == 0] = -OPEN_END
    older = cpu.select(cpu.time - step_us < old_until[cpu.function])
    old_cores = _weighted_quantiles(older.function, older, n_functions)[:, 0]
    steps = {amount: step.select(step.time - step_us >= old_until[step.function]) for amount, step in steps.items()}
    # A key is a function and a node type. Slot 0 of each function is for all node types together.
    n_slots = len(activations.node_types) + 1
    n_keys = len(activations.functions) * n_slots
    quantiles = np.empty((n_keys, len(AMOUNTS), 2))
    for column, amount in enumerate(AMOUNTS):
        step = steps[amount]
        quantiles[:, column] = _weighted_quantiles(step.function * n_slots + step.node_type + 1, step, n_keys)
        quantiles[::n_slots, column] = _weighted_quantiles(step.function, step, len(activations.functions))
    keys = np.flatnonzero(np.isfinite(quantiles[:, :, 0]).any(axis=1))
    keys = keys[np.argsort(keys % n_slots > 0, kind="stable")]

    function, slot = np.divmod(keys, n_slots)
    p50 = quantiles[keys, :, 0]
    p95 = quantiles[keys, :, 1]
    seconds = _mean_execution(activations)[function] if len(function) else np.zeros(0)
    invocation = p50 * np.where(np.array(AMOUNTS) == "memory_bytes", 1.0, seconds[:, None])
    return Profiles(function, slot - 1, p50, p95, invocation, np.full_like(p50, np.nan)), peak_usage, old_cores


def read_declared_amounts(declared: pa.Table) -> Floats:
    """Return the amounts in imported profiles, shape (n_rows, 4), NaN where a row has none."""
    return np.column_stack([to_floats(declared[name]) for name in AMOUNTS])


def find_dominant_resource(share: Sequence[float] | Floats) -> str:
    """Return the resource whose share is at least 1.5 times every other, or else "mixed".

    The result is "none" if all measured shares are zero, and "" (unknown) if not even the CPU was measured then.
    """
    ranked = [(float(value), name) for value, name in zip(share, RESOURCES, strict=True) if np.isfinite(value)]
    ranked.sort(key=lambda pair: -pair[0])
    if not ranked or ranked[0][0] <= 0:
        return "none" if np.isfinite(share[0]) else ""
    if len(ranked) > 1 and ranked[0][0] < 1.5 * ranked[1][0] * (1 - 1e-9):  # Allow for rounding: 0.3 is 1.5 x 0.2.
        return "mixed"
    return ranked[0][1]


def find_highest_level(levels: Sequence[str]) -> str:
    """Return the only resource with the highest of some levels, or "mixed", or "none" if no level is above low."""
    for level in ("high", "medium"):
        if level in levels:
            return RESOURCES[levels.index(level)] if levels.count(level) == 1 else "mixed"
    return "none"


def fit_level_thresholds(share: Floats) -> Floats:
    """Fit the two thresholds between the levels of each resource, shape (4, 2), to shares of shape (n_functions, 4).

    The thresholds divide the log shares into the three groups with the least sum of squares (Fisher, J. Am. Statist.
    Assoc. 53 (1958) 789). With fewer than three distinct shares, they are a tenth and a third of a node.
    """
    thresholds = np.tile([0.1, 1 / 3], (len(RESOURCES), 1))
    for resource, shares in enumerate(share.T):
        values = np.log(np.unique(shares[np.isfinite(shares) & (shares > 0)]))
        if len(values) >= 3:
            thresholds[resource] = np.exp(_natural_breaks(values))
    return thresholds


def classify_levels(share: Floats, thresholds: Floats) -> list[str]:
    """Return the level of each of a function's shares, or "" if unknown. See `fit_level_thresholds`."""
    return [
        ("low", "medium", "high")[int(np.sum(value > limits))] if np.isfinite(value) else ""
        for value, limits in zip(share, thresholds, strict=True)
    ]


def read_declared_levels(workflows: pa.Table, functions: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the levels that workflows declare, by function and resource.

    A workflow action applies to the functions whose name, after the last "/", equals the action's name.
    """
    by_action: dict[str, list[str]] = {}
    for name in functions:
        by_action.setdefault(WorkloadName.parse(name).name, []).append(name)
    declared: dict[str, dict[str, str]] = {}
    for document in workflows["document"].to_pylist():
        for action in msgspec.json.decode(document, type=Workflow).actions:
            if action.performance_profile:
                declared |= dict.fromkeys(by_action.get(action.name, ()), action.performance_profile)
    return declared


def describe_declared_mismatches(functions: pa.Table, workflows: pa.Table) -> pa.Array:
    """Describe the declared levels that measurements contradict, for each row of a snapshot's functions table.

    An example is "cpu low, disk high". The string is empty if nothing differs or nothing was measured.
    """
    function_cluster, workflow_cluster = (table["cluster"].cast(pa.string()) for table in (functions, workflows))
    by_cluster = {
        cluster: read_declared_levels(
            workflows.filter(pc.equal(workflow_cluster, cluster)),
            functions.filter(pc.equal(function_cluster, cluster))["function"].to_pylist(),
        )
        for cluster in pc.unique(function_cluster).to_pylist()
    }
    descriptions = []
    for row in functions.select(["cluster", "function", "source", *RESOURCES]).to_pylist():
        declared = by_cluster[row["cluster"]].get(row["function"], {}) if row["source"] == "measured" else {}
        differing = [name for name in RESOURCES if declared.get(name) and row[name] and declared[name] != row[name]]
        descriptions.append(", ".join(f"{name} {declared[name]}" for name in differing))
    return pa.array(descriptions, pa.string())


def find_declared_mismatches(
    functions: pa.Array, measured: Profiles, thresholds: Floats, declared: Mapping[str, Mapping[str, str]]
) -> list[dict[str, str]]:
    """Return a record for each function and resource whose declared and measured levels differ."""
    mismatches = []
    for row in np.flatnonzero(measured.node_type < 0):
        name = functions[int(measured.function[row])].as_py()
        for resource, level in zip(RESOURCES, classify_levels(measured.notable_share(row), thresholds), strict=True):
            expected = declared.get(name, {}).get(resource, "")
            if expected and level and expected != level:
                mismatches.append({"function": name, "resource": resource, "declared": expected, "measured": level})
    return sorted(mismatches, key=lambda mismatch: (mismatch["function"], mismatch["resource"]))


def _natural_breaks(values: Floats) -> tuple[float, float]:
    """Return the two midpoints that divide sorted distinct values into three groups with the least sum of squares."""
    if len(values) > _MAX_THRESHOLD_VALUES:
        values = values[np.linspace(0, len(values) - 1, _MAX_THRESHOLD_VALUES).astype(np.int64)]
    sums = np.concatenate([[0], np.cumsum(values)])
    squares = np.concatenate([[0], np.cumsum(values**2)])

    def sum_of_squares(first: Ints | int, last: Ints | int) -> Floats:
        total: Floats = squares[last] - squares[first] - (sums[last] - sums[first]) ** 2 / (last - first)
        return total

    low, high = np.array(np.triu_indices(len(values) - 1, 1)) + 1
    best = np.argmin(sum_of_squares(0, low) + sum_of_squares(low, high) + sum_of_squares(high, len(values)))
    lower, upper = (float(values[cut - 1 : cut + 1].mean()) for cut in (low[best], high[best]))
    return lower, upper


class _StepUsage(NamedTuple):
    """The usage of one resource, with a row per function, node and sampling interval.

    `total` is the usage of all the function's pods on the node. `value` is per second of running, or per pod for
    memory.
    """

    function: Ints
    node_type: Ints
    value: Floats
    total: Floats
    busy_seconds: Floats
    time: Ints

    def select(self, rows: Mask) -> _StepUsage:
        return _StepUsage._make(column[rows] for column in self)


def _usage_by_step(
    activations: Activations, placements: pa.Table, usage: pa.Table, step_us: int
) -> Mapping[str, _StepUsage]:
    type_of_node = np.full(len(activations.nodes) + 1, -1, np.int64)
    type_of_node[activations.node[::-1]] = activations.node_type[::-1]  # The node's first activation wins.
    samples = _function_samples(activations, placements, usage)
    by_amount = {}
    for amount, metrics in AMOUNT_METRICS.items():
        rows = samples.filter(pc.is_in(samples["metric"], pc.index_in(pa.array(metrics), value_set=_METRIC_NAMES)))
        sums = rows.group_by(["function", "node", "at"]).aggregate([("value", "sum"), ("pod", "count_distinct")])
        function, node, time = (to_ints(sums[name], 0) for name in ("function", "node", "at"))
        total = to_floats(sums["value_sum"])
        seconds = _measure_busy_time(activations, function, node, time, step_us)
        pods = to_floats(sums["pod_count_distinct"])
        busy = seconds >= _MIN_BUSY_SHARE * step_us / 1e6
        if amount == "memory_bytes":
            value = total / pods
            busy = seconds > 0
        else:
            has_runs = seconds > 0
            owner = _find_owners(function * len(type_of_node) + node, time, has_runs, max(step_us, _BLUR_US))
            idle, upper = _estimate_idle(function, total / pods, has_runs, owner < 0).T * pods
            owner = np.where(owner < 0, np.arange(len(owner)), owner)
            per_second = (step_us / 1e6) / np.maximum(seconds, 1e-9)
            value = np.maximum(np.bincount(owner, total - np.nan_to_num(idle), len(owner)), 0.0) * per_second
            small = SMALL_AMOUNTS[AMOUNTS.index(amount)]
            busy |= has_runs & ((upper - idle) * per_second <= np.maximum(value, small) / 2)
            starts = _count_cold_starts(activations, function, node, time - step_us, time)
            np.maximum.at(starts, owner, starts.copy())
            runs_long = seconds >= MIN_BUSY_S_PER_START * starts
            exceeds_starts = value * seconds >= small * MIN_BUSY_S_PER_START * starts
            busy &= runs_long | exceeds_starts | (value < small)
        by_amount[amount] = _StepUsage(function, type_of_node[node], value, total, seconds, time).select(busy)
    return by_amount


def _find_owners(series: Ints, time: Ints, has_runs: Mask, reach_us: int) -> Ints:
    """Return the step whose runs may have caused each step's usage, or -1. Counters lag more often than they lead."""
    rows = np.append(np.flatnonzero(has_runs), -1)
    owner = np.full(len(time), -1)
    for lead_us in (reach_us, 0):
        nearest = rows[join_as_of(series[has_runs], time[has_runs], series, time + lead_us)]
        owner = np.where((nearest >= 0) & (np.abs(time[nearest] - time) <= reach_us), nearest, owner)
    return owner


def _estimate_idle(function: Ints, usage: Floats, has_runs: Mask, is_quiet: Mask) -> Floats:
    """Return for each step the usual and a high usage of an idle pod, shape (n_steps, 2), or NaN if it never idles.

    If all its idle steps are next to a run, they may hold that run's usage. The steps with runs then set a limit.
    """
    quiet, idle, busy = (
        grouped_quantiles(function[rows], usage[rows], int(function.max(initial=0)) + 1, (0.5, 0.85))[function]
        for rows in (is_quiet, ~has_runs, has_runs)
    )
    return np.where(np.isnan(quiet), np.minimum(idle, busy), quiet)


def _count_cold_starts(activations: Activations, function: Ints, node: Ints, since: Ints, until: Ints) -> Ints:
    """Count the cold starts of a function on a node whose usage may fall into a period, per query."""
    cold = np.flatnonzero(activations.cold & (activations.node >= 0))
    keys = activations.function[cold].astype(np.int64) * len(activations.nodes) + activations.drawn_node[cold]
    order = np.argsort(keys, kind="stable")
    wanted = function * len(activations.nodes) + node
    search = partial(search_in_groups, keys[order], activations.start[cold][order], wanted)
    return search(until + _BLUR_US, "left") - search(since - _BLUR_US, "left")


def _function_samples(activations: Activations, placements: pa.Table, usage: pa.Table) -> pa.Table:
    """Add function and node codes to usage samples. Drop those without either, or outside their pod's lifetime."""
    function = to_codes(placements["function"], activations.functions)
    node = to_codes(placements["node"], activations.nodes)
    row, pod = join_usage_to_pods(placements, usage)
    time = to_micros(usage["at"])[row]
    alive = (time > to_micros(placements["started"])[pod]) & (time <= to_micros(placements["ended"])[pod])
    valid = alive & (function[pod] >= 0) & (node[pod] >= 0)
    row = row[valid]
    pod = pod[valid]
    return pa.table(
        {
            "function": function[pod],
            "node": node[pod],
            "pod": pod,
            "metric": to_codes(usage["metric"], _METRIC_NAMES)[row],
            "at": time[valid],
            "value": to_floats(usage["value"])[row],
        }
    )


def _measure_busy_time(activations: Activations, function: Ints, node: Ints, until: Ints, step_us: int) -> Floats:
    """Return the seconds for which a function ran on a node in the step that ends at `until`, per query."""
    placed = np.flatnonzero(activations.node >= 0)
    n_nodes = len(activations.nodes)
    keys = activations.function[placed].astype(np.int64) * n_nodes + activations.drawn_node[placed]
    runs = pd.Series(keys).groupby(keys).indices if len(until) else {}
    seconds = np.zeros(len(until))
    for key, queries in pd.Series(until).groupby(function * n_nodes + node).indices.items():
        if key in runs:
            rows = placed[runs[key]]
            running = StepFunction.from_intervals(activations.start[rows], activations.end[rows], np.ones(len(rows)))
            seconds[queries] = running.mean(until[queries] - step_us, until[queries]) * step_us / 1e6
    return seconds


def node_capacity(specs: pa.Table, peak_usage: Floats, node_types: pa.Array) -> Floats:
    """Return the median CPU, memory, network and disk capacity of the nodes, shape (n_node_types + 1, 4).

    Row 0 covers all nodes, and the other rows one node type each.
    """
    node_type = to_codes(specs["node_type"], node_types)
    capacity = np.full((len(node_types) + 1, len(AMOUNTS)), np.nan)
    for column, amount in enumerate(AMOUNTS):
        reported = np.full(len(node_type), np.nan) if amount == "disk_bytes_per_s" else to_floats(specs[amount])
        for row in range(len(capacity)):
            values = reported[((node_type == row - 1) | (row == 0)) & np.isfinite(reported) & (reported > 0)]
            if len(values):
                capacity[row, column] = np.median(values)
            else:
                capacity[row, column] = max(_MIN_CAPACITY[column], float(peak_usage[column]))
    return capacity


def _mean_execution(activations: Activations) -> Floats:
    function = activations.function[activations.is_training_row]
    n_functions = len(activations.functions)
    count = np.bincount(function, minlength=n_functions)
    total = np.bincount(function, np.nan_to_num(activations.execution[activations.is_training_row]), n_functions)
    return np.where(count > 0, total / np.maximum(count, 1), np.nan)


def _weighted_quantiles(group: Ints, steps: _StepUsage, n_groups: int) -> Floats:
    """Return each group's time-weighted median and 95th percentile, shape (n_groups, 2), NaN for an empty group."""
    order = np.lexsort((steps.value, group))
    value = steps.value[order]
    cumulative = np.concatenate([[0.0], np.cumsum(steps.busy_seconds[order])])
    offsets = np.searchsorted(group[order], np.arange(n_groups + 1))
    present = np.flatnonzero(np.diff(offsets))
    first = offsets[present]
    stop = offsets[present + 1]
    quantiles = np.full((n_groups, 2), np.nan)
    for column, level in enumerate((0.5, 0.95)):
        target = cumulative[first] + level * (cumulative[stop] - cumulative[first])
        quantiles[present, column] = value[np.clip(np.searchsorted(cumulative, target) - 1, first, stop - 1)]
    return quantiles
