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
from scipy.sparse.csgraph import connected_components

from featurestore.array_types import Floats, Mask
from featurestore.services.comparisons import (
    Estimate,
    averaging,
    compare_over_time,
    compare_pods,
    compare_replicas,
    compare_within_pods,
    estimate_inflation,
)
from featurestore.services.posterior import SlowdownPosterior, infer_slowdowns
from featurestore.services.prior import default_prior, sizing_prior
from featurestore.services.screening import Screening, screen_neighbours, screen_placebos
from featurestore.services.types import (
    BUSY_ACTIVITY,
    CPU_LIMIT,
    NEIGHBOURS,
    OWN_LOAD,
    RESOURCES,
    SHARED_BACKEND,
    Evidence,
    Likelihood,
    WindowDesign,
    WindowFit,
)
from featurestore.verdicts import THRESHOLDS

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
#: An effect other than a neighbour's is reported if it is this large, and this many standard errors above zero.
_MIN_CLEAR_EFFECT, _MIN_CLEAR_Z = 0.05, 4.0
#: Two workloads are on one schedule if the changes in their activity have at least this correlation.
_SAME_SCHEDULE = 0.9


@dataclass(frozen=True, slots=True)
class _Solution:
    """The last iteration of a fit. `point` holds the usable slowdowns at which the estimates were computed."""

    evidence: Evidence
    posterior: SlowdownPosterior
    slowdown: Floats
    estimates: list[Estimate]
    point: Floats


@dataclass(frozen=True, slots=True)
class _Effects:
    """The estimates for one victim, with the shapes of `WindowFit`. `sizes` is zero except for likely aggressors."""

    evidence: Sequence[Evidence]
    slowdown: Floats
    sizes: Floats
    interference: Floats
    covariates: Floats
    shared_backend: Floats
    remote_slowdowns: Mapping[int, float]
    other_slowdowns: Mapping[str, float]


def fit_window_victim(design: WindowDesign, *, may_be_quiet: bool) -> WindowFit:
    """Estimate how much each neighbour slows one victim down."""
    has_many = len(design.neighbours.workload) > 2 * _MIN_JOINT_NEIGHBOURS
    if not _has_controls(design) or len(design.response) < _MIN_SCREENED_ROWS or not (has_many or may_be_quiet):
        return _build_fit(design, _fit_jointly(design))
    screening = screen_neighbours(design)
    placebos = screen_placebos(design)
    if may_be_quiet and not screening.is_candidate.any():
        alone = design.select(screening.is_candidate, placebos)
        if not placebos.any() or not _find_remote_slowdowns(alone, _fit_common(alone)):
            none = np.zeros(design.neighbours.usable.shape)
            zeros = np.zeros_like(design.response)
            effects = _Effects(screening.evidence, none, none, zeros, screening.effects, zeros, {}, {})
            return replace(_build_fit(design, effects), is_quiet=True)
    return _build_fit(design, _fit_candidates(design, screening, placebos) if has_many else _fit_jointly(design))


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
        for field in fields(Evidence):
            getattr(separate, field.name)[is_joint] = getattr(together, field.name)
    slowdown, sizes = np.zeros((2, *design.neighbours.usable.shape))
    slowdown[is_joint] = joint.slowdown
    sizes[is_joint] = joint.sizes
    return replace(joint, evidence=screening.evidence, slowdown=slowdown, sizes=sizes)


def _fit_jointly(design: WindowDesign) -> _Effects:
    neighbours = design.neighbours
    usable = design.neighbours.usable.ravel()
    exposure = design.exposure.compress(usable, axis=1).astype(np.float64)
    covariates = design.stack_covariates()
    controlled = [compare_over_time(design, covariates)]
    if (between_replicas := compare_replicas(design, covariates)).degrees_of_freedom >= _MIN_DEGREES_OF_FREEDOM:
        controlled.append(between_replicas)
    plain = controlled if _has_controls(design) else [compare_within_pods(design, covariates)]

    varying = exposure * neighbours.varies.ravel()[usable]
    start = np.zeros(neighbours.usable.shape)
    prior = default_prior(neighbours)
    estimators = [each.estimate_changes for each in controlled]
    levels = pods = changes = _iterate(
        design, varying, estimators, prior, start if design.start is None else design.start
    )
    is_likely = (changes.posterior.probability >= THRESHOLDS.likely) & neighbours.varies.any(axis=1)
    if design.needs_levels or is_likely.any():
        sizing = sizing_prior(neighbours, changes.slowdown.argmax(axis=1), is_likely)
        levels = _iterate(design, varying, [each.estimate_levels for each in plain], sizing, changes.slowdown)
    # A slowdown that only the levels show may be a coincidence with a slow node, so it remains in the residual.
    interference = np.log1p(varying @ np.where(is_likely[:, None], levels.slowdown, changes.slowdown).ravel()[usable])
    effects = changes.estimates[-1].effects[: covariates.shape[1]]
    residual = design.response - interference - covariates @ effects
    sizes = levels.slowdown * is_likely[:, None]
    if design.needs_levels:
        pods = _fit_pods(replace(design, response=residual), exposure * ~is_likely.repeat(len(RESOURCES))[usable])
        sizes += pods.slowdown * ((pods.posterior.probability >= THRESHOLDS.likely) & ~is_likely)[:, None]

    # Move the covariates' effects to the final slowdowns, and add the uncertainty of these.
    over_time = changes.estimates[0]
    slowdown = changes.slowdown.ravel()[usable]
    spread = over_time.projection * changes.posterior.sd.ravel()[usable]
    over_time = replace(
        over_time,
        effects=over_time.effects - over_time.projection @ (slowdown - changes.point),
        covariance=over_time.covariance + spread @ spread.T,
    )
    shared = design.peers @ over_time.effects[len(effects) : len(effects) + design.peers.shape[1]]
    return _Effects(
        evidence=(changes.evidence, levels.evidence, pods.evidence),
        slowdown=changes.slowdown,
        sizes=sizes,
        interference=interference,
        covariates=effects,
        shared_backend=shared[np.unique(design.window, return_inverse=True)[1]],
        remote_slowdowns=_find_remote_slowdowns(design, over_time),
        other_slowdowns=_find_other_slowdowns(design, over_time),
    )


def _build_fit(design: WindowDesign, effects: _Effects) -> WindowFit:
    ends = np.cumsum([columns.shape[1] for columns in design.covariates.values()])
    groups = zip(design.covariates.items(), np.split(effects.covariates, ends[:-1]), strict=True)
    parts = {NEIGHBOURS: effects.interference} | {name: columns @ part for (name, columns), part in groups}
    residual = design.response - sum(parts.values())
    residual -= (averaging(design.pod) @ residual)[design.pod]
    parts[SHARED_BACKEND] = effects.shared_backend
    factor = 1 + design.exposure @ effects.sizes.ravel().astype(np.float32)
    totals = np.array([design.latency_sum / factor, design.latency_sum * np.exp(-design.response)], np.float32)
    exposed_s, requests = (totals @ design.exposure).reshape(2, *effects.sizes.shape).astype(np.float64)
    return WindowFit(
        victim=design.victim,
        neighbours=design.neighbours,
        changes=effects.evidence[0],
        levels=effects.evidence[1],
        pods=effects.evidence[2],
        is_quiet=False,
        slowdown=effects.slowdown,
        residual=residual.astype(np.float32),
        parts={name: values.astype(np.float32) for name, values in parts.items()},
        exposed_s=exposed_s,
        baseline_latency_s=exposed_s.sum(axis=1) / np.maximum(requests.sum(axis=1), 1e-30),
        peak_slowdown=_measure_peaks(design, effects.sizes, np.expm1(residual) * factor),
        remote_slowdowns=effects.remote_slowdowns,
        other_slowdowns=effects.other_slowdowns,
    )


def _measure_peaks(design: WindowDesign, sizes: Floats, unexplained: Floats) -> Floats:
    """Return the 90th percentile of each likely aggressor's observed slowdown while it was busy, shape (A,)."""
    peaks = np.full(len(sizes), np.nan)
    for neighbour in np.flatnonzero(sizes.any(axis=1)):
        exposure = design.exposure[:, len(RESOURCES) * neighbour + sizes[neighbour].argmax()]
        if (is_busy := exposure >= BUSY_ACTIVITY).any():
            observed = sizes[neighbour].sum() * exposure + unexplained
            peaks[neighbour] = np.quantile(observed[is_busy], 0.9) / np.quantile(exposure[is_busy], 0.9)
    return peaks


def add_other_slowdowns(fit: WindowFit, design: WindowDesign) -> WindowFit:
    """Complete a quiet victim's fit, given a design that needs the peers but no neighbours."""
    return replace(fit, other_slowdowns=_find_other_slowdowns(design, _fit_common(design)))


def _fit_common(design: WindowDesign) -> Estimate:
    """Explain the mean of the replicas over time without the neighbours."""
    comparison = compare_over_time(design, design.stack_covariates())
    return comparison.estimate_changes(np.zeros((len(design.response), 0)), design.response, 0.0)


def _fit_pods(design: WindowDesign, exposure: Floats) -> _Solution:
    comparison = compare_pods(design)
    start = np.zeros(design.neighbours.usable.shape)
    estimators = [comparison.estimate_levels] if comparison.degrees_of_freedom else []
    solution = _iterate(design, exposure, estimators, default_prior(design.neighbours), start)
    return replace(solution, evidence=replace(solution.evidence, repeated=np.ones_like(start)))


def _has_controls(design: WindowDesign) -> bool:
    return len(design.window) > _MIN_CONTROL_REPLICAS * len(np.unique(design.window))


def _iterate(
    design: WindowDesign,
    exposure: Floats,
    estimators: Sequence[Callable[[Floats, Floats, float], Estimate]],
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
        fitted = float(np.minimum(slowdown.sum(axis=1) / 0.1, 1.0).sum())
        jacobian = exposure / factor[:, None]
        residual = design.response - np.log(factor)
        estimates = [estimate(jacobian, residual, fitted / len(estimators)) for estimate in estimators]
        likelihood = _combine(design, estimates, point)
        posterior, evidence = infer_slowdowns(likelihood, prior, screen=screen)
        # Without information the posterior mean is the prior's, which must not be fitted as if it were real.
        is_known = (likelihood.precision.diagonal() > 0).reshape(start.shape) & (not posterior.is_quiet)
        slowdown = posterior.mean * is_known
        if np.std(np.log1p(exposure @ slowdown.ravel()[usable]) - np.log(factor)) < _TOLERANCE:
            break
    return _Solution(evidence, posterior, slowdown, estimates, point)


def _combine(design: WindowDesign, estimates: list[Estimate], point: Floats) -> Likelihood:
    """Add the information of the comparisons, which were linearised at the slowdowns `point`."""
    usable = design.neighbours.usable.ravel()
    precision = np.zeros((len(usable), len(usable)), np.float32)
    shift = np.zeros(len(usable))
    precision[np.ix_(usable, usable)] = sum(estimate.precision for estimate in estimates)
    shift[usable] = precision[np.ix_(usable, usable)] @ point + sum(estimate.score for estimate in estimates)
    assumed = np.zeros(len(usable))
    assumed[usable] = sum(estimate.assumed for estimate in estimates)
    unknown = np.ones(len(design.neighbours.workload))
    inflation, blocks = estimate_inflation(estimates, usable) if estimates else (unknown, unknown)
    return Likelihood(
        neighbours=design.neighbours,
        precision=precision,
        shift=shift,
        inflation=inflation,
        blocks=blocks,
        assumed=(assumed / np.maximum(precision.diagonal(), 1e-6)).reshape(design.neighbours.usable.shape),
        misalignment=design.misalignment,
    )


def _find_remote_slowdowns(design: WindowDesign, over_time: Estimate) -> Mapping[int, float]:
    """Return the slowdowns that the placebos show clearly, by workload. Those on one schedule are tested together."""
    first = len(over_time.effects) - len(design.placebo_workload)
    workloads, columns, owner = np.unique(design.placebo_workload, return_index=True, return_inverse=True)
    changes = np.diff(design.placebos[:, columns], axis=0)
    changes /= np.linalg.norm(changes, axis=0) + 1e-12
    count, schedule = connected_components(changes.T @ changes > _SAME_SCHEDULE)
    slowdowns = [_clear_slowdown(over_time, first, (schedule[owner] == each).astype(float)) for each in range(count)]
    return {int(code): slowdowns[each] for code, each in zip(workloads, schedule, strict=True) if slowdowns[each]}


def _find_other_slowdowns(design: WindowDesign, over_time: Estimate) -> Mapping[str, float]:
    """Return the clear slowdowns by groups of covariates, from their best to their worst tenth of the windows."""
    slowdowns = {}
    first = 0
    for name, columns in {**design.covariates, SHARED_BACKEND: design.peers}.items():
        if name in (CPU_LIMIT, OWN_LOAD, SHARED_BACKEND) and columns.size:
            order = np.argsort(columns @ over_time.effects[first : first + columns.shape[1]])
            tenth = max(len(order) // 10, 1)
            # A pod can be throttled all the time, so throttling is compared with none.
            best = 0.0 if name == CPU_LIMIT else columns[order[:tenth]].mean(axis=0)
            slowdowns[name] = _clear_slowdown(over_time, first, columns[order[-tenth:]].mean(axis=0) - best)
        first += columns.shape[1]
    return {name: slowdown for name, slowdown in slowdowns.items() if slowdown}


def _clear_slowdown(estimate: Estimate, first: int, change: Floats) -> float:
    """Return the slowdown when the covariates from index `first` change by `change`, or 0 if it is not clear."""
    columns = slice(first, first + len(change))
    effect = change @ estimate.effects[columns]
    error = np.sqrt(max(float(change @ estimate.covariance[columns, columns] @ change), 0.0))
    return float(np.expm1(effect)) if effect > max(_MIN_CLEAR_EFFECT, _MIN_CLEAR_Z * error) else 0.0
