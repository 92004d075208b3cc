"""Limit the influence of activations that stalled, for example because their node was starved of CPU for seconds.

An activation is *long* if it lasts several times as long as nine in ten activations of its function. It is a *stall*
if it mostly ran together with long activations of other functions, or if it had less than one ordinary co-runner on
average. Any other long activation may have been slowed down by a co-runner throughout, and is left as it is. Several
functions are also long together next to a severe aggressor. Unlike a stall, that recurs in most of its runs.
Nor is it a stall if the node would have been unusually crowded even with runs of usual length: that node was full.

The length of a stall is also a regressor: one stall of 30 s would weigh as much as 300 co-runners of 100 ms, and
functions that stall together would explain each other's durations. Huber weights do not prevent that. They bound the
influence of an outlying response, but not that of an outlying regressor (a leverage point). Such points are trimmed:

- A stall is no co-runner.
- An activation that overlapped more with stalls than with other activations is no response, because its exposure is
  unknown. This removes the stalls of a whole node.

A stall that mostly ran alone remains a response with a bounded weight, because a co-runner may have set it off. Its
exposure is that at its start, during a run of the median length.

The scorecard's recording "two invokers" needs this correction. Without it, one of its two harmful pairs is cleared.

References:
    Rousseeuw and Leroy, Robust Regression and Outlier Detection (1987), ch. 1, for leverage points and trimming.
"""

from dataclasses import replace

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import factorize_rows
from featurestore.features.exposure import measure_total_exposure
from featurestore.numeric.quantiles import grouped_quantiles
from interference.functions.features.activation_arrays import Activations

#: A long activation exceeds this quantile of its function's lengths by this factor.
_USUAL_QUANTILE = 0.9
_LONG_FACTOR = 3.0
#: It also lasts longer than this, which is the resolution of the coarsest records.
_MIN_LONG_US = 1_000_000
#: A node is unusually crowded beyond this multiple of this quantile of the ordinary activations' co-runners.
_CROWDED_FACTOR = 2.0
_CROWDED_QUANTILE = 0.99
#: From this exposure on, an activation mostly ran together with others.
_MOSTLY = 0.5
#: Fewer runs of a function can coincide with stalls by chance.
_MIN_RECURRENCES = 5


def trim_stalls(activations: Activations) -> Activations:
    """Set `is_stalled`, and change `end` and `is_training_row` accordingly. Failed activations can stall too."""
    function = activations.function
    length = (activations.end - activations.start).astype(np.float64)
    by_function = grouped_quantiles(function, length, len(activations.functions), [0.5, _USUAL_QUANTILE])
    median, usual = by_function[function].T
    # Cold starts, a new version and a type of node may be rare and slow, so the median of the own kind counts too.
    cold = activations.cold.astype(np.int32)
    kinds, kind = factorize_rows(function, activations.version, cold, activations.node_type)
    usual = np.maximum(usual, grouped_quantiles(kind, length, len(kinds), [0.5])[kind, 0])
    is_long = length > np.maximum(_LONG_FACTOR * usual, _MIN_LONG_US)
    if not is_long.any():
        return activations
    at_usual_length = replace(activations, end=activations.start + np.minimum(length, median).astype(np.int64))
    crowd = _measure_exposure(at_usual_length, np.ones_like(is_long))
    is_long &= crowd <= max(_CROWDED_FACTOR * np.quantile(crowd[~is_long], _CROWDED_QUANTILE), _LONG_FACTOR)
    is_unaccompanied = is_long & (_measure_exposure(activations, ~is_long, is_long) < 1.0)
    # The runs of a function that a neighbour slows down pile up, so only other functions show that a node stalled.
    is_among_long = _measure_exposure(activations, is_long) - _measure_own_exposure(activations, is_long) >= _MOSTLY
    is_explained = _is_next_to_aggressor(activations, is_long, is_among_long)
    is_stalled = is_unaccompanied | (is_long & is_among_long & ~is_explained)
    to_stalls = _measure_exposure(activations, is_stalled)
    to_others = _measure_exposure(activations, ~is_stalled, to_stalls > 0)
    return replace(
        activations,
        is_stalled=is_stalled,
        end=np.where(is_unaccompanied, activations.start + median.astype(np.int64), activations.end),
        is_training_row=activations.is_training_row & (to_stalls <= to_others),
    )


def _measure_own_exposure(activations: Activations, is_marked: Mask) -> Floats:
    """Return each activation's exposure to the marked activations of its own function."""
    _, group = factorize_rows(activations.node, activations.function)
    return _measure_exposure(replace(activations, node=np.where(activations.node >= 0, group, -1)), is_marked)


def _is_next_to_aggressor(activations: Activations, is_long: Mask, is_among_long: Mask) -> Mask:
    """Flag the activations next to a function that usually keeps its own length while its co-runners are long."""
    function = activations.function
    recurrences = np.bincount(function, is_among_long & ~is_long)
    is_aggressor = recurrences >= np.maximum(np.bincount(function) / 2, _MIN_RECURRENCES)
    is_marked: Mask = is_aggressor[function] & ~is_long
    return _measure_exposure(activations, is_marked) >= _MOSTLY


def _measure_exposure(activations: Activations, is_marked: Mask, is_needed: Mask | None = None) -> Floats:
    return measure_total_exposure(activations.node, activations.start, activations.end, is_marked, is_needed)
