"""The naive estimate of a slowdown, and why it differs from the model's estimate.

The naive estimate compares the geometric mean duration of a victim's activations with and without the aggressor. Its
logarithm is decomposed into four parts: the aggressor itself, other co-runners, node types, and the rest (cold
starts, load, time, node and noise). The method is that of Oaxaca, Int. Econ. Rev. 14 (1973) 693.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.functions.regression.victim_fit import fit_victim
from featurestore.functions.types import EstimatorOptions, SparseFit, VictimDesign, to_sparse_fit

#: Lower bound on a duration factor, as in the regression.
_MIN_FACTOR = 0.2


@dataclass(frozen=True, slots=True)
class NaiveComparison:
    """One function's mean duration with and without each other function, and what explains the difference.

    Only the aggressors that the function ran both with and without are listed.

    The four parts add up to log(1 + naive).

    Attributes:
        aggressor: Function codes, ascending.
        activations: Number of the victim's activations with each aggressor.
        naive: The naive slowdown, as a fraction.
        own: The part that the aggressor causes.
        others: The part that other co-runners cause.
        node_types: The part that node types cause.
        rest: The remaining part.
        cold_beside: Share of cold starts among the activations with the aggressor.
        cold_without: Share of cold starts among the activations without it.
        alone: Number of the victim's activations that had no co-runner.
    """

    aggressor: Ints
    activations: Ints
    naive: Floats
    own: Floats
    others: Floats
    node_types: Floats
    rest: Floats
    cold_beside: Floats
    cold_without: Floats
    alone: int


def fit_and_compare(design: VictimDesign, options: EstimatorOptions) -> tuple[SparseFit, NaiveComparison]:
    """Fit a victim and explain its naive estimates. Worker processes import this module, so keep its imports few."""
    fit = to_sparse_fit(fit_victim(design, options))
    return fit, decompose_naive_estimate(design, fit.co_runners, fit.slowdown, fit.baselines)


def decompose_naive_estimate(
    design: VictimDesign, aggressors: Ints, slowdown: Floats, base: Mapping[int, float]
) -> NaiveComparison:
    """Compare a function's durations with and without each co-runner, and split the difference by cause.

    Args:
        design: The victim's design matrix. Activations without a positive duration are ignored.
        aggressors: Function codes.
        slowdown: The model's estimate for each of them. NaN and negative values count as zero.
        base: Baseline duration in seconds by node type, where it is known.
    """
    slowdown_by_function = np.zeros(design.functions)
    slowdown_by_function[aggressors] = np.fmax(slowdown, 0.0) / design.work_share_of(aggressors)
    log_base = np.full(int(design.node_type.max(initial=-1)) + 2, np.nan)  # The last element is for type -1.
    for node_type, seconds in base.items():
        if node_type < len(log_base) - 1 and 0 < seconds < np.inf:
            log_base[node_type] = np.log(seconds)

    usable = np.isfinite(design.execution) & (design.execution > 0)
    row = np.repeat(np.arange(len(usable)), np.diff(design.indptr))
    function = design.indices
    exposure = design.values
    if not (valid := usable[row] & (exposure > 0)).all():
        row = row[valid]
        function = function[valid]
        exposure = exposure[valid]
    effect = slowdown_by_function[function]
    effect *= exposure / (1.0 + effect * np.maximum(0.0, 1.0 - exposure))
    factor = 1.0 + np.bincount(row, effect, len(usable))
    log_factor = np.log(np.maximum(factor, _MIN_FACTOR))

    n_rows = np.count_nonzero(usable)
    n_with = np.bincount(function, minlength=design.functions)
    compared = np.flatnonzero((n_with > 0) & (n_with < n_rows))

    def means(values: Floats) -> tuple[Floats, Floats]:
        """Return the mean of `values` over the activations that overlapped each aggressor, and over the rest."""
        with_it = np.bincount(function, values[row], design.functions)[compared]
        return with_it / n_with[compared], (values[usable].sum() - with_it) / (n_rows - n_with[compared])

    total = np.subtract(*means(np.log(np.where(usable, design.execution, 1.0))))
    node_types = np.subtract(*means(log_base[design.node_type]))
    co_runners = np.subtract(*means(log_factor))
    marginal_effect = log_factor[row] - np.log(np.maximum(factor[row] - effect, _MIN_FACTOR))
    own = np.bincount(function, marginal_effect, design.functions)[compared] / n_with[compared]
    cold_beside, cold_without = means(design.cold.astype(np.float64))
    return NaiveComparison(
        aggressor=compared,
        activations=n_with[compared],
        naive=np.expm1(total),
        own=own,
        others=co_runners - own,
        node_types=node_types,
        rest=total - co_runners - node_types,
        cold_beside=cold_beside,
        cold_without=cold_without,
        alone=int(n_rows - np.count_nonzero(np.bincount(row))),
    )
