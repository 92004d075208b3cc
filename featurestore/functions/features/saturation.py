"""Separate "this node is full" from "these two functions interfere".

Each running activation demands a share of its node. While the shares add up to more than 1, the node is full and all
activations advance at the inverse of that sum (processor sharing). The log of the factor by which this lengthens an
activation is subtracted before the regression, so that the functions that happened to fill the node are not blamed.

Demands and capacities are fitted to the durations, because limits and requests are often missing or far from the real
usage. All functions are pooled, and each one's response to its co-runners is removed first. What identifies a
full node is therefore the bend: no effect up to the capacity, and a growing effect beyond it.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
from scipy import sparse, special

from featurestore.array_types import Floats, Ids, Ints, Mask
from featurestore.arrow_conversion import factorize_rows
from featurestore.functions.features.exposure import sweep_exposure, to_matrix
from featurestore.numeric.grouping import group_by_code
from featurestore.numeric.linalg import Cholesky
from featurestore.numeric.step_function import StepFunction

#: The fit uses whole node-hours with about this many activations, and at most this many functions as victims.
_SAMPLE_ROWS = 30_000
_MAX_VICTIMS = 60
_MIN_VICTIM_ROWS = 50
_HOUR_US = 3_600_000_000
#: Starting values for the capacity, in typical activations.
_CAPACITIES = np.geomspace(2.0, 256.0, 22)
#: A starting value is refined if the durations follow this share of the predicted log factor, by this many standard
#: errors.
_MIN_START_RESPONSE = 0.3
_MIN_RESPONSE_SE = 5.0
#: The refined fit needs this response. Strong interference between most pairs can mimic a weaker one.
_MIN_RESPONSE = 0.9
#: Prior standard deviations of a slowdown, and of the log of a demand or capacity.
_SLOWDOWN_SD = 0.2
_LOG_SIZE_SD = 0.4
#: The response to one co-runner has the shape that this slowdown would give.
_TYPICAL_SLOWDOWN = 0.5
_ITERATIONS = 6
_MAX_STEP = 0.3


@dataclass(frozen=True, slots=True)
class NodeCapacity:
    """Each activation's demand on its node.

    Attributes:
        demand: Demand of each function, relative to a typical one, shape (n_functions,).
        capacity: Capacity of each node type in the same unit. The last element is for an unknown type.
        response: The share of the predicted log factor by which durations actually grow.
    """

    demand: Floats
    capacity: Floats
    response: float = 1.0

    def shares(self, function: Ids, node_type: Ids) -> Floats:
        """Return the share of its node that each activation demands."""
        return self.demand[function] / self.capacity[node_type]

    def expected_slowdown(self, node: Ids, function: Ids, node_type: Ids, running: Floats) -> Floats:
        """Return by how much a full node would slow down one more typical activation, by node code.

        Each row gives a function's mean number of running activations on a node. Their number is assumed to vary as
        in a Poisson distribution, and the total demand is approximated by a normal distribution.
        """
        share = self.shares(function, node_type)
        own_share = np.zeros(node.max(initial=-1) + 1)
        own_share[node] = 1.0 / self.capacity[node_type]
        excess = np.bincount(node, running * share) + own_share - 1.0
        spread = np.sqrt(np.bincount(node, running * share**2)) + 1e-9
        z = excess / spread
        mean_excess = excess * special.ndtr(z) + spread * np.exp(-0.5 * z**2) / np.sqrt(2 * np.pi)
        slowdown: Floats = np.expm1(self.response * np.log1p(mean_excess))
        return slowdown


@dataclass(frozen=True, slots=True)
class Executions:
    """The columns of `Activations` that `fit_capacity` needs, in order of start time."""

    function: Ids
    node: Ids
    node_type: Ids
    start: Ints
    end: Ints
    execution: Floats
    is_training_row: Mask

    def take(self, rows: Ints | Ids) -> "Executions":
        """Return the given rows."""
        return Executions(*(getattr(self, name)[rows] for name in self.__dataclass_fields__))


def measure_saturation(node: Ids, start: Ints, end: Ints, share: Floats) -> Floats:
    """Return the log factor by which a full node lengthened each activation, and its derivative by log duration.

    The arguments have shape (n,), and the result (n, 2). It is zero where the node is -1.
    """
    saturation = np.zeros((len(node), 2))
    for rows, load in _iter_loads(node, start, end, share):
        lost = load.with_values(1.0 - 1.0 / np.maximum(load.values, 1.0))
        rate = 1.0 - lost.mean(start[rows], end[rows])
        final_rate = 1.0 - lost.before(end[rows])
        saturation[rows] = np.column_stack([-np.log(rate), 1.0 - final_rate / rate])
    return saturation


def _iter_loads(node: Ids, start: Ints, end: Ints, share: Floats) -> Iterator[tuple[Ids, StepFunction]]:
    """Yield the activations of each node, and the total demand on it over time."""
    order, offsets = group_by_code(node + 1)
    for first, stop in pairwise(offsets[1:]):
        if len(rows := order[first:stop]):
            yield rows, StepFunction.from_intervals(start[rows], end[rows], share[rows])


def fit_capacity(executions: Executions, n_functions: int, n_types: int) -> NodeCapacity | None:
    """Fit the demands and capacities, or return None if the durations show no sign of full nodes."""
    sample = _sample_node_hours(executions)
    exposure = sweep_exposure(sample.node, sample.start, sample.end, sample.function, functions=n_functions)
    matrix = to_matrix(exposure, (len(sample.node), n_functions))
    victims = _build_victims(sample, matrix)
    if not victims:
        return None
    peak = 1.0 + np.quantile(matrix.sum(axis=1).imag, 0.99)
    best = None
    best_score = _MIN_RESPONSE_SE
    for capacity in _CAPACITIES[peak > _CAPACITIES]:
        candidate = NodeCapacity(np.ones(n_functions), np.full(n_types + 1, capacity))
        [[information]], [score] = _pool(victims, *_measure(sample, candidate).T[:, :, None])
        if score > max(_MIN_START_RESPONSE * information, best_score * np.sqrt(information)):
            best = replace(candidate, response=score / information)
            best_score = score / np.sqrt(information)
    if best is None:
        return None
    fit = _refine(best, sample, victims)
    return fit if fit.response >= _MIN_RESPONSE else None


def _measure(sample: Executions, fit: NodeCapacity) -> Floats:
    return measure_saturation(sample.node, sample.start, sample.end, fit.shares(sample.function, sample.node_type))


def _sample_node_hours(executions: Executions) -> Executions:
    placed = np.flatnonzero(executions.node >= 0)
    if len(placed) > _SAMPLE_ROWS:
        keys, node_hour = factorize_rows(executions.node[placed], executions.start[placed] // _HOUR_US)
        rank = np.random.default_rng(0).permutation(len(keys))[node_hour]
        placed = placed[rank <= np.searchsorted(np.cumsum(np.bincount(rank)), _SAMPLE_ROWS)][-4 * _SAMPLE_ROWS :]
    return executions.take(placed)


@dataclass(frozen=True, slots=True)
class _Victim:
    """One function's regression of its log duration on node types and exposures.

    Attributes:
        code: The function's code.
        rows: Its training rows in the sample.
        regressors: Shape (n, p).
        total_change: Sum over the rows of the regressors' derivatives by the log duration, shape (p,).
        cholesky: Factorisation of the penalised Gram matrix.
        residual: Residuals without outliers, shape (n,).
    """

    code: int
    rows: Ints
    regressors: Floats
    total_change: Floats
    cholesky: Cholesky
    residual: Floats


def _build_victims(sample: Executions, exposure: sparse.csr_array) -> list[_Victim]:
    usable = sample.is_training_row & (sample.execution > 0)
    counts = np.bincount(sample.function[usable], minlength=exposure.shape[1])
    frequent = np.argsort(-counts, kind="stable")[:_MAX_VICTIMS]
    victims = []
    for code in frequent[counts[frequent] >= _MIN_VICTIM_ROWS].tolist():
        rows = np.flatnonzero(usable & (sample.function == code))
        own_exposure = exposure[rows]
        response = np.log(sample.execution[rows])
        columns = np.flatnonzero(own_exposure.sum(axis=0).real >= 2.0)
        types = sample.node_type[rows, None] == np.unique(sample.node_type[rows])
        # Slowdowns that add up make the log duration concave in the load and in each exposure. Capacities and demands
        # must not stand in for that.
        counts = np.column_stack([own_exposure.sum(axis=1), own_exposure[:, columns].toarray()])
        bend = np.append(1.0, np.full(len(columns), _TYPICAL_SLOWDOWN))
        regressors = np.column_stack([types, np.log1p(bend * counts.real) / bend])
        by_duration = (counts.imag - counts.real) / (1.0 + bend * counts.real)
        change = np.append(np.zeros(types.shape[1]), by_duration.sum(axis=0))
        penalty = np.repeat([1e-6, response.var() / _SLOWDOWN_SD**2 + 1e-6], [types.shape[1], 1 + len(columns)])
        cholesky = Cholesky(regressors.T @ regressors, penalty)
        residual = response - regressors @ cholesky.solve(response @ regressors)
        if (spread := residual.std()) > 1e-6:
            victims.append(_Victim(code, rows, regressors, change, cholesky, residual.clip(-3 * spread, 3 * spread)))
    return victims


def _pool(victims: list[_Victim], columns: Floats, change: Floats) -> tuple[Floats, Floats]:
    """Return the normal equations of coefficients that all victims share, after removing their own regressors.

    `columns` has one row per activation of the sample. `change` holds the derivatives of the first columns by the log
    duration, for the correction that `featurestore.functions.regression.end_correction` explains.
    """
    information = np.zeros((columns.shape[1],) * 2)
    score = np.zeros(columns.shape[1])
    for victim in victims:
        own = columns[victim.rows]
        coefficients = victim.cholesky.solve(victim.regressors.T @ own)
        remainder = own - victim.regressors @ coefficients
        variance = victim.residual.var()
        information += own.T @ remainder / variance
        score += victim.residual @ own / variance
        score[: change.shape[1]] -= change[victim.rows].sum(axis=0) - (victim.total_change @ coefficients)[0]
    return information, score


def _refine(fit: NodeCapacity, sample: Executions, victims: list[_Victim]) -> NodeCapacity:
    """Improve the demands of the frequent functions and the capacity of each node type by Gauss-Newton steps."""
    codes = np.array([victim.code for victim in victims])
    initial_capacity = fit.capacity
    n_types = len(fit.capacity)
    has_type = np.eye(n_types)[sample.node_type]
    penalty = np.append(0.0, np.full(len(codes) + n_types, _LOG_SIZE_SD**-2))
    for _ in range(_ITERATIONS):
        saturation = _measure(sample, fit)
        by_demand = _differentiate(sample, fit, saturation[:, 0])
        by_capacity = -by_demand.sum(axis=1)[:, None] * has_type
        columns = np.column_stack([saturation[:, 0], by_demand[:, codes].toarray(), by_capacity])
        columns[:, 1:] *= fit.response
        information, score = _pool(victims, columns, saturation[:, 1:])
        position = np.concatenate([[0.0], np.log(fit.demand[codes]), np.log(fit.capacity / initial_capacity)])
        step = Cholesky(information, penalty).solve(score - information[:, 0] * fit.response - penalty * position)
        step *= _MAX_STEP / max(_MAX_STEP, np.abs(step).max())
        demand = fit.demand.copy()
        demand[codes] *= np.exp(step[1:-n_types])
        fit = NodeCapacity(
            demand, fit.capacity * np.exp(step[-n_types:]), max(fit.response + step[0], _MIN_START_RESPONSE)
        )
    return fit


def _differentiate(sample: Executions, fit: NodeCapacity, log_factor: Floats) -> sparse.csr_array:
    """Return the derivative of each activation's log factor by each function's log demand, shape (n, n_functions).

    It is the function's share of the load, integrated over the time in which the node was full. That integral is an
    exposure, measured with a clock that runs only while the node is full.
    """
    n = len(sample.node)
    n_functions = len(fit.demand)
    start = np.zeros(n, np.int64)
    end = np.zeros(n, np.int64)
    weight = np.zeros(n)
    for rows, load in _iter_loads(
        sample.node, sample.start, sample.end, fit.shares(sample.function, sample.node_type)
    ):
        clock = load.with_values((load.values > 1.0) / np.maximum(load.values, 1.0) ** 2)
        start[rows] = clock.integral(sample.start[rows])
        end[rows] = clock.integral(sample.end[rows])
        weight[rows] = clock.mean(sample.start[rows], sample.end[rows])
    exposure = sweep_exposure(sample.node, start, end, sample.function, functions=n_functions)
    own = sparse.csr_array((np.ones(n), sample.function, np.arange(n + 1)), (n, n_functions))
    weight *= np.exp(log_factor) / fit.capacity[sample.node_type]
    running = to_matrix(exposure, (n, n_functions)).real + own
    return sparse.csr_array(running.multiply(weight[:, None]).multiply(fit.demand))
