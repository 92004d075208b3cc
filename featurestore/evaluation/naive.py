"""What the obvious comparison says of each pair, and what of it the joint fit puts down to something else.

The obvious (naive) slowdown is the typical time of the victim's runs that met the aggressor over that of its runs
that did not, less 1; typical is the geometric mean. Its logarithm falls into four differences between both kinds of
runs, by what was learned: the aggressor itself, other co-runners, node types, and the rest (cold starts, load, time,
node, chance). Source: the decomposition of Oaxaca, Int. Econ. Rev. 14 (1973) 693.

The obvious statistic, which a predecessor placed by: the mean time beside a function over the mean without it.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from featurestore.evaluation.replay import Floats as FloatsKernel
from featurestore.evaluation.replay import Ints as IntsKernel
from featurestore.features.exposure import Exposure
from featurestore.model.types import Bools, Floats, Ints, VictimDesign
from featurestore.numeric.jit import fused, span

#: Smallest admitted 1 + sum of slowdowns, as in the fit.
_LEAST = 0.2
#: What is summed over a victim's runs: their number, log seconds, log base of the node type, the log factor of one
#: aggressor, that of all the others, cold starts.
_RUNS, _TIME, _BASE, _OWN, _OTHERS, _COLD = range(6)


@dataclass(frozen=True, slots=True)
class NaiveComparison:
    """Of each *aggressor* [k] that a victim ran both with and without, in their order.

    *naive* is the slowdown of the obvious comparison; log(1 + naive) is the sum of *own*, *others*, *node_types* and
    *rest*. *cold_beside* and *cold_without* are the shares of cold starts among both kinds of runs. *alone* counts
    the victim's runs that met nobody.
    """

    aggressor: Ints
    naive: Floats
    own: Floats
    others: Floats
    node_types: Floats
    rest: Floats
    cold_beside: Floats
    cold_without: Floats
    alone: int


def decompose_naive_estimate(
    design: VictimDesign, met: Ints, slowdown: Floats, base: Mapping[int, float]
) -> NaiveComparison:
    """Compare the runs of one victim with and without each aggressor. Time O(n + non-zeros + F).

    Runs whose execution is not finite and positive take no part. *slowdown* [m] is what was learned of the aggressors
    *met* [m] (NaN and less than none count as none), *base* the undisturbed seconds by node type, where known.
    """
    learned = np.zeros(design.functions)
    learned[met] = np.fmax(slowdown, 0.0)
    level = np.full(int(design.node_type.max(initial=-1)) + 2, np.nan)  # -1, of no known type, is the last
    for kind, seconds in base.items():
        if kind < len(level) - 1 and 0 < seconds < np.inf:
            level[kind] = np.log(seconds)
    rows = np.flatnonzero(np.isfinite(design.execution) & (design.execution > 0))
    columns = (np.log(design.execution[rows]), level[design.node_type[rows]], design.cold[rows])
    sums, whole = np.zeros((design.functions, 6)), np.zeros(6)
    alone = _sum(rows, columns, (design.indptr, design.indices, design.values), learned, sums, whole)
    both = np.flatnonzero((sums[:, _RUNS] > 0) & (sums[:, _RUNS] < whole[_RUNS]))
    with_it, without = sums[both], whole - sums[both]
    without[:, _OTHERS] -= with_it[:, _OWN]  # the whole has the factor of all, the aggressor's included
    without[:, _OWN] = 0.0
    mean, mean_without = with_it / with_it[:, :1], without / without[:, :1]
    difference = mean - mean_without
    total, own, others, types = (difference[:, at] for at in (_TIME, _OWN, _OTHERS, _BASE))
    return NaiveComparison(
        aggressor=both,
        naive=np.expm1(total),
        own=own,
        others=others,
        node_types=types,
        rest=total - own - others - types,
        cold_beside=mean[:, _COLD],
        cold_without=mean_without[:, _COLD],
        alone=alone,
    )


@fused
def _sum(
    rows: Ints,
    columns: tuple[Floats, Floats, Bools],
    exposure: tuple[Ints, Ints, Floats],
    slowdown: Floats,
    beside: Floats,
    whole: Floats,
) -> int:
    """Add up what `_RUNS` .. `_COLD` say of one victim's *rows* and their *columns* into *beside* [F, 6] and
    *whole* [6], which has the factor of all aggressors under `_OTHERS`; return how many runs met nobody."""
    seconds, base, cold = columns
    indptr, indices, values = exposure
    alone = 0
    for at, i in enumerate(rows):
        total = 1.0
        met = False
        for k in span(indptr[i], indptr[i + 1]):
            s = slowdown[indices[k]]
            total += s * values[k] / (1.0 + s * max(0.0, 1.0 - values[k]))
            met = met or values[k] > 0
        whole[_RUNS] += 1
        whole[_TIME] += seconds[at]
        whole[_BASE] += base[at]
        told = np.log(max(total, _LEAST))
        whole[_OTHERS] += told
        whole[_COLD] += cold[at]
        alone += not met
        for k in span(indptr[i], indptr[i + 1]):
            if values[k] > 0:
                s = slowdown[indices[k]]
                part = s * values[k] / (1.0 + s * max(0.0, 1.0 - values[k]))
                left = np.log(max(total - part, _LEAST)) if part != 0.0 else told
                other = indices[k]
                beside[other, _RUNS] += 1
                beside[other, _TIME] += seconds[at]
                beside[other, _BASE] += base[at]
                beside[other, _OWN] += told - left
                beside[other, _OTHERS] += left
                beside[other, _COLD] += cold[at]
    return alone


def find_naive_pairs(
    exposure: Exposure, function: IntsKernel, execution: FloatsKernel, functions: int, above: float
) -> IntsKernel:
    """Return the pairs (k, 2) of victim and aggressor whose mean time together is *above* (fraction) that apart.

    *function* and *execution* are the runs' (n,). A pair that always or never met says nothing. No function is its
    own aggressor. O(non-zeros).
    """
    victim = np.repeat(function[exposure.rows], np.diff(exposure.indptr))
    taken = np.repeat(execution[exposure.rows], np.diff(exposure.indptr))
    cell = victim * functions + exposure.indices
    pair, row = np.unique(cell, return_inverse=True)
    beside, times = np.bincount(row, taken, len(pair)), np.bincount(row, minlength=len(pair))
    total = np.bincount(function, execution, functions)[pair // functions]
    runs = np.bincount(function, minlength=functions)[pair // functions]
    apart = runs > times
    flagged = np.zeros(len(pair), np.bool_)
    alone = (total[apart] - beside[apart]) / (runs[apart] - times[apart])
    flagged[apart] = beside[apart] / times[apart] > (1.0 + above) * alone
    flagged &= pair // functions != pair % functions
    found: IntsKernel = np.stack((pair // functions, pair % functions), axis=1)[flagged].astype(np.int64)
    return found
