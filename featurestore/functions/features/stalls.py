"""Limit the influence of activations that stalled, for example because their node was starved of CPU for seconds.

A *stall* is an activation that lasts several times as long as nine in ten activations of its function. Its length
is also a regressor: one stall of 30 s would weigh as much as 300 co-runners of 100 ms, and functions that stall
together would explain each other's durations. Huber weights do not prevent that. They bound the influence of an
outlying response, but not that of an outlying regressor (a leverage point). Two rules do:

- In all exposures, the length of a stall is replaced by its function's median, as in a Hampel filter. Its duration
  remains a response with a bounded weight, because a co-runner at its start may have caused it.
- An activation that overlapped more with stalls than with other activations is trimmed from the responses, because
  its exposure is unknown. This removes the stalls of a whole node.

References:
    Rousseeuw and Leroy, Robust Regression and Outlier Detection (1987), ch. 1, for leverage points and trimming.
    Pearson, IEEE Trans. Control Syst. Technol. 10 (2002) 55, for the filter. Its threshold, a multiple of the median
    absolute deviation, is replaced by a quantile here, so that a second mode such as cache misses is not filtered.
"""

from dataclasses import replace

import numpy as np

from featurestore.array_types import Mask
from featurestore.arrow_conversion import factorize_rows
from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.features.exposure import sweep_exposure, to_matrix
from featurestore.numeric.quantiles import grouped_quantiles

#: A stall exceeds this quantile of its function's lengths by this factor.
_USUAL_QUANTILE = 0.9
_STALL_FACTOR = 3.0
#: It also lasts longer than this, which is the resolution of the coarsest records.
_MIN_STALL_US = 1_000_000


def trim_stalls(activations: Activations) -> Activations:
    """Apply both rules, which change only `end` and `is_training_row`. Failed activations can stall too."""
    function = activations.function
    length = (activations.end - activations.start).astype(np.float64)
    by_function = grouped_quantiles(function, length, len(activations.functions), [0.5, _USUAL_QUANTILE])
    median, usual = by_function[function].T
    # Cold starts and a new version may be rare and slow, so a stall must also exceed the median of its own kind.
    kinds, kind = factorize_rows(function, activations.version, activations.cold.astype(np.int32))
    usual = np.maximum(usual, grouped_quantiles(kind, length, len(kinds), [0.5])[kind, 0])
    is_stalled = length > np.maximum(_STALL_FACTOR * usual, _MIN_STALL_US)
    if not is_stalled.any():
        return activations
    return replace(
        activations,
        end=np.where(is_stalled, activations.start + median.astype(np.int64), activations.end),
        is_training_row=activations.is_training_row & ~_is_among_stalls(activations, is_stalled),
    )


def _is_among_stalls(activations: Activations, is_stalled: Mask) -> Mask:
    placed = np.flatnonzero(activations.node >= 0)
    node, start, end = (column[placed] for column in (activations.node, activations.start, activations.end))
    exposure = sweep_exposure(node, start, end, is_stalled[placed].astype(np.int32), functions=2)
    to_others, to_stalls = to_matrix(exposure, (len(placed), 2)).real.toarray().T
    is_among_stalls = np.zeros(len(activations), np.bool_)
    is_among_stalls[placed] = to_stalls > to_others
    return is_among_stalls
