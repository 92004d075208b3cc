"""Regression covariates: what affects a function's duration, apart from other functions running on its node.

Covariates come in groups. A fixed group is not penalised. A random group has a normal prior whose variance is
estimated from the data, so it shrinks to zero if it explains nothing.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from featurestore.array_types import Floats, Ints
from featurestore.numeric.quantiles import sample_quantiles
from interference.functions.regression.covariates_jit import scan_earlier_activations
from interference.functions.regression.normal_equations import CovariateMatrix
from interference.functions.regression.slowdown_model import sum_design_rows
from interference.functions.types import VictimDesign

# The names of the groups are stored in the table `controls` and are keys in the JSON output of `explain`, so they
# must not change.
NODE_TYPE = "node type"  # The baseline duration on each type of node.
COLD_START = "cold start"  # Whether the activation had to initialise its container.
VERSION = "version"  # The function's version and resource limits.
TREND = "slow change"  # A piecewise linear trend over the training period.
NODE = "node"  # A constant offset for each node.
NODE_PERIOD = "spell of a node"  # An offset for each node in each period of the window.
CPU_THROTTLING = "CPU throttling"  # How much the pod was throttled at its CPU limit.
MEMORY_PRESSURE = "memory pressure"  # The pod's memory pressure.
STARTUPS = "cold starts on the node"  # How many runtimes were starting there.
NODE_SLOWNESS = "pace of the node"  # How slow the function's earlier and later activations on the node were.
NODE_LOAD = "load of the node"  # How many co-runners its previous and next activation on the node had.
FULL_NODE = "full node"  # How much more than the typical function this one suffers on a full node.
REQUEST = "rest of the request"  # How long the other activations of the request took, and whether they were near.
TIME_OF_DAY = "time of day"  # A daily cycle, as sines and cosines.
CLUSTER_LOAD = "load of the cluster"  # The number of activations running in the whole cluster.
PLACEBO = "same neighbours on other nodes"  # Each aggressor's number of activations in the whole cluster.

#: Prior standard deviation of the coefficients of each random group, in log duration. Other groups are fixed.
PRIOR_SD = {
    TREND: 0.05,
    NODE: 0.05,
    NODE_PERIOD: 0.05,
    STARTUPS: 0.3,
    NODE_SLOWNESS: 0.1,
    NODE_LOAD: 0.05,
    FULL_NODE: 0.03,
    REQUEST: 0.5,
    TIME_OF_DAY: 0.05,
    CLUSTER_LOAD: 0.05,
    PLACEBO: 0.007,
}

#: Durations are recorded in milliseconds, so a duration of zero is treated as half a millisecond.
_MIN_DURATION_S = 5e-4
_DAY_S = 86_400.0
#: The trend has one knot per this many activations, but at least the minimum number.
_ROWS_PER_KNOT = 25
_MIN_KNOTS = 6
#: Each node has one period per this many of its activations, up to the maximum number.
_ROWS_PER_PERIOD = 30
_MAX_PERIODS = 12
#: Quantiles of the node load above which a hinge column starts.
_LOAD_KNOTS = (0.6, 0.85, 0.95)
#: Time in which an activation's weight in the node slowness falls by a factor of e.
_SLOWNESS_DECAY_S = 300.0
#: The node slowness is shrunk towards zero as if this many normal activations had also been observed.
_SLOWNESS_PRIOR_ROWS = 6.0
#: Excess log durations are clipped at this many standard deviations.
_SLOWNESS_CLIP_SD = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Covariates:
    """The regressors other than overlaps, such as node type, cold start and load, for n activations.

    Attributes:
        matrix: The columns, shape (n, q). Node types come first and placebos last.
        groups: Column range of each group that is present, in column order.
        means: Mean of each sparse random column and 0 for all others, shape (q,). Subtracting the means would make
            these columns dense, so callers that need centred columns adjust their results instead.
        node_types: Node type code of each of the first columns.
        time_block: Time block of each activation, shape (n,).
        cluster_load: Mean number of activations in the whole cluster during each activation, if known.
        placebos: For each placebo column, the position of its function among the aggressors.
    """

    matrix: CovariateMatrix
    groups: dict[str, slice]
    means: Floats
    node_types: Ints
    time_block: Ints
    cluster_load: Floats | None
    placebos: Ints


@dataclass(frozen=True, slots=True)
class _SparseColumns:
    """A block of ``width`` sparse columns of the covariate matrix, such as a one-hot encoding.

    Each of the n rows stores the same number k of entries. `indices` holds their column numbers and `values` their
    values, with shape (n, k), or (n,) if k is 1.
    """

    width: int
    indices: Ints
    values: Floats


def log_durations(design: VictimDesign, rows: Ints) -> Floats:
    """Return the regression's response: the log of the execution time in seconds, as if the node was never full.

    The effect of a full node is taken from the whole cluster. One function's data can hardly separate it from
    interference, because both grow with the number of co-runners.
    """
    log_duration = np.log(np.maximum(design.execution[rows], _MIN_DURATION_S))
    return log_duration if design.saturation is None else log_duration - design.saturation[rows, 0]


def build_covariates(
    design: VictimDesign, rows: Ints, aggressors: Ints, n_blocks: int, *, follows_time: bool = True
) -> Covariates:
    """Build the covariates (node type, cold start, load, time) of a victim's activations.

    Args:
        design: The victim's training data.
        rows: Rows of the design to use. There must be at least one.
        aggressors: Functions whose cluster-wide concurrency, if the design has it, becomes a placebo column. There
            are no placebos if all rows are from one node.
        n_blocks: Number of time blocks into which the window is divided.
        follows_time: Whether to include the controls for time: `TREND`, `NODE_PERIOD` and `NODE_SLOWNESS`.
    """
    start = design.start[rows]
    cold = design.cold[rows]
    node_types, type_index = rank_codes(design.node_type[rows])
    nodes, node_index = rank_codes(design.node[rows])
    position = (start - start.min()) / max(float(np.ptp(start)), 1.0)
    time_block = np.minimum((position * n_blocks).astype(np.int64), n_blocks - 1)

    type_draws, node_draws = _index_draws(design, rows, nodes, node_index, type_index)
    sparse = {NODE_TYPE: _indicators(type_draws)}
    if cold.any() and not cold.all():
        sparse[COLD_START] = _contrasts(cold.astype(np.int64))
    if design.version is not None and np.ptp(design.version[rows]) > 0:
        sparse[VERSION] = _contrasts(rank_codes(design.version[rows])[1])
    n_fixed = sum(group.width for group in sparse.values())
    if follows_time:
        sparse[TREND] = _linear_spline(position, min(max(len(rows) // _ROWS_PER_KNOT, _MIN_KNOTS), n_blocks))
    if len(nodes) > 1:
        sparse[NODE] = _indicators(node_draws)
    n_periods = min(len(rows) // (_ROWS_PER_PERIOD * len(nodes)), _MAX_PERIODS)
    if n_periods > 1 and follows_time:
        sparse[NODE_PERIOD] = _indicators(rank_codes(node_index * n_periods + time_block * n_periods // n_blocks)[1])

    dense: dict[str, NDArray[np.floating]] = {
        **_pressure_columns(design, rows),
        **_request_columns(design, rows),
        **_node_columns(design, rows, node_index, 2 * type_index + cold),
    }
    if not follows_time:
        dense.pop(NODE_SLOWNESS, None)
    if design.saturation is not None and np.ptp(design.saturation[rows, 0]) > 1e-9:
        dense[FULL_NODE] = design.saturation[rows, :1]
    if np.ptp(start) > 1.5 * _DAY_S:
        angle = 2 * np.pi * (start % _DAY_S) / _DAY_S
        dense[TIME_OF_DAY] = np.column_stack([np.sin(angle), np.cos(angle), np.sin(2 * angle), np.cos(2 * angle)])
    concurrency = design.concurrency
    cluster_load = None if concurrency is None else concurrency.total[rows]
    placebos = np.zeros(0, np.int64)
    if concurrency is not None and cluster_load is not None and len(nodes) > 1:
        dense[CLUSTER_LOAD] = np.column_stack([cluster_load, np.sqrt(cluster_load)]) * cluster_load_scales(
            cluster_load
        )
        _, placebos, placebo_columns = np.intersect1d(aggressors, concurrency.columns, True, return_indices=True)
        dense[PLACEBO] = concurrency.per_function.take(rows, axis=0).take(placebo_columns, axis=1)

    matrix = CovariateMatrix(_stack_sparse(list(sparse.values())), _stack_centered(list(dense.values()), len(rows)))
    widths = [group.width for group in sparse.values()] + [columns.shape[1] for columns in dense.values()]
    offsets = np.cumsum([0, *widths]).tolist()
    groups = {name: slice(offsets[index], offsets[index + 1]) for index, name in enumerate([*sparse, *dense])}
    means = np.bincount(matrix.sparse.indices, matrix.sparse.data, matrix.n_columns) / len(rows)
    means[:n_fixed] = 0.0
    return Covariates(
        matrix=matrix,
        groups=groups,
        means=means,
        node_types=node_types,
        time_block=time_block,
        cluster_load=cluster_load,
        placebos=placebos,
    )


def baseline_durations(covariates: Covariates, coefficients: Floats) -> dict[int, float]:
    """Return the duration in seconds without interference for each node type, with random effects at their means."""
    log_baselines = coefficients[covariates.groups[NODE_TYPE]] + covariates.means @ coefficients
    return dict(zip(covariates.node_types.tolist(), np.exp(log_baselines).tolist(), strict=True))


def covariate_effects(covariates: Covariates, coefficients: Floats) -> dict[str, float]:
    """Return how much each group of covariates, such as cold start or time of day, varies the duration.

    The measure is the standard deviation of the group's contribution to the log duration.

    Node types and placebos are omitted because a fit reports them separately.
    """
    groups = {name: columns for name, columns in covariates.groups.items() if name not in (NODE_TYPE, PLACEBO)}
    by_group = np.zeros((len(coefficients), len(groups)))
    for index, (name, columns) in enumerate(groups.items()):
        # `log_durations` has already subtracted the effect of a full node once.
        by_group[columns, index] = coefficients[columns] + (name == FULL_NODE)
    return dict(zip(groups, covariates.matrix.dot(by_group).std(axis=0).tolist(), strict=True))


def cluster_load_scales(cluster_load: Floats) -> Floats:
    """Return the factors that standardise two regressors: the cluster load and its square root.

    The load is the number of running activations. After scaling, both columns have the same slope at the mean load.
    """
    spread = max(float(cluster_load.std()), 1e-6)
    return np.array([1.0 / spread, 2 * np.sqrt(cluster_load.mean()) / spread])


def rank_codes(codes: Ints) -> tuple[Ints, Ints]:
    """Return the distinct codes and each code's index among them, like `numpy.unique` but in linear time."""
    lowest = codes.min()
    present = np.bincount(codes - lowest) > 0
    return np.flatnonzero(present) + lowest, (np.cumsum(present) - 1)[codes - lowest]


def _index_draws(
    design: VictimDesign, rows: Ints, nodes: Ints, node_index: Ints, type_index: Ints
) -> tuple[Ints, Ints]:
    """Return the type index and node index of each row's possible nodes, shape (n, n_draws), or (n,) if certain.

    A node that is never the most likely one has no column, and is replaced by the row's most likely node.
    """
    if design.node_draws is None:
        return type_index, node_index
    draws = design.node_draws[rows]
    index = np.minimum(np.searchsorted(nodes, draws), len(nodes) - 1)
    is_other = (nodes[index] == draws) & (index != node_index[:, None])
    type_of_node = np.zeros(len(nodes), np.int64)
    type_of_node[node_index] = type_index
    return np.where(is_other, type_of_node[index], type_index[:, None]), np.where(
        is_other, index, node_index[:, None]
    )


def _indicators(index: Ints) -> _SparseColumns:
    """Return one indicator column per category. If a row lists several categories, they share its weight."""
    return _SparseColumns(int(index.max()) + 1, index, np.full(index.shape, len(index) / index.size))


def _contrasts(index: Ints) -> _SparseColumns:
    """Return one indicator column per category except category 0, which is the reference."""
    return _SparseColumns(int(index.max()), np.maximum(index - 1, 0), (index > 0).astype(np.float64))


def _linear_spline(position: Floats, n_knots: int) -> _SparseColumns:
    """Return a piecewise linear basis with equally spaced knots, for positions between 0 and 1."""
    fraction, whole = np.modf(position * (n_knots - 1))
    left = whole.astype(np.int64)
    knots = np.column_stack([left, np.minimum(left + 1, n_knots - 1)])
    return _SparseColumns(n_knots, knots, np.column_stack([1.0 - fraction, fraction]))


def _stack_sparse(groups: list[_SparseColumns]) -> csr_array:
    offsets = np.cumsum([0, *(group.width for group in groups)])
    indices = np.column_stack([group.indices + offset for group, offset in zip(groups, offsets, strict=False)])
    values = np.column_stack([group.values for group in groups])
    n, entries_per_row = indices.shape
    matrix = csr_array((values.ravel(), indices.ravel(), np.arange(n + 1) * entries_per_row), shape=(n, offsets[-1]))
    if entries_per_row > 2 * len(
        groups
    ):  # Draws of an uncertain node repeat columns, which would slow down products.
        matrix.sum_duplicates()
    return matrix


def _stack_centered(groups: list[NDArray[np.floating]], n: int) -> Floats:
    columns = np.ascontiguousarray(np.hstack([np.zeros((n, 0)), *groups]), np.float64)
    columns -= columns.mean(axis=0)
    return columns


def _pressure_columns(design: VictimDesign, rows: Ints) -> dict[str, Floats]:
    """Return the throttling, the memory pressure and the starting runtimes, if they vary. A gap gets the mean."""
    columns = {}
    by_name = {CPU_THROTTLING: design.throttled, MEMORY_PRESSURE: design.pressure, STARTUPS: design.startups}
    for name, series in by_name.items():
        if series is None:
            continue
        values = series[rows]
        measured = values[np.isfinite(values)]
        if len(measured) and np.ptp(measured) > 1e-9:
            columns[name] = np.where(np.isfinite(values), values, measured.mean())[:, None]
    return columns


def _request_columns(design: VictimDesign, rows: Ints) -> dict[str, Floats]:
    """Return what the rest of its request says about each activation, if that varies."""
    if design.input_size is None or design.meets_own_request is None:
        return {}
    size = design.input_size[rows]
    columns = np.column_stack([np.nan_to_num(size), np.isfinite(size), design.meets_own_request[rows]])
    return {REQUEST: columns} if np.ptp(columns, axis=0).any() else {}


def _node_columns(design: VictimDesign, rows: Ints, node_index: Ints, category: Ints) -> dict[str, Floats]:
    """Build two regression covariates that describe how slow and how busy the node was around each activation.

    Both come from the same function's earlier and later activations on that node. The slowness is a time-weighted
    mean of their log durations, relative to the mean for their node type and cold or warm start. The load is the mean
    number of activations that ran concurrently with the previous and the next one.

    Neither uses the activation itself or any that overlaps it. Its own load would absorb the slowdowns that the
    regression estimates, and overlapping activations depend on its duration, the response.

    The slowness must not get a negative coefficient. Within one burst of runs, the mean of the others falls exactly
    as the activation's own duration rises. That would explain all noise, and turn the differences between bursts
    into slowdowns.
    """
    start = design.start[rows]
    end = design.end[rows]
    log_duration = log_durations(design, rows)
    excess = log_duration - np.bincount(category, log_duration)[category] / np.bincount(category)[category]
    limit = _SLOWNESS_CLIP_SD * np.sqrt(np.mean(excess**2))
    excess = np.clip(excess, -limit, limit)

    by_start = np.argsort(start, kind="stable")
    by_end = np.argsort(end, kind="stable")
    previous, earlier = _scan_earlier(start, end, node_index, by_start, by_end, excess)
    # Reversing time turns the later activations into earlier ones.
    following, later = _scan_earlier(-end, -start, node_index, by_end[::-1].copy(), by_start[::-1].copy(), excess)
    slowness = (earlier[:, 0] + later[:, 0]) / (earlier[:, 1] + later[:, 1] + _SLOWNESS_PRIOR_ROWS)

    load = sum_design_rows(design, design.values)[rows]
    adjacent = np.stack([previous, following])
    n_adjacent = (adjacent >= 0).sum(axis=0)
    total_load = np.where(adjacent >= 0, load[adjacent], 0.0).sum(axis=0)
    nearby_load = np.where(n_adjacent > 0, total_load / np.maximum(n_adjacent, 1), load.mean())

    columns = {}
    if np.ptp(slowness) > 1e-9:
        columns[NODE_SLOWNESS] = slowness[:, None]
    if np.ptp(nearby_load) > 1e-9:
        columns[NODE_LOAD] = np.maximum(nearby_load[:, None] - sample_quantiles(nearby_load, _LOAD_KNOTS), 0.0)
    return columns


def _scan_earlier(
    start: Floats, end: Floats, node: Ints, by_start: Ints, by_end: Ints, value: Floats
) -> tuple[Ints, Floats]:
    """Run `scan_earlier_activations`, and return the previous activations and the decaying sums of `value`."""
    previous = np.empty(len(start), np.int64)
    sums = np.zeros((len(start), 4))
    latest_on_node = np.full(node.max() + 1, -1)
    scan_earlier_activations(
        start, end, node, by_start, by_end, value, _SLOWNESS_DECAY_S, latest_on_node, previous, sums
    )
    return previous, sums
