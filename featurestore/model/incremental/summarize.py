"""One victim's evidence of some days, reduced once to a block: normal equations at a recorded point.

A full fit (`victim.fit_victim`) gives the point around which the model is linear. What lasts stays (the base of each
node type, the slowdowns, the placebos); what belongs to the days alone is integrated out within them (their level,
drift, load, cold starts, nodes, older versions): the Schur complement of mixed model equations (Henderson 1975). What
the load of the cluster did by the full fit is taken off first, so that a day says by how much it differs: a day alone
would pull it towards nothing, and what is left of it would go to whoever ran beside the victim.

The normal equations of one block of evidence at a point, what belongs to the block alone integrated out.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from featurestore.model.incremental.statistics import NO_CODES, LinearizationPoint, SufficientStats
from featurestore.model.regression import covariates
from featurestore.model.regression.bias_correction import LEAST, Ends, drifts, leaned
from featurestore.model.regression.covariates import HALF_MILLISECOND
from featurestore.model.regression.covariates_jit import (
    BESIDE,
    CLUSTER,
    SERIES,
    TYPE,
    Runs,
    centred,
    copied,
    drifting,
    laid_out,
    ranked,
)
from featurestore.model.regression.normal_equations import (
    Columns,
    Rows,
    along,
    crossed,
    joined,
    pulled,
    square,
    stretched,
    width,
)
from featurestore.model.types import (
    NO_END_COUNTS,
    Bools,
    Counts,
    EstimatorOptions,
    Floats,
    Ints,
    Singles,
    VictimDesign,
)
from featurestore.numeric.jit import jit, span
from featurestore.numeric.linalg import add_square, inverted, mirror, put
from featurestore.numeric.quantiles import quantile

#: Standard deviation of a block's own level: wide, since load and inputs change over a day. A tight one would read
#: what differs between days as slowdowns.
LEVEL_SD = 0.3


@jit
def equations(
    exposure: Rows,
    ends: Ends,
    believed: Floats,
    stretch: bool,
    base: Floats,
    y: Floats,
    cold: Bools,
    controls: Columns,
    kinds_kept: tuple[int, int],
    penalty: Floats,
    huber_noise: tuple[float, float],
) -> tuple[Floats, Floats, Floats, Floats, Floats]:
    """Return gram [k, k] and pull [k] over [types, slowdowns, placebos], all else integrated out, and of each row the
    residual, the weight, and the sum of its squared slopes.

    *exposure* are sparse rows over the m functions *believed* [m], *ends* who was there when the runs ended. Of
    the *controls* [n, q] those of the types come first, then those of the day, from the second of *kinds_kept* on the
    placebos.
    """
    indptr, indices, exposed = exposure.indptr, exposure.indices, exposure.values
    n, m, q = len(y), len(believed), width(controls)
    kinds, kept = kinds_kept
    totals, slope = stretched(indptr, indices, exposed, believed, stretch, LEAST)
    residual, target, squares, aside = np.empty(n), np.empty(n), np.empty(n), np.empty(n)
    for row in range(n):
        linear = steep = 0.0
        for entry in span(indptr[row], indptr[row + 1]):
            linear += slope[entry] * believed[np.uint64(indices[entry])]
            steep += slope[entry] ** 2
        aside[row] = y[row] - np.log(totals[row])
        residual[row], target[row], squares[row] = aside[row] - base[row], aside[row] + linear, steep
    weight, lean = _weights(residual, cold, huber_noise[0])
    weight /= huber_noise[1] ** 2
    lean *= ends.known
    drawn = weight * target
    moved_by = drifts(ends, exposure, slope, believed)
    cross, inner = crossed(controls, indptr, indices, slope, weight, m, moved_by, lean)
    more = leaned(ends, exposure, slope, believed, totals, stretch, lean, q)
    known = joined(square(controls, np.arange(n), weight), cross, inner, controls)
    pull = np.concatenate(
        (along(controls, drawn), pulled(indptr, indices, slope, weight * aside, m) + inner @ believed)
    )
    gram, left = _lasting(known, pull + more, kinds, kept, q, penalty)
    return gram, left, residual, weight, squares


@jit
def _lasting(known: Floats, pull: Floats, kinds: int, kept: int, q: int, penalty: Floats) -> tuple[Floats, Floats]:
    """Return gram and pull over [types, slowdowns, placebos], given those over q controls and the slowdowns.

    The block's level and its own controls, those from *kinds* to *kept*, are integrated out under their *penalty*.
    Each row is of one type, so that the level's column is the sum of theirs.
    """
    p, passing = len(pull), 1 + kept - kinds
    lasts = np.concatenate((np.arange(kinds), np.arange(q, p), np.arange(kept, q))).astype(np.uint64)
    whole = np.zeros((p + 2, passing))  # with what passes: of all columns, of the level, and the pull
    for row in range(p + 2):
        given = known[row] if row < p else (whole[:p, 0].copy() if row == p else pull)
        for kind in range(kinds):
            whole[row, 0] += given[kind]
        for at in range(kept - kinds):
            whole[row, 1 + at] = given[np.uint64(kinds + at)]
    own, cross = np.empty((passing, passing)), np.empty((len(lasts), passing))
    put(own, 0, 0, whole[p : p + 1])
    put(own, 1, 0, whole[kinds:kept])
    for row in range(len(lasts)):
        for at in range(passing):
            cross[row, at] = whole[lasts[row], at]
    factor, _ = inverted(own, penalty)
    half = factor.T @ cross.T
    gram = np.zeros((len(lasts), len(lasts)))
    add_square(half, gram)
    for row in range(len(lasts)):
        for at in range(row + 1):
            gram[row, at] = known[lasts[row], lasts[at]] - gram[row, at]
    mirror(gram)
    return gram, pull[lasts] - (whole[p + 1] @ factor) @ half


@jit
def _weights(residual: Floats, cold: Bools, limit: float) -> tuple[Floats, float]:
    """Return Huber's weights [n] of residuals about the medians of cold and of warm runs: a block has its own level,
    and so have cold starts. And the mean of psi(e) e over that of psi(e)^2, of which the fit's noise is: in these
    residuals there is more than noise."""
    middle = np.zeros(2)
    for kind in range(2):
        own = residual[cold == (kind == 1)]
        if len(own):
            middle[kind] = quantile(own, 0.5)
    found, total, square = np.empty(len(residual)), 0.0, 0.0
    for row in range(len(residual)):
        centred = residual[row] - middle[1 if cold[row] else 0]
        found[row] = min(1.0, limit / max(abs(centred), 1e-300))
        total += found[row] * centred**2
        square += (found[row] * centred) ** 2
    return found, total / square if square > 0 else 1.0


#: Functions that a block met for less than this have no column in it: they are counted, and teach nothing.
MIN_PARTITION_OVERLAP = 0.5


class _Day(NamedTuple):
    """The runs [n] of a design with their exposures as sparse rows; *version* [n], or [0] where there is one,
    and *ending* [values], or [0] where it is not known."""

    execution: Floats
    start: Floats
    end: Floats
    node: Ints
    node_type: Ints
    cold: Bools
    version: Ints
    indptr: Ints
    indices: Ints
    values: Floats
    ending: Counts


class _Around(NamedTuple):
    """An `evidence.Around`, its arrays empty where nothing is known of the cluster."""

    everywhere: Floats
    columns: Ints
    beside: Singles


class _Point(NamedTuple):
    """The arrays of a `blocks.Linearisation`."""

    types: Ints
    base: Floats
    columns: Ints
    slowdown: Floats
    crowd: Floats


class _Reduced(NamedTuple):
    """What a `Block` says, by the names that it has there; *there* [q] tells which kernels any of the *rows* ran
    under, and *under* [q] the share of their information of each."""

    met: Ints
    overlaps: Floats
    activations: Floats
    types: Ints
    columns: Ints
    gram: Floats
    pull: Floats
    rows: int
    gap: float
    weight: float
    there: Bools
    under: Floats


def summarize_partition(
    design: VictimDesign,
    point: LinearizationPoint,
    options: EstimatorOptions | None = None,
    version: str = "",
    os_kernels: tuple[Sequence[str], Ints] | None = None,
) -> SufficientStats:
    """Reduce the evidence of some days (one block) to its normal equations at *point*.

    Rows on node types that the point does not know take no part: they ask for a full fit. *version* names the
    victim's version and limits, which are the same for all rows. *ran*, where kernels of nodes are known: their
    names, and the code [n] of the one that each row ran under, -1 where not known.
    """
    options = options or EstimatorOptions()
    rows = _taking_part(design.execution, design.node_type, point.types)
    series = covariates.series(design, rows)
    names, ran_under = os_kernels or ((), NO_CODES)
    found = _reduced(
        _Day(
            design.execution,
            design.start,
            design.end,
            design.node,
            design.node_type,
            design.cold,
            NO_CODES if design.version is None else design.version,
            design.indptr,
            design.indices,
            design.values,
            design.ending if point.ends and design.ending is not None else NO_END_COUNTS,
        ),
        rows,
        _Around(np.zeros(0), NO_CODES, np.zeros((0, 0), np.float32))
        if design.around is None
        else _Around(design.around.total, design.around.columns, design.around.per_function),
        np.stack(list(series.values()), axis=1) if series else np.zeros((len(rows), 0)),
        _Point(point.types, point.base, point.columns, point.slowdown, point.crowd),
        (ran_under, len(names)),
        (options.huber * point.noise, point.noise),
        (options.stretch, options.max_columns, options.blocks),
        covariates.precisions(),
    )
    kernels = sorted((names[code], code) for code in np.flatnonzero(found.there).tolist())
    block = SufficientStats(
        types=found.types,
        columns=found.columns,
        gram=found.gram,
        pull=found.pull,
        rows=float(found.rows),
        met=found.met,
        overlaps=found.overlaps,
        activations=found.activations,
        version=version,
        gap=found.gap,
        weight=found.weight,
        kernels=tuple(name for name, _ in kernels),
    )
    return replace(block, under=found.under[[code for _, code in kernels]] * block.information) if kernels else block


@jit
def count_unknown_node_types(node_type: Ints, types: Ints) -> int:
    """Return how many rows [n] are of a *node_type* [n] that is none of *types* (ascending)."""
    found = 0
    for kind in node_type:
        at = np.searchsorted(types, kind)
        found += at == len(types) or types[at] != kind
    return found


@jit
def _taking_part(execution: Floats, node_type: Ints, types: Ints) -> Ints:
    """Return the rows [r] of known times on node *types* (ascending) that the point knows."""
    found = np.empty(len(execution), np.int64)
    r = 0
    for row in range(len(execution)):
        if np.isfinite(execution[row]) and execution[row] >= 0:
            at = np.searchsorted(types, node_type[row])
            if at < len(types) and types[at] == node_type[row]:
                found[r] = row
                r += 1
    return found[:r].copy()


@jit
def _reduced(
    day: _Day,
    rows: Ints,
    around: _Around,
    series: Floats,
    point: _Point,
    ran: tuple[Ints, int],
    huber_noise: tuple[float, float],
    chosen: tuple[bool, int, int],
    precisions: Floats,
) -> _Reduced:
    """Reduce the *rows* [r]; *series* [r, s] are controls that stand as they are, *chosen* the options stretch,
    max_columns and blocks, *precisions* those of `controls.precisions`."""
    stretch, most, blocks = chosen
    beside, place = ranked(day.indices)
    effective, runs = np.zeros(len(beside)), np.zeros(len(beside))
    for k in range(len(place)):
        effective[place[k]] += day.values[k]
        runs[place[k]] += day.values[k] > 0
    met = np.flatnonzero(runs > 0)
    counted = beside[met], effective[met], runs[met]
    there, under = np.zeros(ran[1], np.bool_), np.zeros(ran[1])
    if len(rows) == 0:
        codes = np.zeros(0, np.int64)
        nothing = np.zeros(0)
        return _Reduced(*counted, codes, codes.copy(), np.zeros((0, 0)), nothing, 0, 0.0, 0.0, there[:0], under)
    own = np.flatnonzero(effective >= MIN_PARTITION_OVERLAP)
    if len(own) > most:
        own = np.sort(own[np.argsort(-effective[own], kind="mergesort")[:most]])
    columns, m = beside[own], len(own)
    at = np.full(len(beside), -1)
    at[own] = np.arange(m)
    load, last, indptr, indices, values, number = _exposures(rows, day.indptr, at[place], day.values, day.ending)
    everywhere = around.everywhere[rows] if len(around.everywhere) else np.zeros(0)
    cold = day.cold[rows]
    version = day.version[rows] if len(day.version) else day.version
    end = day.end[rows]
    taken = np.log(np.maximum(day.execution[rows], HALF_MILLISECOND))
    laid = laid_out(
        Runs(
            day.start[rows], day.node[rows], day.node_type[rows], cold, version, series, load, everywhere, end, taken
        ),
        blocks,
        m,
    )
    dense, sizes = laid.columns.dense, laid.sizes
    if sizes[BESIDE]:
        copied(dense, dense.shape[1] - m, around.beside, rows, np.searchsorted(around.columns, columns))
    centred(dense, sizes[SERIES])
    kinds, kept = sizes[TYPE], sizes.sum() - sizes[BESIDE]
    y, base = np.empty(len(rows)), np.empty(len(rows))
    for r in range(len(rows)):
        y[r] = taken[r]
        if len(everywhere):
            y[r] -= point.crowd[0] * everywhere[r] + point.crowd[1] * np.sqrt(everywhere[r]) - point.crowd[2]
        base[r] = point.base[np.searchsorted(point.types, day.node_type[rows[r]])]
    believed = np.zeros(m)
    for column in range(m):
        k = np.searchsorted(point.columns, columns[column])
        if k < len(point.columns) and point.columns[k] == columns[column]:
            believed[column] = point.slowdown[k]
    penalty = np.empty(1 + kept - kinds)
    penalty[0] = LEVEL_SD**-2.0
    p = 1
    for group in range(TYPE + 1, BESIDE):
        penalty[p : p + sizes[group]] = precisions[group]
        p += sizes[group]
    ends = Ends(len(day.ending) > 0, number, np.zeros((len(rows), 0)), 0, kept, m if sizes[BESIDE] else 0)
    if sizes[CLUSTER]:
        ends = Ends(
            ends.known, number, drifting(everywhere, last - load), kept - sizes[CLUSTER], kept, ends.neighbours
        )
    gram, pull, residual, weight, squares = equations(
        Rows(indptr, indices, values),
        ends,
        believed,
        stretch,
        base,
        y,
        cold,
        laid.columns,
        (kinds, kept),
        penalty,
        huber_noise,
    )
    whole, size = gram, kinds + 2 * m
    if len(pull) < size:  # the placebos are those of all columns, or none
        whole, pull = np.zeros((size, size)), np.concatenate((pull, np.zeros(m)))
        put(whole, 0, 0, gram)
    warm = len(rows) - cold.sum()
    gap = heavy = total = 0.0
    for r in range(len(rows)):
        if not cold[r] or warm == 0:
            gap += weight[r] * residual[r]
            heavy += weight[r]
        told = weight[r] * squares[r]
        total += told
        code = ran[0][rows[r]] if len(ran[0]) else -1
        if code >= 0:
            there[code] = True
            under[code] += told
    return _Reduced(
        *counted, laid.types, columns, whole, pull, len(rows), gap, heavy, there, under / max(total, 1e-300)
    )


@jit
def _exposures(
    rows: Ints, indptr: Ints, column: Ints, values: Floats, ending: Counts
) -> tuple[Floats, Floats, Ints, Ints, Floats, Floats]:
    """Return the sums [r] of *rows* of a sparse matrix, over the runs and, by *ending* (empty: not known), at their
    ends, and of these as sparse rows (indptr, indices, values, at the ends) what has a *column* [values], not -1."""
    load, last, starts = np.zeros(len(rows)), np.zeros(len(rows)), np.zeros(len(rows) + 1, np.int64)
    indices, kept, number = np.empty(len(values), np.int64), np.empty(len(values)), np.zeros(len(values))
    at = 0
    for row in range(len(rows)):
        for k in span(indptr[rows[row]], indptr[rows[row] + 1]):
            load[row] += values[k]
            if len(ending):
                last[row] += ending[k]
            if column[k] >= 0:
                indices[at], kept[at] = column[k], values[k]
                if len(ending):
                    number[at] = ending[k]
                at += 1
        starts[row + 1] = at
    return load, last, starts, indices[:at], kept[:at], number[:at]
