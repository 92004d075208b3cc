"""The functions of a cluster as arrays for the placement rules: names, resource usage, durations and slowdowns."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import compress
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Hashes, Ids, Ints, Mask
from featurestore.co_runner_hashes import hash_functions
from pipeline.function_names import FunctionIndex, mangle, normalize_key
from pipeline.objects.workloads import KINDS
from pipeline.records import Workflow, WorkflowAction
from pipeline.workload_names import WorkloadName
from rules.view.memo import Memo

RESOURCES: Final = ("cpu", "memory", "network", "disk")
LEVELS: Final = ("low", "medium", "high")

HIGH = 3
MEDIUM = 2
LOW = 1
IMPORTANCE: Final = {"high": HIGH, "medium": MEDIUM, "low": LOW}

#: The optimization goal that asks for low interference.
PERFORMANCE: Final = "performance"

#: The slowdown that is assumed for an interfering pair if the snapshot contains none.
DEFAULT_SLOWDOWN: Final = 0.25
#: Placement avoids the culprit of repeated incidents as much as a neighbour that doubles the latency.
INCIDENT_WEIGHT: Final = 1.0

#: The value of `Pairs.type_of` for an estimate that applies to every node type.
ALL_NODE_TYPES: Final = -1
#: The value of `Pairs.type_of` for an estimate whose node type no current node has.
ABSENT_NODE_TYPE: Final = -2
#: Marks a missing timestamp in an array of epoch microseconds.
MISSING_TIME: Final = int(np.iinfo(np.int64).min)

#: Weight of the typical node type factor, in activations. On a log scale, the factors of different functions have a
#: standard deviation of about 0.13 and single activations one of about 0.45. A difference between two node types has
#: two such errors, which gives 2 * (0.45 / 0.13)^2 = 24, rounded up for unequal weights.
PRIOR_ACTIVATIONS: Final = 30.0

#: From this probability, a pair's estimated slowdown is the one given that the pair interferes.
_INTERFERENCE_PROBABILITY: Final = 0.5

_NO_ROWS: Final[Ints] = np.zeros(0, dtype=np.int64)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def action_of(function: str) -> str:
    """Return the action of ``namespace/[package/]action``."""
    return WorkloadName.parse(function).name


def namespace_of(function: str) -> str:
    """Return the OpenWhisk namespace of ``namespace/[package/]action``, or an empty string for a bare action."""
    return WorkloadName.parse(function).namespace


def group_indices(keys: Iterable[str | None]) -> dict[str, tuple[int, ...]]:
    """Map each key to the positions at which it occurs, ignoring None."""
    positions: dict[str, list[int]] = {}
    for position, key in enumerate(keys):
        if key is not None:
            positions.setdefault(key, []).append(position)
    return {key: tuple(group) for key, group in positions.items()}


def workflow_annotation_values(workflow: Workflow, key: str) -> list[object]:
    """Return the values of a workflow's annotations with this key, ignoring case, punctuation and any prefix."""
    normalized = normalize_key(key)
    return [value for name, value in workflow.annotations.items() if normalize_key(name) == normalized]


def declared_goal(workflow: Workflow, action: WorkflowAction) -> str:
    """Return the optimization goal of an action, or else of its workflow, in lower case. It may be empty."""
    return action.optimization_goal or _first_annotation_value(workflow, "optimizationGoal")


def declared_importance(workflow: Workflow, action: WorkflowAction) -> str:
    """Return the importance of an action, or else of its workflow, in lower case. It may be empty."""
    return action.importance or _first_annotation_value(workflow, "importance")


def parse_importance(level: str) -> int:
    """Convert an importance name, in any case, to `HIGH`, `MEDIUM` or `LOW`. An unknown one is `MEDIUM`."""
    return IMPORTANCE.get(level.lower(), MEDIUM)


def _first_annotation_value(workflow: Workflow, key: str) -> str:
    values = (str(value or "").strip().lower() for value in workflow_annotation_values(workflow, key))
    return next(filter(None, values), "")


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Functions:
    """The functions of one cluster. Every array has one entry per function, in the order of `names`.

    Other workloads that the model knows are listed too, so that the same rules apply to them. The lookups by action
    and by pod name omit them.

    Attributes:
        names: The functions in the snapshot, followed by functions that only have running pods.
        index: Maps each name to its position.
        name_index: Finds functions by pod name or by OpenWhisk's labels.
        by_action: Maps an action name to its functions.
        by_pod_suffix: Maps the last part of a pod name to functions that have no namespace.
        levels: Usage level for each of `RESOURCES`, from 0 (low) to 2 (high) or -1 (unknown), shape (n, 4).
        dominant: Position of the dominant resource in `RESOURCES`, or -1.
        activations: Number of activations that the model was trained on.
        p50: Median duration over all node types in milliseconds, or NaN.
        sensitivity: The mean slowdown next to one activation of another function, or NaN.
        pressure: The slowdown that the function causes, relative to the average function, or NaN.
        dimensions: The sensitivity and the pressure by dimension, or NaN, shape (n, 2, 4).
        importance: `HIGH`, `MEDIUM` or `LOW`.
        strict: Whether the function has goal Performance and importance High.
        hashes: The function's contribution to the hash that identifies the set of functions on a node.
        is_workload: Whether the entry is an owner of pods, such as a Deployment, and not a function with bare pods.
        runs_functions: Whether the entry is a function, or a workload whose pods run functions.
        counts_pods: Whether each pod counts as one activation, because no single function's concurrency applies.
    """

    names: Sequence[str]
    index: Mapping[str, int]
    name_index: FunctionIndex
    by_action: Mapping[str, tuple[int, ...]]
    by_pod_suffix: Mapping[str, tuple[int, ...]]
    levels: npt.NDArray[np.int8]
    dominant: npt.NDArray[np.int8]
    activations: Ints
    p50: Floats
    sensitivity: Floats
    pressure: Floats
    dimensions: Floats
    importance: npt.NDArray[np.int8]
    strict: Mask
    hashes: Hashes
    is_workload: Mask
    runs_functions: Mask
    counts_pods: Mask

    def __len__(self) -> int:
        return len(self.names)

    def find_by_action(self, action: str, namespace: str = "") -> tuple[int, ...]:
        """Return the functions with this action name. If a namespace is given, exclude those of other namespaces."""
        matches = self.by_action.get(action, ())
        if not namespace:
            return matches
        return tuple(match for match in matches if namespace_of(self.names[match]) in (namespace, ""))


def index_functions(
    names: Sequence[str],
    *,
    name_index: FunctionIndex,
    levels: npt.NDArray[np.int8],
    dominant: npt.NDArray[np.int8],
    activations: Ints,
    p50: Floats,
    sensitivity: Floats,
    pressure: Floats,
    dimensions: Floats,
    workflows: Iterable[Workflow],
    is_workload: Mask,
    runs_functions: Mask,
    counts_pods: Mask,
    hashes: Hashes,
) -> Functions:
    """Build the table of functions from their resource usage arrays, adding name lookups and declared importance."""
    functions = [None if other else name for name, other in zip(names, is_workload.tolist(), strict=True)]
    by_action = group_indices(name and action_of(name) for name in functions)
    importance, strict = _importance_columns(len(names), by_action, workflows)
    return Functions(
        names=names,
        index={name: position for position, name in enumerate(names)},
        name_index=name_index,
        by_action=by_action,
        by_pod_suffix=group_indices(None if name is None or "/" in name else mangle(name) for name in functions),
        levels=levels,
        dominant=dominant,
        activations=activations,
        p50=p50,
        sensitivity=sensitivity,
        pressure=pressure,
        dimensions=dimensions,
        importance=importance,
        strict=strict,
        hashes=hashes * ~counts_pods,  # Past durations are stored by the set of co-running functions only.
        is_workload=is_workload,
        runs_functions=runs_functions,
        counts_pods=counts_pods,
    )


def with_importance(functions: Functions, workflows: Iterable[Workflow]) -> Functions:
    """Return a copy of the functions with the importance that the workflows declare."""
    importance, strict = _importance_columns(len(functions), functions.by_action, workflows)
    return replace(functions, importance=importance, strict=strict)


def with_unlearned(functions: Functions, names: Iterable[str], workflows: Iterable[Workflow]) -> Functions:
    """Append functions that have pods but are unknown to the model, with empty resource profiles."""
    new = tuple(dict.fromkeys(name for name in names if name and name not in functions.index))
    if not new:
        return functions
    unknown = np.full(len(new), np.nan)
    is_workload = np.array([WorkloadName.parse(name).kind in KINDS for name in new])  # See `Workloads.find`.
    return index_functions(
        (*functions.names, *new),
        name_index=functions.name_index.extended(compress(new, ~is_workload)),
        levels=np.concatenate((functions.levels, np.full((len(new), len(RESOURCES)), -1, dtype=np.int8))),
        dominant=np.concatenate((functions.dominant, np.full(len(new), -1, dtype=np.int8))),
        activations=np.concatenate((functions.activations, np.zeros(len(new), dtype=np.int64))),
        p50=np.concatenate((functions.p50, unknown)),
        sensitivity=np.concatenate((functions.sensitivity, unknown)),
        pressure=np.concatenate((functions.pressure, unknown)),
        dimensions=np.pad(functions.dimensions, ((0, len(new)), (0, 0), (0, 0)), constant_values=np.nan),
        workflows=workflows,
        is_workload=np.concatenate((functions.is_workload, is_workload)),
        runs_functions=np.concatenate((functions.runs_functions, np.ones(len(new), np.bool_))),
        counts_pods=np.concatenate((functions.counts_pods, is_workload)),
        hashes=np.concatenate((functions.hashes, hash_functions(new))),
    )


def _importance_columns(
    size: int, by_action: Mapping[str, tuple[int, ...]], workflows: Iterable[Workflow]
) -> tuple[npt.NDArray[np.int8], Mask]:
    """Return each function's declared importance, and whether it may get required anti-affinity."""
    importance = np.full(size, MEDIUM, dtype=np.int8)
    strict = np.zeros(size, dtype=np.bool_)
    for workflow in workflows:
        for action in workflow.actions:
            matches = by_action.get(action_of(action.name), ())
            if len(matches) == 1:  # An ambiguous action name is ignored.
                level = parse_importance(declared_importance(workflow, action))
                importance[matches[0]] = level
                strict[matches[0]] = level == HIGH and declared_goal(workflow, action) == PERFORMANCE
    return importance, strict


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class _RowsByFunction:
    """Base of tables that are sorted by function. Rows ``start[f]`` to ``start[f + 1]`` belong to function f."""

    start: Ints

    def rows_of(self, function: int) -> slice:
        """Return the range of table rows that belong to a function. It is empty if the function has no data."""
        if function + 1 >= len(self.start):
            return slice(0, 0)
        return slice(int(self.start[function]), int(self.start[function + 1]))


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Latencies(_RowsByFunction):
    """Median durations per function and node, and per function and node type.

    Attributes:
        node: The node's index, or -1 if the row covers a whole node type.
        type_of: The node type's index, or -1 if no current node has that type.
        activations: Number of activations behind the median.
        p50: The median in milliseconds.
        p95: The 95th percentile in milliseconds.
    """

    node: Ids
    type_of: Ids
    activations: Ints
    p50: Floats
    p95: Floats


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class CoRunnerLatencies(_RowsByFunction):
    """Median durations of each function per node or node type, for each set of other functions that ran there."""

    node: Ids
    type_of: Ids
    co_runner_set: Ints
    activations: Ints
    p50: Floats


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Baselines(_RowsByFunction):
    """The effect of the node type on each function's duration without interference.

    Attributes:
        type_of: The node type's index.
        log_offset: How much longer than a typical function this one takes on the node type, on a log scale.
        type_log_factor: The log factor of each node type for a typical function, shape (n_types,).
        typical_ms: Each function's duration on a node type of factor 1, or NaN, shape (n_functions,).
        multipliers: The factor on each function's slowdowns on each node type. The last row is that of a typical
            function, and is the only one if node types are not known to matter.
    """

    type_of: Ids
    log_offset: Floats
    type_log_factor: Floats
    typical_ms: Floats
    multipliers: Floats

    def get_multipliers(self, function: Ints | Ids | int, type_of: Ids) -> Floats:
        """Return how much more than on its average node a function suffers from any neighbour on a node type."""
        return np.asarray(self.multipliers[np.minimum(function, len(self.multipliers) - 1), type_of])


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class LatencyTables:
    """Past durations of functions: medians, medians per set of co-runners, and baselines per node type."""

    medians: Latencies
    by_co_runners: CoRunnerLatencies
    baselines: Baselines


def shrink_baselines(
    function: Ids,
    type_of: Ids,
    baseline_ms: Floats,
    activations: Floats,
    n_functions: int,
    n_types: int,
    multiplier: Floats,
) -> Baselines:
    """Estimate each function's relative duration per node type, shrunk towards the median of all functions.

    The arrays have one row per function and node type, sorted by function. `baseline_ms`, the fitted duration without
    interference, is used in place of the median, which also reflects the co-runners on a node type. The median factor
    has the weight of `PRIOR_ACTIVATIONS` activations. A missing `multiplier` becomes the median of its node type.
    """
    log_baseline = np.log(baseline_ms)
    types_per_function = np.bincount(function, minlength=n_functions)
    mean = np.bincount(function, log_baseline, n_functions) / np.maximum(types_per_function, 1)
    typical = _median_by_type(type_of, log_baseline - mean[function], types_per_function[function] > 1, n_types)
    residual = log_baseline - typical[type_of]
    weight = np.maximum(activations, 1.0)
    total_weight = np.maximum(np.bincount(function, weight, n_functions), 1.0)
    centre = np.bincount(function, residual * weight, n_functions) / total_weight
    is_known = multiplier > 0
    multipliers = np.ones((1, max(n_types, 1)))
    if is_known.any():
        by_type = np.exp(_median_by_type(type_of, np.log(multiplier), is_known, n_types))
        multipliers = np.tile(by_type, (n_functions + 1, 1))
        multipliers[function[is_known], type_of[is_known]] = multiplier[is_known]
    return Baselines(
        start=np.searchsorted(function, np.arange(n_functions + 1)),
        type_of=type_of,
        log_offset=(residual - centre[function]) * weight / (weight + PRIOR_ACTIVATIONS),
        type_log_factor=typical,
        typical_ms=np.where(types_per_function > 0, np.exp(centre), np.nan),
        multipliers=multipliers,
    )


def _median_by_type(type_of: Ids, values: Floats, selected: Mask, n_types: int) -> Floats:
    """Group the `selected` entries of `values` by node type, and return each type's median, or 0 if it has none."""
    order = np.lexsort((values, type_of))
    order = order[selected[order]]
    bounds = np.searchsorted(type_of[order], np.arange(n_types + 1))
    first = bounds[:-1]
    count = np.diff(bounds)
    medians = np.zeros(n_types)
    present = count > 0
    low, high = (order[first[present] + offset] for offset in ((count[present] - 1) // 2, count[present] // 2))
    medians[present] = (values[low] + values[high]) / 2.0
    return medians


class PairSlowdown(msgspec.Struct, frozen=True, gc=False):
    """The estimated slowdown of one function (the victim) by another (the aggressor), with its supporting data.

    A slowdown of 0.25 means 25 % longer. An empty node type means all node types. `signal` is ``latency`` or
    ``cpu_pressure`` for an estimate from time windows, and empty for one from activations.
    """

    victim: str
    aggressor: str
    status: str
    slowdown: float
    low: float
    high: float
    probability: float
    effective_overlaps: float
    node_type: str
    period_start: datetime | None
    period_end: datetime | None
    signal: str = ""


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Pairs:
    """All pairs, sorted by victim.

    Arrays that are not described here are columns of the snapshot's pair table.

    Attributes:
        names: The function names that `victim` and `aggressor` index.
        type_names: The node type names that `type_name` indexes.
        type_of: Index into the view's node types, or `ALL_NODE_TYPES` or `ABSENT_NODE_TYPE`.
        status: The status names that `status_of` indexes.
        signals: The signal names that `signal_of` indexes. The first is empty, for estimates from activations.
        period_start: Start of the training period in epoch microseconds, or `MISSING_TIME`.
        period_end: End of the training period, likewise.
        weight: What placement weighs: the slowdown or, for repeated incidents, `INCIDENT_WEIGHT`. It is never shown.
        usable: Whether the pair has repeated incidents, or a finite slowdown that is tested or computed.
        found: Whether its verdict is found.
        victim_start: The first row of each victim.
        by_aggressor: The rows, ordered by aggressor.
        aggressor_start: The first position of each aggressor in `by_aggressor`.
        memo: Results that depend on the pairs and on the functions' importance.
    """

    names: Sequence[str]
    type_names: tuple[str, ...]
    victim: Ids
    aggressor: Ids
    type_of: Ids
    type_name: Ids
    status: tuple[str, ...]
    status_of: Ids
    signals: tuple[str, ...]
    signal_of: Ids
    slowdown: Floats
    low: Floats
    high: Floats
    probability: Floats
    overlaps: Floats
    period_start: Ints
    period_end: Ints
    weight: Floats
    usable: Mask
    found: Mask
    victim_start: Ints
    aggressor_start: Ints
    by_aggressor: Ids
    memo: Memo = field(default_factory=Memo)

    def __len__(self) -> int:
        return len(self.victim)

    def rows_as_victim(self, function: int) -> Ints:
        """Return the rows in which a function is the victim."""
        if function + 1 >= len(self.victim_start):
            return _NO_ROWS
        return np.arange(self.victim_start[function], self.victim_start[function + 1])

    def rows_as_aggressor(self, function: int) -> Ints:
        """Return the rows in which a function is the aggressor."""
        if function + 1 >= len(self.aggressor_start):
            return _NO_ROWS
        rows = self.by_aggressor[self.aggressor_start[function] : self.aggressor_start[function + 1]]
        return rows.astype(np.int64)

    def expected_slowdown(self, rows: Ints, functions: Functions) -> Floats:
        """Return the non-negative slowdown of each pair, averaged over the cases that it interferes or not.

        A pair that probably interferes has its estimated slowdown if it does, and none otherwise. Any other pair has
        its estimated slowdown if it does not interfere, and at least `typical_slowdown` if it does.

        The estimate of such an unlikely pair is shrunk towards zero, which hides many small slowdowns. If its factors
        are known, it gets at least the mean of that estimate and their product, but no more than its interval allows.
        """
        slowdown = np.maximum(self.weight[rows], 0.0)
        probability = np.nan_to_num(self.probability[rows], nan=1.0)  # A computed share counts in full.
        probable = probability >= _INTERFERENCE_PROBABILITY
        if_interfering = np.where(probable, slowdown, np.maximum(slowdown, self.typical_slowdown))
        mixed = if_interfering * probability + np.where(probable, 0.0, slowdown) * (1.0 - probability)
        products = functions.dimensions[self.victim[rows], 0] * functions.dimensions[self.aggressor[rows], 1]
        raised = np.fmax(mixed, (slowdown + products.sum(axis=1)) / 2.0)
        return np.where(probable, mixed, np.fmin(raised, np.maximum(self.high[rows], slowdown)))

    @property
    def typical_slowdown(self) -> float:
        """The mean slowdown of the pairs that probably interfere, or `DEFAULT_SLOWDOWN` if there are none."""
        return self.memo.get_or_compute("typical slowdown", self._compute_typical_slowdown)

    def _compute_typical_slowdown(self) -> float:
        probable = self.usable & (self.probability >= _INTERFERENCE_PROBABILITY)
        return float(np.maximum(self.slowdown[probable], 0.0).mean()) if probable.any() else DEFAULT_SLOWDOWN

    def evidence(self, row: int) -> PairSlowdown:
        """Return one row's slowdown estimate, with its interval and supporting data, for use in explanations."""
        return PairSlowdown(
            victim=self.names[self.victim[row]],
            aggressor=self.names[self.aggressor[row]],
            status=self.status[self.status_of[row]],
            slowdown=float(self.slowdown[row]),
            low=float(self.low[row]),
            high=float(self.high[row]),
            probability=float(self.probability[row]),
            effective_overlaps=float(self.overlaps[row]),
            node_type=self.type_names[self.type_name[row]],
            period_start=_to_datetime(int(self.period_start[row])),
            period_end=_to_datetime(int(self.period_end[row])),
            signal=self.signals[self.signal_of[row]],
        )


def _to_datetime(microseconds: int) -> datetime | None:
    return None if microseconds == MISSING_TIME else _EPOCH + timedelta(microseconds=microseconds)
