"""The normal equations of one block of evidence at a point, what belongs to the block alone integrated out."""

import numpy as np

from featurestore.compiled import compiled, span
from featurestore.interference.cholesky import inverted
from featurestore.interference.ends import LEAST, Ends, drifts, leaned
from featurestore.interference.evidence import Bools, Floats
from featurestore.interference.lapack import add_square
from featurestore.interference.matrices import mirror, put
from featurestore.interference.normal import Columns, Rows, along, crossed, joined, pulled, square, stretched, width
from featurestore.quantiles import quantile

#: Standard deviation of a block's own level: wide, since load and inputs change over a day. A tight one would read
#: what differs between days as slowdowns.
LEVEL_SD = 0.3


@compiled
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


@compiled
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


@compiled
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
