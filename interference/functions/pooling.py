"""Pool the regressions of consecutive slices of time.

Each slice gives a normal likelihood of a victim's log slowdowns, so pooling adds precision matrices. Evidence never
expires with age, because a pair that is kept apart yields no more of it. Instead, old evidence about a pair counts as
if it had at least a certain standard error (the floor):

* when the pair meets again, so that new evidence always has some weight;
* when the version or the limits of either function change, or an operating system kernel is retired;
* when the new evidence contradicts it. The floor is then the difference, so that the new estimate prevails.

A floor has no further effect when it is applied twice, so any number of deployments cannot erase a clear slowdown.

A victim keeps at most `EstimatorOptions.max_columns` aggressors: first clear slowdowns, then those that it met most.
"""

from collections import Counter
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from featurestore.array_types import OPEN_END, Floats, Ints, Mask
from featurestore.arrow_conversion import factorize_rows
from featurestore.numeric.linalg import Cholesky
from interference.functions.regression.tail_effects import pool_tail_effects
from interference.functions.thresholds import MODEL
from interference.functions.types import (
    PER_AGGRESSOR_DEFAULTS,
    EstimatorOptions,
    PartialEstimates,
    SparseFit,
    is_informative,
)

#: The floor of a pair that meets again, in log(1 + slowdown).
_MIN_ERROR = 0.01
#: The floor after a change is the larger of this value and this share of the estimate.
_CHANGED_ERROR = 0.03
_CHANGED_SHARE = 0.25
#: A contradiction needs a clear difference, and this many effective overlaps in the new slice.
_CONTRADICTION_OVERLAPS = 10.0
#: In a victim's baselines and noise, the older slices together count as at most this many activations.
_MAX_OLD_ROWS = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class FunctionEvidence:
    """The regressions of one slice, or of several pooled slices.

    Attributes:
        functions: The names that function codes refer to.
        node_types: The names that node type codes refer to.
        fits: One fit per function, in code order.
        periods: For each fit and co-runner, the start of the first and the end of the last slice in which they met,
            in epoch microseconds, shape (n_co_runners, 2).
        versions: A label of the versions and limits with which each function last ran, by name.
        last_versions: The version of each function's last run.
        os_kernels: The kernel releases that the nodes ran in the last slice.
        sampled: The share of each function's runs that come from slices in which only a part of them was traced.
    """

    functions: tuple[str, ...] = ()
    node_types: tuple[str, ...] = ()
    fits: Sequence[SparseFit] = ()
    periods: Sequence[Ints] = ()
    versions: Mapping[str, str] = field(default_factory=dict)
    last_versions: Mapping[str, str] = field(default_factory=dict)
    os_kernels: frozenset[str] = frozenset()
    sampled: Mapping[str, float] = field(default_factory=dict)


def add_functions(evidence: FunctionEvidence, names: Sequence[str]) -> FunctionEvidence:
    """Give the functions that have never run a code and an empty fit."""
    functions, _ = _extend_codes(evidence.functions, tuple(names))
    added = [_without_data(code) for code in range(len(evidence.functions), len(functions))]
    return replace(
        evidence,
        functions=functions,
        fits=[*evidence.fits, *(fit for fit, _ in added)],
        periods=[*evidence.periods, *(period for _, period in added)],
    )


def pool_evidence(old: FunctionEvidence, new: FunctionEvidence, options: EstimatorOptions) -> FunctionEvidence:
    """Add a newer slice to the evidence so far. The codes of `old` stay valid."""
    if not old.functions:
        return new
    functions, function_code = _extend_codes(old.functions, new.functions)
    node_types, type_code = _extend_codes(old.node_types, new.node_types)
    is_changed = np.array([old.versions.get(name) != new.versions.get(name) for name in functions])
    is_changed &= np.array([name in old.versions and name in new.versions for name in functions])
    is_changed |= bool(new.os_kernels and old.os_kernels - new.os_kernels)

    older = dict(enumerate(zip(old.fits, old.periods, strict=True)))
    newer = {}
    for fit, period in zip(new.fits, new.periods, strict=True):
        newer[int(function_code[fit.victim])] = _recode(fit, function_code, type_code), period
    fits = []
    periods = []
    sampled = {}
    for victim in range(len(functions)):
        before, old_period = older.get(victim) or _without_data(victim, newer[victim][0].reason)
        after, new_period = newer.get(victim) or _without_data(victim, before.reason)
        fit = _pool_fits(before, after, is_changed[before.columns] | is_changed[victim], options)
        fit = _limit_columns(fit, options)
        fits.append(replace(fit, victim=victim, functions=len(functions)))
        name = functions[victim]
        if n_sampled := before.rows * old.sampled.get(name, 0.0) + after.rows * new.sampled.get(name, 0.0):
            sampled[name] = n_sampled / fit.rows
        periods.append(_pool_periods(fit, before, old_period, after, new_period))
    return FunctionEvidence(
        functions=functions,
        node_types=node_types,
        fits=fits,
        periods=periods,
        versions={**old.versions, **new.versions},
        last_versions={**old.last_versions, **new.last_versions},
        os_kernels=new.os_kernels or old.os_kernels,
        sampled=sampled,
    )


def _extend_codes(names: tuple[str, ...], added: tuple[str, ...]) -> tuple[tuple[str, ...], Ints]:
    """Return the union of the names, and the new code of each added name. The last code is that of -1 (unknown)."""
    code = {name: index for index, name in enumerate(dict.fromkeys(names + added))}
    return tuple(code), np.array([*(code[name] for name in added), -1])


def _recode(fit: SparseFit, function_code: Ints, type_code: Ints) -> SparseFit:
    """Translate the codes in a fit. They are no longer sorted afterwards."""

    def recode(part: PartialEstimates) -> PartialEstimates:
        return replace(part, aggressors=function_code[part.aggressors], node_types=type_code[part.node_types])

    return replace(
        fit,
        nodes_by_type={int(type_code[node_type]): count for node_type, count in fit.nodes_by_type.items()},
        rare=recode(fit.rare),
        direct=recode(fit.direct),
        direct_tail=recode(fit.direct_tail),
        by_node_type=recode(fit.by_node_type),
        co_runners=function_code[fit.co_runners],
        columns=function_code[fit.columns],
        tail=replace(fit.tail, aggressors=function_code[fit.tail.aggressors]),
        baselines={int(type_code[node_type]): seconds for node_type, seconds in fit.baselines.items()},
    )


def _without_data(victim: int, reason: str = "") -> tuple[SparseFit, Ints]:
    """Return the fit and the periods of a victim in a slice in which it did not run."""
    codes = np.zeros(0, np.int64)
    by_aggressor: dict[str, Any] = {name: np.full(0, default) for name, default in PER_AGGRESSOR_DEFAULTS.items()}
    empty = SparseFit(
        victim=victim,
        functions=victim + 1,
        rows=0,
        reason=reason or "too few activations",
        co_runners=codes,
        columns=codes,
        log_slowdown=np.zeros(0),
        precision=np.zeros((0, 0)),
        **by_aggressor,
    )
    return empty, np.zeros((0, 2), np.int64)


def _pool_fits(old: SparseFit, new: SparseFit, is_changed: Mask, options: EstimatorOptions) -> SparseFit:
    """Pool two fits of one victim. `is_changed` has one element for each of the old fit's columns."""
    co_runners = np.union1d(old.co_runners, new.co_runners)
    columns = np.union1d(old.columns, new.columns)

    def expand(name: str) -> Floats:
        """Return a per-aggressor field of both fits, shape (2, len(co_runners))."""
        values = np.full((2, len(co_runners)), float(PER_AGGRESSOR_DEFAULTS[name]))
        for row, fit in zip(values, (old, new), strict=True):
            row[np.searchsorted(co_runners, fit.co_runners)] = getattr(fit, name)
        return values

    slowdown = expand("slowdown")
    overlaps = expand("effective_overlaps")
    at = np.searchsorted(co_runners, old.columns)
    error = expand("se") / (1.0 + slowdown)
    discount = _discount(np.log1p(slowdown[:, at]), error[:, at], overlaps[1, at], is_changed)

    old_at = np.searchsorted(columns, old.columns)
    new_at = np.searchsorted(columns, new.columns)
    prior_precision = np.zeros(len(columns))
    prior_precision[old_at] = discount**2 * old.prior_precision
    # Every fit includes the weak prior on its slowdowns, which must count only once.
    repeated_prior = np.where(np.isin(columns, new.columns), prior_precision, 0.0)
    prior_precision[new_at] = new.prior_precision

    precision = np.diag(-repeated_prior)
    shift = np.zeros(len(columns))
    for index, fit, scale in ((old_at, old, np.outer(discount, discount)), (new_at, new, 1.0)):
        precision[np.ix_(index, index)] += scale * fit.precision
        shift[index] += (scale * fit.precision) @ fit.log_slowdown
    log_slowdown = Cholesky(precision).solve(shift) if len(columns) else shift

    slowdown, se = np.full((2, len(co_runners)), np.nan)
    at = np.searchsorted(co_runners, columns)
    slowdown[at] = np.expm1(log_slowdown)
    se[at] = np.sqrt(Cholesky(precision).inverse_diagonal()) * np.exp(log_slowdown)
    is_reported = is_informative(slowdown, se, options)

    placebo_weight = np.nan_to_num(np.maximum(expand("placebo_se"), 1e-9) ** -2.0)
    placebo_variance = 1.0 / np.where(placebo_weight.any(axis=0), placebo_weight.sum(axis=0), np.nan)

    if old.reason:
        share = 1.0
    elif new.reason:
        share = 0.0
    else:
        share = new.rows / (new.rows + min(old.rows, _MAX_OLD_ROWS))
    old_weight = np.ones(len(co_runners))
    old_weight[np.searchsorted(co_runners, old.columns)] = discount**2
    main = new if share >= 0.5 else old
    return replace(
        main,
        rows=old.rows + new.rows,
        co_runners=co_runners,
        slowdown=np.where(is_reported, slowdown, np.nan),
        se=np.where(is_reported, se, np.nan),
        placebo=np.nansum(placebo_weight * expand("placebo"), axis=0) * placebo_variance,
        placebo_se=np.sqrt(placebo_variance),
        effective_overlaps=overlaps.sum(axis=0),
        activations=expand("activations").sum(axis=0).astype(np.int64),
        inflation=np.average(expand("inflation"), axis=0, weights=overlaps + 1e-9),
        columns=columns,
        log_slowdown=log_slowdown,
        precision=precision,
        prior_precision=prior_precision,
        rare=_pool_partial_estimates(old.rare, new.rare, co_runners, old_weight),
        baselines=_blend(old.baselines, new.baselines, share),
        covariate_effects=_blend(old.covariate_effects, new.covariate_effects, share),
        drift=new.drift,
        tail=pool_tail_effects(old.tail, new.tail),
        nodes_by_type=dict(Counter(old.nodes_by_type) | Counter(new.nodes_by_type)),
        direct=_pool_partial_estimates(old.direct, new.direct, co_runners, old_weight),
        direct_tail=_pool_partial_estimates(old.direct_tail, new.direct_tail, co_runners, old_weight),
        by_node_type=_pool_partial_estimates(old.by_node_type, new.by_node_type, co_runners, old_weight),
    )


def _pool_partial_estimates(
    old: PartialEstimates, new: PartialEstimates, co_runners: Ints, old_weight: Floats
) -> PartialEstimates:
    """Average the estimates by precision. `old_weight` discounts the old evidence on each of the `co_runners`."""
    precision = np.append(old.precision * old_weight[np.searchsorted(co_runners, old.aggressors)], new.precision)
    if not len(precision):
        return new
    keys, group = factorize_rows(np.append(old.aggressors, new.aggressors), np.append(old.node_types, new.node_types))
    total = np.bincount(group, precision).astype(np.float64)
    return PartialEstimates(
        aggressors=keys[:, 0].astype(np.int64),
        node_types=keys[:, 1].astype(np.int64),
        estimate=np.bincount(group, precision * np.append(old.estimate, new.estimate)) / total,
        precision=total,
    )


def _limit_columns(fit: SparseFit, options: EstimatorOptions) -> SparseFit:
    """Marginalise the least important aggressors, which leaves the estimates and errors of the others unchanged."""
    if len(fit.columns) <= options.max_columns:
        return fit
    at = np.searchsorted(fit.co_runners, fit.columns)
    log_error = fit.se[at] / (1.0 + fit.slowdown[at])
    is_clear = fit.log_slowdown > np.maximum(MODEL.clear_se * log_error, np.log1p(options.min_effect))
    dropped = np.lexsort((fit.effective_overlaps[at], is_clear))[: -options.max_columns]
    return _marginalize(fit, fit.columns[dropped])


def forget_functions(evidence: FunctionEvidence, names: Set[str]) -> FunctionEvidence:
    """Remove all evidence on some functions, as victims and as aggressors."""
    is_forgotten = np.array([name in names for name in evidence.functions], bool)
    fits = []
    periods = []
    for fit, period in zip(evidence.fits, evidence.periods, strict=True):
        is_dropped = is_forgotten[fit.co_runners]
        remaining = drop_aggressors(fit, is_dropped), period[~is_dropped]
        new_fit, new_period = _without_data(fit.victim) if is_forgotten[fit.victim] else remaining
        fits.append(new_fit)
        periods.append(new_period)
    return replace(evidence, fits=fits, periods=periods)


def drop_aggressors(fit: SparseFit, is_dropped: Mask) -> SparseFit:
    """Remove some of a fit's co-runners, which leaves the estimates and errors of the others unchanged."""
    if not is_dropped.any():
        return fit
    fit = _marginalize(fit, fit.co_runners[is_dropped])
    return replace(fit, **{name: getattr(fit, name)[~is_dropped] for name in ("co_runners", *PER_AGGRESSOR_DEFAULTS)})


def _marginalize(fit: SparseFit, aggressors: Ints) -> SparseFit:
    """Remove the estimates of some aggressors."""
    remains = ~np.isin(fit.columns, aggressors)
    order = np.argsort(remains, kind="stable")
    is_dropped = np.isin(fit.co_runners, aggressors)
    parts = {name: getattr(fit, name) for name in ("tail", "rare", "direct", "direct_tail", "by_node_type")}
    return replace(
        fit,
        slowdown=np.where(is_dropped, np.nan, fit.slowdown),
        se=np.where(is_dropped, np.nan, fit.se),
        columns=fit.columns[remains],
        log_slowdown=fit.log_slowdown[remains],
        precision=Cholesky(fit.precision[np.ix_(order, order)]).marginal_precision(int(np.sum(~remains))),
        prior_precision=fit.prior_precision[remains],
        **{name: part.select(~np.isin(part.aggressors, aggressors)) for name, part in parts.items()},
    )


def _discount(estimate: Floats, error: Floats, new_overlaps: Floats, is_changed: Mask) -> Floats:
    """Return the ratio of each old standard error to its floor, but at most 1.

    `estimate` and `error` hold the old and the new log slowdowns, NaN where unknown, shape (2, m).
    """
    difference = np.abs(estimate[0] - estimate[1])
    variance = (error**2).sum(axis=0) + MODEL.systematic_error**2 + (MODEL.relative_error * estimate[1]) ** 2
    contradicts = (difference**2 > MODEL.clear_se**2 * variance) & (new_overlaps >= _CONTRADICTION_OVERLAPS)
    floors = (
        np.where(np.isfinite(estimate[1]), _MIN_ERROR, 0.0),
        np.where(is_changed, np.maximum(_CHANGED_ERROR, _CHANGED_SHARE * estimate[0]), 0.0),
        np.where(contradicts, difference, 0.0),
    )
    ratio: Floats = np.nan_to_num(error[0] / np.max([error[0], *floors], axis=0), nan=1.0)
    return ratio


def _pool_periods(pooled: SparseFit, old: SparseFit, old_period: Ints, new: SparseFit, new_period: Ints) -> Ints:
    """Extend the period of each pair. An overlap that was too short for an estimate does not renew an old one."""
    period = np.tile([OPEN_END, -OPEN_END], (len(pooled.co_runners), 1))
    period[np.searchsorted(pooled.co_runners, old.co_runners)] = old_period
    counts = np.isin(new.co_runners, new.columns) | ~np.isin(new.co_runners, old.columns)
    at = np.searchsorted(pooled.co_runners, new.co_runners[counts])
    period[at, 0] = np.minimum(period[at, 0], new_period[counts, 0])
    period[at, 1] = np.maximum(period[at, 1], new_period[counts, 1])
    return period


def _blend[Key](old: Mapping[Key, float], new: Mapping[Key, float], share: float) -> dict[Key, float]:
    return {**old, **{key: share * value + (1.0 - share) * old.get(key, value) for key, value in new.items()}}
