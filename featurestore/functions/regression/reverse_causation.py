"""Remove the bias that reverse causation adds to slowdown estimates.

Regressions that were fitted with the `end_correction` module do not have this bias and are left unchanged. Below, a
co-runner is an activation on the same node at the same time, and exposure is the mean number of co-runners.

An activation that slows down a co-runner keeps that co-runner on the node for longer. Long activations therefore have
a higher exposure to it than short ones, and a regression concludes that the co-runner slows down the activation.

Suppose that co-runners arrive at random and each needs the time w on its own. During an activation of length T that
slows them down by s, their mean number is::

    (1 + s) rate E[w] (1 - s E[w^2] / (2 E[w] T))

with variance (1 + s)^2 rate E[w^2] / T. If log T has variance v, regressing it on that number gives the slope
v / 2 * s / (1 + s). If co-runners last longer than the activation, the slope is smaller by about T / w. This
derivation is specific to this project. For log-normal durations with T >= w, the exact slope is 0.7 to 1.8 times
this value.

``test_aggressor_is_not_reported_as_the_victim_of_a_short_function`` needs this correction. Without it, the victim
appears to slow down its aggressor.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.functions.types import SparseFit

#: Smaller biases are ignored.
_MIN_BIAS = 0.005
#: Standard deviation of the estimated bias, as a fraction of the bias.
_RELATIVE_BIAS_SD = 0.3
#: The uncertainty of the bias is ignored if it is below this fraction of the standard error.
_NEGLIGIBLE_FRACTION = 0.5
#: Number of fixed-point iterations. They are needed because a function can slow down itself, and two each other.
_ITERATIONS = 4


def correct_reverse_causation(fits: Sequence[SparseFit]) -> list[SparseFit]:
    """Correct the estimates of "B slows down A" for the bias that arises when A slows down B.

    A long run of A then keeps B on the node for longer, so B looks like the cause of the long run. The standard
    errors grow by the uncertainty of the bias. Fits with `end_corrected` set do not have this bias and are returned
    unchanged.
    """
    positions = [np.searchsorted(fit.co_runners, fit.columns) for fit in fits]
    offsets = np.cumsum([0, *(len(fit.columns) for fit in fits)])
    if not offsets[-1]:
        return list(fits)
    estimate = np.concatenate([fit.log_slowdown for fit in fits])
    log_se = np.concatenate([fit.se[at] / (1.0 + fit.slowdown[at]) for fit, at in zip(fits, positions, strict=True)])
    reverse, sensitivity = _reverse_pairs(fits)
    sensitivity[np.repeat([fit.end_corrected for fit in fits], np.diff(offsets))] = 0.0
    bias = np.zeros(len(estimate))
    for _ in range(_ITERATIONS):
        reverse_effect = np.where(reverse >= 0, _shrunk_effect((estimate - bias)[reverse], log_se[reverse]), 0.0)
        bias = np.log1p(sensitivity * reverse_effect)
    bias[bias < _MIN_BIAS] = 0.0
    return [
        _subtract_bias(fit, at, bias[start:stop], log_se[start:stop]) if bias[start:stop].any() else fit
        for fit, at, start, stop in zip(fits, positions, offsets, offsets[1:], strict=False)
    ]


def _reverse_pairs(fits: Sequence[SparseFit]) -> tuple[Ints, Floats]:
    """For each estimate of "B slows down A", find the estimate of "A slows down B", which can bias it.

    Return the index of the reverse estimate (or -1), and a factor. The bias is that factor times s / (1 + s), where s
    is the reverse slowdown.
    """
    n_functions = max(fit.functions for fit in fits)
    victim = np.repeat([fit.victim for fit in fits], [len(fit.columns) for fit in fits])
    aggressor = np.concatenate([fit.columns for fit in fits])
    noise = np.zeros(n_functions)
    median_duration = np.zeros(n_functions)
    for fit in fits:
        baseline = float(np.exp(np.mean(np.log(list(fit.baselines.values()))))) if fit.baselines else np.nan
        if np.isfinite(fit.noise) and np.isfinite(baseline):
            noise[fit.victim] = fit.noise
            median_duration[fit.victim] = baseline
    aggressor_duration = median_duration[aggressor] * np.exp(noise[aggressor] ** 2 / 2)
    duration_ratio = np.minimum(1.0, median_duration[victim] / np.maximum(aggressor_duration, 1e-9))
    key = victim * n_functions + aggressor
    reverse_key = aggressor * n_functions + victim
    order = np.argsort(key, kind="stable")
    index = order[np.minimum(np.searchsorted(key, reverse_key, sorter=order), len(key) - 1)]
    return np.where(key[index] == reverse_key, index, -1), noise[victim] ** 2 / 2 * duration_ratio


def _shrunk_effect(log_slowdown: Floats, log_se: Floats) -> Floats:
    """Return s / (1 + s) for each slowdown s, shrunk towards zero if it is uncertain (James-Stein rule)."""
    shrinkage = np.maximum(0.0, 1.0 - (log_se / np.maximum(log_slowdown, 1e-9)) ** 2)
    return np.nan_to_num(np.where(log_slowdown > 0, -np.expm1(-log_slowdown) * shrinkage, 0.0))


def _subtract_bias(fit: SparseFit, positions: Ints, bias: Floats, log_se: Floats) -> SparseFit:
    bias_sd = np.where(_RELATIVE_BIAS_SD * bias > _NEGLIGIBLE_FRACTION * log_se, _RELATIVE_BIAS_SD * bias, 0.0)
    log_slowdown = fit.log_slowdown - bias
    slowdown = fit.slowdown.copy()
    se = fit.se.copy()
    slowdown[positions] = np.where(np.isfinite(slowdown[positions]), np.expm1(log_slowdown), np.nan)
    se[positions] = np.hypot(log_se, bias_sd) * np.exp(log_slowdown)
    return replace(
        fit,
        slowdown=slowdown,
        se=se,
        log_slowdown=log_slowdown,
        precision=_add_variance(fit.precision, bias_sd),
        halves=tuple((half - bias, _add_variance(precision, bias_sd)) for half, precision in fit.halves),
    )


def _add_variance(precision: Floats, sd: Floats) -> Floats:
    """Return the precision after adding ``sd ** 2`` to the diagonal of the covariance (Woodbury identity)."""
    affected = np.flatnonzero(sd)
    if not len(affected):
        return precision
    columns = precision[:, affected]
    inner = np.diag(1.0 / sd[affected] ** 2) + columns[affected]
    widened: Floats = precision - columns @ np.linalg.solve(inner, columns.T)
    return widened
