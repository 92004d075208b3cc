"""Regress one victim's latency on the resource usage of its neighbours.

The model for pod p in window t is::

    log latency = log(1 + exposure @ slowdown) + covariates @ effects + pod_p + common_t + noise

It is fitted three times: to the changes within pods, to the levels within pods, and to the differences between pods.
`comparisons` explains these terms. Most victims are *quiet*: their replicas do not differ with any neighbour, which
`screening` finds out without a joint fit.

References:
    Liang and Zeger, Biometrika 73 (1986) 13 (cluster-robust variance).
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace

import numpy as np
import pandas as pd
import scipy

from featurestore.array_types import Floats, Mask
from interference.windows.latency.comparisons import (
    ComparisonResult,
    compare_over_time,
    compare_pods,
    compare_replicas,
    compare_within_pods,
    estimate_inflation,
)
from interference.windows.latency.posterior import SlowdownPosterior, infer_slowdowns
from interference.windows.latency.prior import default_prior, sizing_prior
from interference.windows.latency.screening import Screening, screen_neighbours, screen_placebos
from interference.windows.least_squares import averaging
from interference.windows.types import (
    OWN_CAUSES,
    RESOURCES,
    SEVERE_THROTTLING,
    Likelihood,
    MarginalLikelihoods,
    Part,
    WindowDesign,
    WindowFit,
)

#: The largest number of Gauss-Newton iterations.
_MAX_ITERATIONS = 8
#: The iterations stop when the fitted log latency changes by less than this, as a root mean square.
_TOLERANCE = 0.015
#: A comparison needs this many degrees of freedom to estimate its noise.
_MIN_DEGREES_OF_FREEDOM = 8
#: Levels are compared between replicas if there are more than this many on average. A single other replica has
#: neighbours of its own, whose effects are never removed completely.
_MIN_CONTROL_REPLICAS = 2.5
#: With fewer rows, a joint fit takes little time, and its greater sensitivity is needed.
_MIN_SCREENED_ROWS = 400
#: Of more than twice as many neighbours, only the candidates and this many with the most evidence are fitted jointly.
_MIN_JOINT_NEIGHBOURS = 8
#: An effect other than a neighbour's is reported only if it is this large.
_MIN_CLEAR_EFFECT = 0.05
#: It must also be this many standard errors above zero.
_MIN_CLEAR_Z = 4.0
#: Most replicas must show this share of an effect that is said to reach all nodes.
_MIN_SHOWN_SHARE = 0.5
#: The largest probability with which the bursts of a suspect may coincide with a slowdown by chance.
_MAX_CHANCE = 0.05
#: Two workloads are on one schedule if the changes in their activity have at least this correlation.
_SAME_SCHEDULE = 0.9


@dataclass(frozen=True, slots=True)
class _Solution:
    """The last iteration of a fit. `point` holds the usable slowdowns at which the estimates were computed."""

    evidence: MarginalLikelihoods
    posterior: SlowdownPosterior
    slowdown: Floats
    estimates: list[ComparisonResult]
    point: Floats


@dataclass(frozen=True, slots=True)
class _Effects:
    """The estimates for one victim, with the shapes of `WindowFit`. `sizes` is zero except for likely aggressors."""

    evidence: Sequence[MarginalLikelihoods]
    slowdown: Floats
    sizes: Floats
    interference: Floats
    covariates: Floats
    remote_slowdowns: Mapping[int, float]
    other_slowdowns: Mapping[Part, float]


def fit_window_victim(design: WindowDesign, *, may_be_quiet: bool) -> WindowFit:
    """Estimate how much each neighbour slows one victim down."""
    has_many = len(design.neighbours.workload) > 2 * _MIN_JOINT_NEIGHBOURS
    can_screen = _has_controls(design) and len(design.response) >= _MIN_SCREENED_ROWS
    if can_screen and (has_many or may_be_quiet):
        screening = screen_neighbours(design)
        placebos = screen_placebos(design)
        if may_be_quiet and _is_quiet(design, screening, placebos):
            return _build_quiet_fit(design, screening)
        if has_many:
            return _build_fit(design, _fit_candidates(design, screening, placebos))
    return _build_fit(design, _fit_jointly(design))


def _is_quiet(design: WindowDesign, screening: Screening, placebos: Mask) -> bool:
    """Return whether no workload seems to affect the victim, on its nodes or from others."""
    if screening.is_candidate.any():
        return False
    if not placebos.any():
        return True
    alone = design.select(screening.is_candidate, placebos)
    return not _find_remote_slowdowns(alone, _fit_common(alone))


def _build_quiet_fit(design: WindowDesign, screening: Screening) -> WindowFit:
    no_slowdown = np.zeros(design.neighbours.usable.shape)
    no_latency = np.zeros_like(design.response)
    effects = _Effects(
        evidence=screening.evidence,
        slowdown=no_slowdown,
        sizes=no_slowdown,
        interference=no_latency,
        covariates=screening.effects,
        remote_slowdowns={},
        other_slowdowns={},
    )
    return replace(_build_fit(design, effects), is_quiet=True)


def _fit_candidates(design: WindowDesign, screening: Screening, placebos: Mask) -> _Effects:
    """Fit the candidates jointly and screen what they leave, until that reveals no further candidate."""
    is_joint = screening.is_candidate | np.isin(design.neighbours.workload, design.placebo_workload[placebos])
    is_joint[np.argsort(-screening.z_score)[:_MIN_JOINT_NEIGHBOURS]] = True
    while True:
        joint = _fit_jointly(design.select(is_joint, placebos))
        screening = screen_neighbours(replace(design, response=design.response - joint.interference))
        if not screening.is_candidate[~is_joint].any():
            break
        is_joint |= screening.is_candidate
    for separate, together in zip(screening.evidence, joint.evidence, strict=True):
        for field in fields(MarginalLikelihoods):
            getattr(separate, field.name)[is_joint] = getattr(together, field.name)
    slowdown = np.zeros(design.neighbours.usable.shape)
    sizes = np.zeros_like(slowdown)
    slowdown[is_joint] = joint.slowdown
    sizes[is_joint] = joint.sizes
    return replace(joint, evidence=screening.evidence, slowdown=slowdown, sizes=sizes)


def _fit_jointly(design: WindowDesign) -> _Effects:
    """Fit all neighbours together: to the changes and, where needed, to the levels and the pods."""
    neighbours = design.neighbours
    usable = design.neighbours.usable.ravel()
    exposure = design.exposure.compress(usable, axis=1).astype(np.float64)
    covariates = design.stack_covariates()
    controlled = [compare_over_time(design, covariates)]
    between_replicas = compare_replicas(design, covariates)
    if between_replicas.degrees_of_freedom >= _MIN_DEGREES_OF_FREEDOM:
        controlled.append(between_replicas)

    varying = exposure * neighbours.varies.ravel()[usable]
    start = design.start
    if start is None:
        start = np.zeros(neighbours.usable.shape)
    estimators = [comparison.estimate_changes for comparison in controlled]
    changes = _iterate(design, varying, estimators, default_prior(neighbours), start)
    is_likely = changes.posterior.is_likely & neighbours.varies.any(axis=1)

    levels = changes
    if design.needs_levels or is_likely.any():
        if _has_controls(design):
            estimators = [comparison.estimate_levels for comparison in controlled]
        else:
            estimators = [compare_within_pods(design, covariates).estimate_levels]
        prior = sizing_prior(neighbours, changes.slowdown.argmax(axis=1), is_likely)
        levels = _iterate(design, varying, estimators, prior, changes.slowdown)
    # A slowdown that only the levels show may be a coincidence with a slow node, so it remains in the residual.
    accepted = np.where(is_likely[:, None], levels.slowdown, changes.slowdown)
    interference = np.log1p(varying @ accepted.ravel()[usable])
    n_covariates = covariates.shape[1]
    effects = changes.estimates[-1].effects[:n_covariates]
    residual = design.response - interference - covariates @ effects
    sizes = levels.slowdown * is_likely[:, None]

    pods = changes
    if design.needs_levels:
        is_explained = is_likely.repeat(len(RESOURCES))[usable]
        pods = _fit_pods(replace(design, response=residual), exposure * ~is_explained)
        only_pods_show = pods.posterior.is_likely & ~is_likely
        sizes += pods.slowdown * only_pods_show[:, None]

    over_time = _update_covariates(changes, usable)
    return _Effects(
        evidence=(changes.evidence, levels.evidence, pods.evidence),
        slowdown=changes.slowdown,
        sizes=sizes,
        interference=interference,
        covariates=effects,
        remote_slowdowns=_find_remote_slowdowns(design, over_time),
        other_slowdowns=_find_other_slowdowns(design, over_time),
    )


def _update_covariates(changes: _Solution, usable: Mask) -> ComparisonResult:
    """Move the covariates' effects over time to the final slowdowns, and add the uncertainty of these."""
    over_time = changes.estimates[0]
    last_step = changes.slowdown.ravel()[usable] - changes.point
    effects = over_time.effects - over_time.projection @ last_step
    spread = over_time.projection * changes.posterior.sd.ravel()[usable]
    covariance = over_time.covariance + spread @ spread.T
    return replace(over_time, effects=effects, covariance=covariance)


def _build_fit(design: WindowDesign, effects: _Effects) -> WindowFit:
    """Split the latency into its parts, and sum the exposure to each neighbour."""
    parts = {Part.NEIGHBOURS: effects.interference}
    first = 0
    for part, columns in design.covariates.items():
        end = first + columns.shape[1]
        parts[part] = columns @ effects.covariates[first:end]
        first = end
    residual = design.response - sum(parts.values())
    residual -= (averaging(design.pod) @ residual)[design.pod]
    factor = 1 + design.exposure @ effects.sizes.ravel().astype(np.float32)
    undisturbed_s = design.latency_sum / factor
    requests = design.latency_sum * np.exp(-design.response)
    exposed = np.array([undisturbed_s, requests], np.float32) @ design.exposure
    exposed_s, exposed_requests = exposed.reshape(2, *effects.sizes.shape).astype(np.float64)
    baseline_s = exposed_s.sum(axis=1) / np.maximum(exposed_requests.sum(axis=1), 1e-30)
    changes, levels, pods = effects.evidence
    return WindowFit(
        victim=design.victim,
        neighbours=design.neighbours,
        changes=changes,
        levels=levels,
        pods=pods,
        is_quiet=False,
        slowdown=effects.slowdown,
        residual=residual.astype(np.float32),
        parts={name: values.astype(np.float32) for name, values in parts.items()},
        is_exposed=factor > 1 + _MIN_CLEAR_EFFECT,
        exposed_s=exposed_s,
        baseline_latency_s=baseline_s,
        remote_slowdowns=effects.remote_slowdowns,
        other_slowdowns=effects.other_slowdowns,
    )


def add_other_slowdowns(fit: WindowFit, design: WindowDesign) -> WindowFit:
    """Complete a quiet victim's fit, given a design that needs the peers but no neighbours."""
    return replace(fit, other_slowdowns=_find_other_slowdowns(design, _fit_common(design)))


def _fit_common(design: WindowDesign) -> ComparisonResult:
    """Explain the mean of the replicas over time without the neighbours."""
    comparison = compare_over_time(design, design.stack_covariates())
    no_exposure = np.zeros((len(design.response), 0))
    return comparison.estimate_changes(no_exposure, design.response, 0.0)


def _fit_pods(design: WindowDesign, exposure: Floats) -> _Solution:
    comparison = compare_pods(design)
    start = np.zeros(design.neighbours.usable.shape)
    estimators = [comparison.estimate_levels] if comparison.degrees_of_freedom else []
    solution = _iterate(design, exposure, estimators, default_prior(design.neighbours), start)
    evidence = replace(solution.evidence, repeated=np.ones_like(start))
    return replace(solution, evidence=evidence)


def _has_controls(design: WindowDesign) -> bool:
    return len(design.window) > _MIN_CONTROL_REPLICAS * len(np.unique(design.window))


def _iterate(
    design: WindowDesign,
    exposure: Floats,
    estimators: Sequence[Callable[[Floats, Floats, float], ComparisonResult]],
    prior: Floats,
    start: Floats,
) -> _Solution:
    """Run Gauss-Newton iterations from the slowdowns `start`, shape (A, 3).

    Each iteration linearises the model at the posterior mean under the default prior. Unlike the least squares
    solution, that point is sparse and never negative, even if there are more neighbours than the data can separate.
    """
    usable = design.neighbours.usable.ravel()
    slowdown = start
    screen = _has_controls(design)
    for _ in range(_MAX_ITERATIONS):
        point = slowdown.ravel()[usable]
        factor = 1 + exposure @ point
        # A slowdown of 10 % or more takes a whole degree of freedom.
        degrees_of_freedom = np.minimum(slowdown.sum(axis=1) / 0.1, 1.0)
        fitted = float(degrees_of_freedom.sum())
        jacobian = exposure / factor[:, None]
        residual = design.response - np.log(factor)
        estimates = [estimate(jacobian, residual, fitted / len(estimators)) for estimate in estimators]
        likelihood = _combine(design, estimates, point)
        posterior, evidence = infer_slowdowns(likelihood, prior, screen=screen)
        # Without information the posterior mean is the prior's, which must not be fitted as if it were real.
        is_known = likelihood.precision.diagonal().reshape(start.shape) > 0
        if posterior.is_quiet:
            is_known[:] = False
        slowdown = posterior.mean * is_known
        interference = np.log1p(exposure @ slowdown.ravel()[usable])
        if np.std(interference - np.log(factor)) < _TOLERANCE:
            break
    return _Solution(evidence, posterior, slowdown, estimates, point)


def _combine(design: WindowDesign, estimates: list[ComparisonResult], point: Floats) -> Likelihood:
    """Add the information of the comparisons, which were linearised at the slowdowns `point`."""
    usable = design.neighbours.usable.ravel()
    precision = np.zeros((len(usable), len(usable)), np.float32)
    usable_block = np.ix_(usable, usable)
    precision[usable_block] = sum(estimate.precision for estimate in estimates)
    score = sum(estimate.score for estimate in estimates)
    shift = np.zeros(len(usable))
    shift[usable] = precision[usable_block] @ point + score
    assumed = np.zeros(len(usable))
    assumed[usable] = sum(estimate.assumed for estimate in estimates)
    assumed /= np.maximum(precision.diagonal(), 1e-6)
    if estimates:
        inflation, blocks = estimate_inflation(estimates, usable)
    else:
        inflation = np.ones(len(design.neighbours.workload))
        blocks = np.ones_like(inflation)
    return Likelihood(
        neighbours=design.neighbours,
        precision=precision,
        shift=shift,
        inflation=inflation,
        blocks=blocks,
        assumed=assumed.reshape(design.neighbours.usable.shape),
    )


def _find_remote_slowdowns(design: WindowDesign, over_time: ComparisonResult) -> Mapping[int, float]:
    """Return the slowdowns that the placebos show clearly, by workload. Those on one schedule are tested together."""
    first = len(over_time.effects) - len(design.placebo_workload)
    workloads, columns, owner = np.unique(design.placebo_workload, return_index=True, return_inverse=True)
    changes = np.diff(design.placebos[:, columns], axis=0)
    changes /= np.linalg.norm(changes, axis=0) + 1e-12
    count, schedule = scipy.sparse.csgraph.connected_components(changes.T @ changes > _SAME_SCHEDULE)
    slowdowns: dict[int, float] = {}
    for number in range(count):
        is_member = schedule == number
        weights = is_member[owner].astype(float)
        slowdown = _clear_slowdown(over_time, first, weights)
        if slowdown and _exceeds_chance(design, over_time, design.placebos @ (weights * over_time.effects[first:])):
            slowdowns |= dict.fromkeys(workloads[is_member].tolist(), slowdown)
    return slowdowns


def _exceeds_chance(design: WindowDesign, over_time: ComparisonResult, fitted: Floats) -> bool:
    """Return whether a workload's bursts show its `fitted` effect, shape (n_windows,), more often than chance would.

    This is a binomial test. The chance of one coincidence is the share of the equally long idle times that are slow.
    """
    is_busy = fitted > fitted.mean()
    if not is_busy.any() or is_busy.all():
        return False
    slowness = _measure_most_replicas(design, over_time)
    effect = fitted[is_busy].mean() - fitted[~is_busy].mean()
    threshold = np.median(slowness[~is_busy]) + _MIN_SHOWN_SHARE * effect
    burst, n_bursts = scipy.ndimage.label(is_busy)
    n_slow = np.sum(scipy.ndimage.mean(slowness, burst, np.arange(n_bursts) + 1) > threshold)
    idle_means = scipy.ndimage.uniform_filter1d(slowness[~is_busy], is_busy.sum() // n_bursts)
    chance = np.mean(idle_means > threshold)
    return bool(scipy.special.bdtrc(n_slow - 1, n_bursts, chance) <= _MAX_CHANCE)


def _measure_most_replicas(design: WindowDesign, over_time: ComparisonResult) -> Floats:
    """Return the log latency that most replicas reach, without the effects of the covariates, shape (n_windows,)."""
    covariates = design.stack_covariates()
    adjusted = design.response - covariates @ over_time.effects[: covariates.shape[1]]
    by_window = pd.Series(adjusted).groupby(design.window)
    return np.asarray(by_window.quantile(0.5, interpolation="lower"), np.float64)


def _find_other_slowdowns(design: WindowDesign, over_time: ComparisonResult) -> Mapping[Part, float]:
    """Return the clear slowdowns by groups of covariates, from their best to their worst tenth of the windows."""
    slowdowns = {}
    first = 0
    for part, columns in design.covariates.items():
        end = first + columns.shape[1]
        if part in OWN_CAUSES and columns.size:
            order = np.argsort(columns @ over_time.effects[first:end])
            tenth = max(len(order) // 10, 1)
            best = order[:tenth]
            worst = order[-tenth:]
            if part == Part.CPU_LIMIT:
                # A pod can be throttled all the time, so throttling is compared with none.
                change = _select_severe(columns[worst]).mean(axis=0)
            else:
                change = columns[worst].mean(axis=0) - columns[best].mean(axis=0)
            slowdown = _clear_slowdown(over_time, first, change)
            if slowdown:
                slowdowns[part] = slowdown
        first = end
    return slowdowns


def _select_severe(throttling_curves: Floats) -> Floats:
    """Keep only the rows of severe throttling, if there are any, so that a longer history does not dilute them."""
    is_severe = throttling_curves[:, 0] >= SEVERE_THROTTLING
    return throttling_curves[is_severe] if is_severe.any() else throttling_curves


def _clear_slowdown(estimate: ComparisonResult, first: int, change: Floats) -> float:
    """Return the slowdown when the covariates from index `first` change by `change`, or 0 if it is not clear."""
    columns = slice(first, first + len(change))
    effect = change @ estimate.effects[columns]
    variance = change @ estimate.covariance[columns, columns] @ change
    error = np.sqrt(max(float(variance), 0.0))
    if effect > max(_MIN_CLEAR_EFFECT, _MIN_CLEAR_Z * error):
        return float(np.expm1(effect))
    return 0.0
