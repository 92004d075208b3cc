"""Fit each service's latency as a curve in the load of its node, and credit that load to the neighbours.

The *load* is the share of the node's CPUs that other pods use. The model for pod p in window t is::

    log latency = curve(load) + neighbours' loads @ deviations + covariates @ effects + pod_p + common_t + noise

The curve is convex and starts at zero. The deviations let one neighbour's cores do more or less harm than another's.
Load also rises for reasons that slow a service down by themselves, so the curve accuses a neighbour only if the
cluster passes the test in `breadth`.
"""

from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.records.hourly_loss import Claim
from featurestore.records.load_curves import LoadCurve
from featurestore.schemas import BUSY_UTILISATION
from interference.windows.least_squares import averaging, build_effect_remover, measure_skew
from interference.windows.load.breadth import Breadth, measure_breadth, remove_controls
from interference.windows.panel.covariates import build_own_covariates, choose_block_length
from interference.windows.panel.exposure import Activity
from interference.windows.panel.neighbour_choice import find_largest
from interference.windows.panel.panel import Panel
from interference.windows.panel.signals import SignalRows, bound_undisturbed_latency
from interference.windows.ridge import RidgeFit, fit_ridge
from interference.windows.types import BUSY_ACTIVITY, Part, WindowOptions

#: The curve is a sum of the load to the powers 1, 2, 4 and so on, with this many terms.
_TERMS = 5
#: A curve counts if its rise over the observed loads has this many standard errors.
_MIN_Z = 3.0
#: Prior standard deviation of a deviation, in log latency for the load of a whole node.
_DEVIATION_SD = 0.3
#: Prior standard deviation of a multiplier, which is 1 if a neighbour's cores hurt as the curve says.
_MULTIPLIER_SD = 0.5
#: With a smaller multiplier, a neighbour's cores are more like harmless ones than like the others.
_MIN_MULTIPLIER = 0.5
#: A busy pod of a heavy neighbour uses this share of the node.
_HEAVY_LOAD = 0.04
#: The loss from load is counted above this quantile of the loads that a service has met.
_LOWEST_LOADS = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadFit:
    """What the load of its N neighbours does to one service. Shapes are (N,), in the order of `Overlaps`.

    Attributes:
        slowdown: The slowdown next to one busy pod of the neighbour, at the loads at which they met.
        error: Its standard error.
        slowness: The log latency that all load above the lowest loads adds to each row of the signal, on the nodes
            of known size, shape (n,).
        harmfulness: The weight of one of the neighbour's cores when that is shared out.
        is_heavy: Whether it adds much load, mainly to busy nodes that others have not overfilled, and the pair's own
            data follows the curve.
        has_settings: Whether the sizes of those nodes and the CPU requests of both sides are known.
        breadth: The service's part of the cluster's test. It needs other replicas as controls.
        curve: The curve for all neighbours alike, or None if the sizes of most of its nodes are unknown.
    """

    slowdown: Floats
    error: Floats
    slowness: Floats
    harmfulness: Floats
    is_heavy: Mask
    has_settings: Mask
    breadth: Breadth | None
    curve: LoadCurve | None


def fit_load(panel: Panel, activity: Activity, signal: SignalRows, options: WindowOptions) -> LoadFit | None:
    """Fit one service's load curve, or return None unless its latency clearly rises with the load."""
    rows = signal.rows
    capacity = activity.capacity[panel.node[rows]]
    node_cores = panel.look_up(activity.node_cores, rows)
    load = (node_cores - activity.usage[rows, 0]) / capacity
    highest = max(load.max(), 1.0)  # Imported usage can exceed the stated capacity.
    load /= highest
    capacity = capacity * highest
    terms = _expand(load)
    problem = _Problem(panel, activity, signal, terms)
    common_curve = problem.fit_clear_curve(np.ptp(terms, axis=0))
    if common_curve is None:
        return None

    nearby = activity.measure_exposure(rows)
    cores = nearby.sum_pods(activity.usage[:, 0])
    chosen = find_largest(cores.sum(axis=0), options.max_neighbours)
    loads = cores[:, chosen].toarray() / capacity[:, None]
    fit = problem.fit(loads)
    curve = fit.effects[-_TERMS:]
    deviation = np.zeros(len(nearby.workload))
    deviation[chosen] = fit.effects[: len(chosen)]

    # From here on, arrays have one entry for each neighbour and each row next to it.
    entries = cores.tocoo()
    row, neighbour = entries.coords
    added_load = entries.data / capacity[row]
    # Pods share cores and caches, so without the neighbour the others would need less CPU time too.
    inflation = problem.estimate_cpu_inflation(panel.usage[rows, 0], panel.request_rate[rows], load)
    load_without = (load[row] - added_load) * np.exp(-inflation * added_load)
    added_terms = terms[row] - _expand(load_without)
    own_effect = deviation[neighbour] * added_load
    latency = panel.latency_sum[rows].astype(np.float64)

    def total(values: Floats) -> Floats:
        return np.add.reduceat(values, cores.indptr[:-1])

    def sum_squared_deviations(values: Floats) -> Floats:
        return np.asarray(total(values**2) - total(values) ** 2 / np.diff(cores.indptr))

    # effect = curve(load) - curve(load without the neighbour) + deviation * its load
    # slowdown = sum(w * (exp(effect) - 1)) / sum(w * busy pods), where w is the latency without the neighbour
    effect = added_terms @ curve + own_effect
    busy_cores = np.fmax(panel.busy_usage[nearby.workload, 0], 1e-9)
    busy_pods = entries.data / busy_cores[neighbour]
    nearness = _weigh_near_busy(busy_pods)
    # A curve that rests on a neighbour's own changes says nothing about its base load. See `latency.base_load`.
    shapes_curve = sum_squared_deviations(added_load) > sum_squared_deviations(load_without)
    mean_latency = np.exp(signal.response)
    disturbed = total(nearness * mean_latency[row]) / total(nearness)
    largest_effect = np.log(disturbed / bound_undisturbed_latency(mean_latency, disturbed))
    mean_effect = total(nearness * effect) / total(nearness)
    overshoot = np.maximum(shapes_curve * mean_effect / largest_effect, 1.0)[neighbour]
    effect /= overshoot
    weight = latency[row] * np.exp(-effect) * nearness
    weight /= total(weight * busy_pods + 1e-30)[neighbour]
    slope = weight * np.exp(effect) / overshoot
    gradient = np.zeros((len(deviation), len(fit.effects)))
    gradient[chosen, np.arange(len(chosen))] = total(slope * added_load)[chosen]
    gradient[:, -_TERMS:] = total(slope[:, None] * added_terms)

    # A slow node looks like load, because all of its pods need more CPU time.
    healthy_loads = nearby.sum_pods(activity.cpu_cores)[:, chosen].toarray() / capacity[:, None]
    multiplier = np.ones(len(nearby.workload))
    multiplier[chosen] = problem.fit_multipliers(loads * _measure_slope(load, common_curve)[:, None])
    code = panel.workload[rows[0]]
    priority = np.minimum(activity.measure_priority(nearby, code)[nearby.workload], 1.0)
    has_requests = np.isfinite(panel.cpu_weight[nearby.workload] + panel.cpu_weight[code])
    has_size = np.isfinite(panel.node_cores[panel.node[rows]])
    harm = weight * np.expm1(effect)

    def has_most_harm(is_selected: Mask) -> Mask:
        return total(harm * is_selected[row]) > total(harm) / 2

    is_large = total(weight * added_load) * priority >= _HEAVY_LOAD
    is_on_busy_nodes = has_most_harm(node_cores >= BUSY_UTILISATION * capacity)
    is_on_busy_nodes &= ~has_most_harm(~panel.is_unclaimed(rows, Claim.OVERFILLED))
    height = terms @ common_curve
    coefficients = common_curve / highest ** (2 ** np.arange(_TERMS))
    stored_curve = LoadCurve(tuple(coefficients.tolist()), inflation / highest)
    return LoadFit(
        slowdown=total(harm),
        error=fit.measure_errors(gradient),
        slowness=np.maximum(height - np.quantile(height, _LOWEST_LOADS), 0.0) * has_size,
        harmfulness=np.maximum(multiplier, 0.0) * priority,
        is_heavy=is_large & is_on_busy_nodes & (multiplier >= _MIN_MULTIPLIER),
        has_settings=has_requests & has_most_harm(has_size),
        breadth=problem.measure_breadth(healthy_loads, common_curve),
        curve=stored_curve if has_size.mean() > 0.5 else None,
    )


class _Problem:
    """The regression of one service. Its effects are the deviations, those of the covariates, and the curve."""

    def __init__(self, panel: Panel, activity: Activity, signal: SignalRows, terms: Floats) -> None:
        rows = signal.rows
        pods, pod = np.unique(panel.pod[rows], return_inverse=True)
        windows, window = np.unique(panel.window[rows], return_inverse=True)
        # The node's load changes the service's I/O and throttling, so adjusting for them would hide part of the loss.
        own_causes = build_own_covariates(panel, rows, own_io=np.zeros((len(rows), 0), np.float32))
        covariates = [own_causes[Part.OWN_LOAD], own_causes[Part.WARM_UP]]
        self._n_removed = len(pods)
        self._has_controls = round(len(rows) / len(windows)) > 1
        if self._has_controls:
            self._n_removed += len(windows)
            self._remove_effects = build_effect_remover(pod, window)
        else:
            covariates.append(_measure_load_elsewhere(panel, activity, rows))
            self._remove_effects = lambda columns: columns - (averaging(pod) @ columns)[pod]
        self._scale = signal.noise[:, None] ** -0.5
        self._block = window // choose_block_length(panel)
        self._constrained = self._transform(np.column_stack([*covariates, terms]))
        self._response = self._transform(signal.response[:, None])[:, 0]

    def fit_clear_curve(self, range_of_terms: Floats) -> Floats | None:
        fit = self._solve(self._constrained, self._response, 0)
        contrast = np.zeros((1, len(fit.effects)))
        contrast[0, -_TERMS:] = range_of_terms
        is_clear = contrast @ fit.effects > _MIN_Z * fit.measure_errors(contrast)
        return fit.effects[-_TERMS:] if is_clear.item() else None

    def fit(self, loads: Floats) -> RidgeFit:
        regressors = np.hstack([self._transform(loads), self._constrained])
        rough = self._solve(regressors, self._response, loads.shape[1])
        error = self._response - regressors @ rough.effects
        skew = self._transform(measure_skew(error[:, None] / self._scale))
        return self._solve(regressors, self._response + skew[:, 0], loads.shape[1])

    def fit_multipliers(self, predicted: Floats) -> Floats:
        """Return each neighbour's effect as a multiple of the `predicted` one, which has the shape (n, N)."""
        count = predicted.shape[1]
        regressors = np.hstack([self._transform(predicted), self._constrained])
        return 1 + self._solve(regressors, self._response, count, _MULTIPLIER_SD).effects[:count]

    def measure_breadth(self, loads: Floats, curve: Floats) -> Breadth | None:
        if not self._has_controls:
            return None
        covariates, terms = np.hsplit(self._constrained, [-_TERMS])
        response, fitted = remove_controls(np.column_stack([self._response, terms @ curve]), covariates).T
        powers = remove_controls(self._transform(np.hstack([loads, loads**2])), covariates)
        loads, squares = np.hsplit(powers, 2)
        return measure_breadth(loads, squares, response, fitted, self._block)

    def estimate_cpu_inflation(self, cpu: Singles, request_rate: Singles, load: Floats) -> float:
        """Return the rise in the service's log CPU usage for the load of a whole node, at the same request rate."""
        is_known = (cpu > 0) & (request_rate > 0)
        if not is_known.any():
            return 0.0
        values = np.column_stack([request_rate, cpu]).astype(np.float64)
        values[~is_known] = np.median(values[is_known], axis=0)
        columns = self._transform(np.column_stack([load, np.log(values)]))
        fit = self._solve(columns[:, :-1], columns[:, -1], 0)
        return float(fit.effects[0])

    def _transform(self, columns: Floats) -> Floats:
        return self._remove_effects(columns) * self._scale

    def _solve(self, x: Floats, y: Floats, n_neighbours: int, neighbour_sd: float = _DEVIATION_SD) -> RidgeFit:
        prior_sd = np.ones(x.shape[1])
        prior_sd[:n_neighbours] = neighbour_sd
        return fit_ridge(x, y, prior_sd, self._block, n_signed=n_neighbours, n_removed=self._n_removed)


def _expand(load: Floats) -> Floats:
    terms = [load]
    for _ in range(_TERMS - 1):
        terms.append(terms[-1] ** 2)
    return np.column_stack(terms)


def _measure_slope(load: Floats, curve: Floats) -> Floats:
    powers = 2 ** np.arange(_TERMS)
    return np.asarray(load[:, None] ** (powers - 1) @ (powers * curve))


def _weigh_near_busy(busy_pods: Floats) -> Floats:
    """Prefer the rows next to about one busy pod. The others count only if there are no such rows."""
    distance = np.abs(busy_pods - 1) / (1 - BUSY_ACTIVITY)
    return np.maximum(1 - distance, 1e-6)


def _measure_load_elsewhere(panel: Panel, activity: Activity, rows: Ints) -> Floats:
    """Return the relative CPU usage of all other nodes, which stands in for the other replicas of a single pod."""
    cluster_cores = activity.node_cores.sum(axis=0)
    elsewhere = cluster_cores[panel.window[rows]] - panel.look_up(activity.node_cores, rows)
    return np.asarray(elsewhere / max(cluster_cores.max(), 1e-9))
