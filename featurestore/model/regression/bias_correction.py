"""What a run that takes longer meets more of: who runs at its end, and what that says of the slowdowns.

How long a run takes decides whom it meets: exposures and the load of the cluster are means over a time whose end is
the outcome. Least squares take them as given, and the more widely times spread, the smaller they find slowdowns by
neighbours that come and go within a run: of one that is slowed, more is over before as many came as slow it.

The remedy is Stein's identity. Seen from what is drawn, the work, which is log-normal about the base, neighbours come
and go by the clock, whatever the run does. The column s of a run then is a function of its log work, and

    E[psi(e) s - c ds / d log(work)] = 0,        c = E[psi(e) e],

for residuals e and weights psi(e) / e, to first order also where e is not normal: each column's pull has the second
term. By the clock a mean E over the run moves to who is there at the end, dE / d log(time) = number - E. Time passes
rate / total as fast as work, with rate = 1 + sum of S number right before the end, and total its mean over the run.

That takes runs to be slowed alike from their begin to their end. Where the last part of a run is a wait, or a run
starts the one that follows it, the ends contradict the times: of a slowdown least squares tell less than both
together, and never much more (`contradicted`; the test is like Hausman's). Then the times alone count.

Sources: Stein, Ann. Statist. 9 (1981) 1135; that what a run itself prolongs has to be known up to its end,
Kalbfleisch and Prentice, The Statistical Analysis of Failure Time Data (2002), ch. 6; Hausman, Econometrica 46
(1978) 1251. Together: this product's.

What seems to slow a function and is its own doing: a run that slows a neighbour keeps it there for longer.

Of runs whose times spread widely the long ones then have more of that neighbour beside them than the short ones: who
was there when the run began has been slowed only since, so that of a short run a larger share goes by before as many
are there as its slowing them keeps there. To a regression of the times by who was there it looks as if the neighbour
slowed the run. Of neighbours that come at random, each for a time w by itself, so many are there on average over a
run of length T that slows them by s:

    (1 + s) rate E[w] (1 - s E[w^2] / (2 E[w] T)),

with the variance (1 + s)^2 rate E[w^2] / T. Where log T has the variance v, its regression by that has the slope
v / 2 * s / (1 + s), and where neighbours last longer than the run, less, about as T to w. The derivation is this
product's; summed exactly for lognormal times, the slope is .7 to 1.8 times that wherever T is at least w.

A fit in which who was there at the ends of runs has a part (`interference.ends`) shows none of it.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from featurestore.model.regression.normal_equations import Rows
from featurestore.model.types import Bools, Floats, Ints, SparseFit
from featurestore.numeric.jit import fused, jit, span

#: Ends contradict where they differ by so many standard errors of the times alone.
_CONTRADICTED = 3.0
#: Least 1 + sum of slowdowns: neighbours may seem to help, never to make a run vanish.
LEAST = 0.2


class Ends(NamedTuple):
    """Who ran right before the end of each of n runs: the *number* of each function, in the order of the exposures,
    and by how much more the controls from column *cluster* on are then than over the run, *more* [n, c].

    From column *beside* on are the concurrencies in the whole cluster of the first so many *neighbours*. Where the
    ends are not *known* nothing follows from them.
    """

    known: bool
    number: Floats
    more: Floats
    cluster: int
    beside: int
    neighbours: int


def unknown(exposure: Floats, rows: int) -> Ends:
    """Return that nothing is known of the ends of so many *rows* of these *exposure* values."""
    return Ends(False, exposure, np.zeros((rows, 0)), 0, 0, 0)


@jit
def leaned(
    ends: Ends, rows: Rows, slope: Floats, slowdown: Floats, total: Floats, stretch: bool, lean: float, q: int
) -> Floats:
    """Return what the ends add to the pull [q + m] of q controls and m slowdowns, psi(e) e being *lean* on average.

    *rows* are the exposures, *slope* the derivatives of the model by the slowdowns, *total* [n] the stretched times.
    """
    found = np.zeros((1, q + len(slowdown)))
    lean_sums(found, np.zeros(len(total), np.int64), ends, rows, slope, slowdown, total, stretch, lean, q)
    return found[0]  # type: ignore[no-any-return]  # indexing an array is untyped


@fused
def lean_sums(
    sums: Floats,
    cluster: Ints,
    ends: Ends,
    rows: Rows,
    slope: Floats,
    slowdown: Floats,
    total: Floats,
    stretch: bool,
    lean: float,
    q: int,
) -> None:
    """Add to the *sums* [clusters, q + m] what the ends of each *cluster* [n] of rows add to the pull (`leaned`)."""
    if lean == 0.0:
        return
    indptr, indices, values, numbers, loads = rows.indptr, rows.indices, rows.values, ends.number, ends.more
    steep = np.empty(len(slowdown))  # a row has each aggressor once
    for row in range(len(total)):
        to, first, last, by = cluster[row], indptr[row], indptr[row + 1], 1.0 / total[row]
        rate, rise = 1.0, 0.0
        for k in span(first, last):
            at = np.uint64(indices[k])
            own, exposure, number = slowdown[at], values[k], numbers[k]
            stretching = own * np.float64(stretch & (exposure < 1.0))  # no branch: none could be foreseen
            wide = 1.0 / (1.0 + stretching * (1.0 - exposure))
            rate += own * number
            rise += own * (1.0 + stretching) * wide * wide * (number - exposure)
            steep[at] = (1.0 + 2.0 * stretching * exposure * wide) * wide * wide
        rise *= by
        rate = lean * max(rate, LEAST) * by
        for k in span(first, last):
            at, more = np.uint64(indices[k]), numbers[k] - values[k]
            sums[to, np.uint64(q) + at] -= rate * (by * steep[at] * more - slope[k] * rise)
            if indices[k] < ends.neighbours:
                sums[to, np.uint64(ends.beside) + at] -= rate * more
        for column in range(loads.shape[1]):
            sums[to, np.uint64(ends.cluster + column)] -= rate * loads[row, column]


@fused
def drifts(ends: Ends, rows: Rows, slope: Floats, slowdown: Floats) -> Floats:
    """Return by how much each slope is above its mean over the run [values] when the run ends.

    Their products are what the ends add to the gram of the slowdowns (`leaned`): how much a neighbour comes and goes
    within a run is evidence as well, and neighbours that always come and go together stay untold.
    """
    found = np.empty(len(slope))
    for row in range(len(rows.indptr) - 1):
        rate = 1.0
        for k in span(rows.indptr[row], rows.indptr[row + 1]):
            rate += slowdown[np.uint64(rows.indices[k])] * ends.number[k]
        by = 1.0 / max(rate, LEAST)
        for k in span(rows.indptr[row], rows.indptr[row + 1]):
            found[k] = ends.number[k] * by - slope[k]
    return found


@fused
def products(rows: Rows, drifts: Floats, inside: Bools, columns: int) -> Floats:
    """Return the products [m, m] of the *drifts* (`drifts`) of those rows that are *inside* [n]."""
    found = np.zeros((columns, columns))
    for row in range(len(inside)):
        if inside[row]:
            for k in span(rows.indptr[row], rows.indptr[row + 1]):
                to = np.uint64(rows.indices[k])
                for other in span(rows.indptr[row], k + 1):
                    found[to, np.uint64(rows.indices[other])] += drifts[k] * drifts[other]
    for row in range(columns):  # of each two one place has their product
        for column in range(row):
            found[row, column] = found[column, row] = found[row, column] + found[column, row]
    return found


def contradicted(step: Floats, error: Floats) -> bool:
    """Return whether the times alone, a *step* [m] from what both together say, contradict the ends; *error* [m] is
    the standard error of the times alone.

    No part of the step is to go down (`steps.upward`): that the times alone tell less is no contradiction, and
    neither is that they make up for it by another neighbour. Beside one that starts with every run of the victim
    they told it to shorten them by half, and the victim's own runs, which bring one more each, to slow it as much.
    """
    return bool(np.any(step > _CONTRADICTED * error) or not np.all(np.isfinite(step)))


#: Of a neighbour's seeming slowdown nothing is taken off that is less than this.
_LEAST = 0.005
#: By how much what is taken off may be wrong, as a share of it (standard deviation).
_DOUBT = 0.3
#: A doubt that is a smaller share of the error is none: it would widen it by less than an eighth.
_COUNTS = 0.5
#: Turns of taking off what follows from what is left: a function may slow itself, and two each other.
_TURNS = 4


def correct_reverse_causation(fits: Sequence[SparseFit]) -> list[SparseFit]:
    """Return *fits* without what in each is its victim's own doing, by what the other fits say of that; errors are
    widened by the doubt about it. Those that ends have a part in are as they were."""
    rows = [np.searchsorted(fit.met, fit.columns) for fit in fits]
    ends = np.cumsum([0, *(len(each) for each in rows)])
    if not ends[-1]:
        return list(fits)
    told = np.concatenate([fit.raw for fit in fits])
    error = np.concatenate([fit.se[at] / (1.0 + fit.slowdown[at]) for fit, at in zip(fits, rows, strict=True)])
    back, share = _reversed(fits, ends)
    share[np.repeat([fit.end_corrected for fit in fits], np.diff(ends))] = 0.0
    doing, left = np.zeros(len(told)), told
    for _ in range(_TURNS):
        slowed = np.where(back >= 0, _believed(left[back], error[back]), 0.0)
        doing = np.log1p(share * slowed)
        left = told - doing
    doing[doing < _LEAST] = 0.0
    return [
        _without(fit, at, doing[first:last], error[first:last]) if doing[first:last].any() else fit
        for fit, at, first, last in zip(fits, rows, ends, ends[1:], strict=False)
    ]


def _reversed(fits: Sequence[SparseFit], ends: Ints) -> tuple[Ints, Floats]:
    """Return for each pair [k] of the fits where the pair stands of which its aggressor is the victim, -1 where
    nowhere, and what share of a relative slowdown there seems to be one here."""
    functions = max((fit.functions for fit in fits), default=0)
    number = np.diff(ends)
    victim = np.repeat([fit.victim for fit in fits], number)
    aggressor = np.concatenate([fit.columns for fit in fits])
    noise, middle = np.zeros(functions), np.zeros(functions)
    for fit in fits:
        usual = float(np.exp(np.mean(np.log(list(fit.base.values()))))) if fit.base else np.nan
        if np.isfinite(fit.noise) and np.isfinite(usual):
            noise[fit.victim], middle[fit.victim] = fit.noise, usual
    variance = noise[victim] ** 2
    lasts = middle[aggressor] * np.exp(noise[aggressor] ** 2 / 2)
    share = variance / 2 * np.minimum(1.0, middle[victim] / np.maximum(lasts, 1e-9))
    own, other = victim * functions + aggressor, aggressor * functions + victim
    order = np.argsort(own, kind="stable")
    place = order[np.minimum(np.searchsorted(own, other, sorter=order), len(own) - 1)]
    return np.where(own[place] == other, place, -1), share


def _believed(estimate: Floats, error: Floats) -> Floats:
    """Return by which share of itself a victim is slowed, s / (1 + s), by its *estimate* of log(1 + s): drawn to
    nothing the more, the less it is above its *error* (James and Stein's positive part)."""
    sure = np.maximum(0.0, 1.0 - (error / np.maximum(estimate, 1e-9)) ** 2)
    return np.nan_to_num(np.where(estimate > 0, -np.expm1(-estimate) * sure, 0.0))


def _without(fit: SparseFit, rows: Ints, doing: Floats, error: Floats) -> SparseFit:
    """Return *fit* without what of its columns [m] is its own *doing*, and with the doubt about that."""
    doubt = np.where(_DOUBT * doing > _COUNTS * error, _DOUBT * doing, 0.0)  # an error that is not known: none
    wide = np.flatnonzero(doubt)
    raw = fit.raw - doing
    slowdown, se = fit.slowdown.copy(), fit.se.copy()
    slowdown[rows] = np.where(np.isfinite(slowdown[rows]), np.expm1(raw), np.nan)
    se[rows] = np.hypot(error, doubt) * np.exp(raw)
    return replace(
        fit,
        slowdown=slowdown,
        se=se,
        raw=raw,
        precision=_widened(fit.precision, wide, doubt),
        halves=tuple((own - doing, _widened(precision, wide, doubt)) for own, precision in fit.halves),
    )


def _widened(precision: Floats, wide: Ints, doubt: Floats) -> Floats:
    """Return the inverse of the covariance that *precision* [m, m] is the inverse of, with the square of the *doubt*
    [m] on the diagonal where it is *wide*."""
    if not len(wide):
        return precision
    columns = precision[:, wide]
    inner = np.diag(1.0 / doubt[wide] ** 2) + precision[np.ix_(wide, wide)]
    found: Floats = precision - columns @ np.linalg.solve(inner, columns.T)
    return found
