"""What a folded state says, in the form of a fit; the point that a full fit records, and the fold corrected to it."""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from featurestore.model.incremental.statistics import (
    NO_CODES,
    LinearizationPoint,
    SufficientStats,
    beforehand,
    lookup_by_code,
)
from featurestore.model.types import (
    Bools,
    EstimatorOptions,
    Floats,
    Ints,
    SparseFit,
    VictimFit,
    is_informative,
    to_sparse_fit,
)
from featurestore.numeric.jit import jit
from featurestore.numeric.linalg import inverted, solved, squared


def linearize(fit: VictimFit | SparseFit) -> LinearizationPoint:
    """Return the point recorded from a full fit; slowdowns that it could not tell stand at zero there."""
    own = to_sparse_fit(fit)
    types = np.array(sorted(own.base), np.int64)
    known = np.flatnonzero(np.isfinite(own.slowdown) & np.isfinite(own.se))
    return LinearizationPoint(
        victim=own.victim,
        types=types,
        base=np.log(np.array([own.base[int(kind)] for kind in types])),
        columns=own.met[known],
        slowdown=np.maximum(own.slowdown[known], 0.0),
        widening=np.sqrt(own.inflation[known]),
        noise=own.noise,
        crowd=own.cluster_load_effect,
        ends=own.end_corrected,
    )


def move_point(fit: VictimFit | SparseFit, point: LinearizationPoint) -> LinearizationPoint:
    """Return *point* with the slowdowns that a folded state says now (*fit*).

    Those that it cannot tell stay as they are, and so do the bases: blocks are absolute, their levels their own.
    """
    now = linearize(fit)
    columns = np.union1d(point.columns, now.columns)

    def values(before: Floats, after: Floats) -> Floats:
        found = lookup_by_code(now.columns, after, columns, np.nan)
        return np.where(np.isnan(found), lookup_by_code(point.columns, before, columns, np.nan), found)

    return replace(
        point,
        columns=columns,
        slowdown=values(point.slowdown, now.slowdown),
        widening=values(point.widening, now.widening),
    )


class Correction(NamedTuple):
    """The *block* that moves a state to a full fit, the *point* with the factors by which the fit's errors are wider,
    and the *gaps* that there were between both (as of `gaps`)."""

    stats: SufficientStats
    point: LinearizationPoint
    gaps: Floats


def compute_correction(
    state: SufficientStats,
    fit: VictimFit | SparseFit,
    point: LinearizationPoint,
    options: EstimatorOptions | None = None,
) -> Correction:
    """Return what makes the state say what the full *fit* over the same days says.

    The day blocks lose a little against the one-shot fit, each having nuisance coefficients of its own. The block
    holds no information, only the pull that moves the solution; it fades with the evidence that it belongs to.
    """
    own = to_sparse_fit(fit)
    kinds, m = len(state.types), len(state.columns)
    theta, variance = _posterior(state)
    wanted = theta.copy()
    base = np.array([own.base.get(int(kind), np.nan) for kind in state.types])
    slowdown, placebo, se = (
        lookup_by_code(own.met, values, state.columns, np.nan) for values in (own.slowdown, own.placebo, own.se)
    )
    said = np.concatenate([np.log(base), slowdown, placebo])
    there = np.isfinite(said) & (np.diag(state.gram) > 0)
    wanted[there] = said[there]
    block = SufficientStats(
        types=state.types,
        columns=state.columns,
        gram=np.zeros_like(state.gram),
        pull=state.gram @ (wanted - theta) + beforehand(kinds, m) * (wanted - theta),
    )
    deviation = np.sqrt(np.maximum(variance[kinds : kinds + m], 1e-300))
    ratio = lookup_by_code(state.columns, se / deviation, point.columns, np.nan)
    known = np.isfinite(ratio)
    usual = float(np.clip(np.median(ratio[known]), 0.5, 3.0)) if known.any() else 1.0
    widening = np.clip(np.where(known, ratio, usual), 0.25, 5.0)
    folded = _slowdowns(state, point, theta, variance, options or EstimatorOptions())
    gap = np.abs(folded.slowdown - slowdown)[folded.said] / se[folded.said]
    return Correction(block, replace(point, widening=widening, usual=usual), gap[np.isfinite(gap)])


def restrict_correction(correction: SufficientStats, state: SufficientStats) -> SufficientStats:
    """Return of a *correction* what concerns coefficients that *state* has evidence of.

    A correction holds no information: where there is none that it could move, its pull alone would say anything.
    """
    diagonal = np.diag(state.gram)
    kinds, m = len(state.types), len(state.columns)
    types = correction.types[np.isin(correction.types, state.types[diagonal[:kinds] > 0])]
    columns = correction.columns[np.isin(correction.columns, state.columns[diagonal[kinds : kinds + m] > 0])]
    placebo = lookup_by_code(state.columns, diagonal[kinds + m :], columns, 0.0) > 0
    t, own = np.searchsorted(correction.types, types), np.searchsorted(correction.columns, columns)
    at = np.concatenate([t, len(correction.types) + own, len(correction.types) + len(correction.columns) + own])
    pull = correction.pull[at]
    pull[len(types) + len(columns) :] *= placebo
    return replace(correction, types=types, columns=columns, gram=np.zeros((len(pull),) * 2), pull=pull)


def solve_stats(
    state: SufficientStats, point: LinearizationPoint, functions: int, options: EstimatorOptions | None = None
) -> SparseFit:
    """Return what the state says of *functions* functions, in the form of a fit (for `pairs.learn`).

    Its work follows what the victim met, however many functions there are.
    """
    options = options or EstimatorOptions()
    kinds, m = len(state.types), len(state.columns)
    theta, variance = _posterior(state)
    slowdown, se, widening, enough, said = _slowdowns(state, point, theta, variance, options)
    shown = np.diag(state.gram)[kinds + m :] > 0
    own = np.flatnonzero(enough)
    growth = (1.0 + slowdown[own]) / widening[own]
    precision = _marginal(state.gram, beforehand(kinds, m), kinds + own)
    runs = np.round(state.activations)
    counted = (state.overlaps > 0) | (runs > 0)
    met = np.union1d(state.met[counted], state.columns[enough | said | shown])

    def of_columns(values: Floats, there: Bools) -> Floats:
        return lookup_by_code(state.columns, np.where(there, values, np.nan), met, np.nan)

    return SparseFit(
        victim=point.victim,
        functions=functions,
        met=met,
        rows=int(state.rows),
        reason="" if state.rows else "too few activations",
        slowdown=of_columns(slowdown, said),
        se=of_columns(se, said),
        placebo=of_columns(theta[kinds + m :], shown),
        placebo_se=of_columns(np.sqrt(variance[kinds + m :]), shown),
        effective_overlaps=lookup_by_code(state.met, state.overlaps, met, 0.0),
        activations=lookup_by_code(state.met, runs, met, 0.0).astype(np.int64),
        columns=state.columns[own],
        raw=np.log1p(slowdown[own]),
        precision=precision * np.outer(growth, growth),
        inflation=lookup_by_code(state.columns, widening**2, met, point.usual**2),
        base={int(kind): float(np.exp(value)) for kind, value in zip(state.types, theta, strict=False)},
        noise=point.noise,
        drift=state.drift,
        cluster_load_effect=point.crowd,
        end_corrected=point.ends,
    )


def empty_fit(victim: int, functions: int) -> SparseFit:
    """Return what is said of a victim that no full fit knew."""
    nothing = np.zeros(0)
    point = LinearizationPoint(victim, NO_CODES, nothing, NO_CODES, nothing, nothing, float("nan"))
    return solve_stats(SufficientStats(), point, functions)


def standardized_gaps(folded: VictimFit | SparseFit, whole: VictimFit | SparseFit) -> Floats:
    """Return how far a folded state's slowdowns lie from a one-shot fit's, in the latter's standard errors; only of
    pairs that both know."""
    some, other = to_sparse_fit(folded), to_sparse_fit(whole)
    gap = np.abs(lookup_by_code(some.met, some.slowdown, other.met, np.nan) - other.slowdown) / other.se
    return gap[np.isfinite(gap)]


def distance_from_point(
    found: VictimFit | SparseFit, point: LinearizationPoint, options: EstimatorOptions | None = None
) -> float:
    """Return by how much the log of any stretched time has moved from the point, beyond three standard errors.

    Only pairs with evidence enough to decide count. Around zero the linear model holds; at .1 and more it strays.
    """
    options, own = options or EstimatorOptions(), to_sparse_fit(found)
    enough = np.flatnonzero((own.effective_overlaps >= options.min_overlaps) & np.isfinite(own.slowdown))
    before = np.log1p(lookup_by_code(point.columns, point.slowdown, own.met[enough], 0.0))
    now = np.log1p(np.maximum(own.slowdown[enough], 0.0))
    beyond = np.abs(now - before) - 3 * own.se[enough] * np.exp(-before)
    return float(np.max(beyond, initial=0.0))


class _Slowdowns(NamedTuple):
    """Of each column [m] of a state the *slowdown* and its error *se*, of which the *widening* is a factor; whether
    it was met *enough*, and whether anything is *said* of it."""

    slowdown: Floats
    se: Floats
    widening: Floats
    enough: Bools
    said: Bools


def _slowdowns(
    state: SufficientStats, point: LinearizationPoint, theta: Floats, variance: Floats, options: EstimatorOptions
) -> _Slowdowns:
    own = slice(len(state.types), len(state.types) + len(state.columns))
    widening = lookup_by_code(point.columns, point.widening, state.columns, point.usual)
    slowdown, se = np.maximum(theta[own], -0.5), np.sqrt(variance[own]) * widening
    enough = lookup_by_code(state.met, state.overlaps, state.columns, 0.0) >= options.column_overlaps
    return _Slowdowns(slowdown, se, widening, enough, enough & is_informative(slowdown, se, options))


def _posterior(state: SufficientStats) -> tuple[Floats, Floats]:
    """Return the means [p] of the coefficients and their variances [p]."""
    factor, _ = inverted(np.ascontiguousarray(state.gram), beforehand(len(state.types), len(state.columns)))
    return solved(factor, state.pull), squared(factor)


@jit
def _marginal(gram: Floats, belief: Floats, own: Ints) -> Floats:
    """Return the precision of *own* [k] of the coefficients, the others integrated out; *belief* [p] is added to the
    diagonal of *gram* [p, p]."""
    p, k = len(belief), len(own)
    chosen = np.zeros(p, np.bool_)
    chosen[own] = True
    others = np.flatnonzero(~chosen)
    found, cross, rest = np.empty((k, k)), np.empty((k, p - k)), np.empty((p - k, p - k))
    for row in range(k):
        for other in range(k):
            found[row, other] = gram[own[row], own[other]]
        found[row, row] += belief[own[row]]
        for other in range(p - k):
            cross[row, other] = gram[own[row], others[other]]
    for row in range(p - k):
        for other in range(p - k):
            rest[row, other] = gram[others[row], others[other]]
    factor, _ = inverted(rest, belief[others])
    half = cross @ factor
    found -= half @ half.T
    return found
