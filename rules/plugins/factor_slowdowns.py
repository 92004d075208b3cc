"""Predicts the slowdowns between a function and all its neighbours from their sensitivity and pressure.

One activation of a function a lengthens those of a function v by about ``sensitivity[v] * pressure[a]``. This covers
the pairs that have no estimate of their own, such as those that never met.
"""

from collections import defaultdict
from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats
from featurestore.records.interference_classes import MIN_SCORE, ClassSource, InterferenceClass
from rules.view.function_arrays import MEDIUM
from rules.view.running_pods import IDLE_CONCURRENCY
from rules.view.view import View


class Traits(NamedTuple):
    """The factors on which the slowdowns of each function depend, shape (n_functions,).

    An unknown value is replaced by a typical one, which an imported class can raise or lower.
    Other workloads have a sensitivity and a pressure of 0.

    Attributes:
        duration_ms: The duration without interference. A median would include the slowdowns, and so understate the
            harm to a function that slows itself: its longer activations overlap more, which lengthens them again.
        min_concurrency: The lowest concurrency with which a pod counts. Users import classes for the functions that
            rarely run, and their measured concurrency would leave such a class without any effect.
    """

    sensitivity: Floats
    pressure: Floats
    duration_ms: Floats
    min_concurrency: Floats


def get_traits(view: View) -> Traits:
    """Return the traits of all functions (cached)."""
    return view.pairs.memo.get_or_compute(("traits", len(view.functions)), lambda: _collect_traits(view))


def _collect_traits(view: View) -> Traits:
    functions = view.functions
    fitted = view.latency.baselines.typical_ms
    fitted = np.pad(fitted, (0, len(functions) - len(fitted)), constant_values=np.nan)
    duration_ms = np.where(fitted > 0, fitted, np.where(functions.p50 > 0, functions.p50, np.nan))
    sensitivity = _fill_with_mean(functions.sensitivity, 0.0)
    pressure = np.nan_to_num(functions.pressure, nan=1.0)
    is_function = ~functions.is_workload
    sensitivity = _apply_imported_classes(sensitivity, pressure[is_function], InterferenceClass.SENSITIVE, view)
    pressure = _apply_imported_classes(pressure, sensitivity[is_function], InterferenceClass.NOISY, view)
    min_concurrency = np.zeros(len(functions))
    for side in (InterferenceClass.SENSITIVE, InterferenceClass.NOISY):
        min_concurrency[_group_by_class(side, view)[ClassSource.IMPORTED, True]] = IDLE_CONCURRENCY
    return Traits(
        sensitivity=sensitivity * is_function,
        pressure=pressure * is_function,
        duration_ms=np.exp(_fill_with_mean(np.log(duration_ms), 0.0)),
        min_concurrency=min_concurrency,
    )


def _apply_imported_classes(factors: Floats, partners: Floats, side: InterferenceClass, view: View) -> Floats:
    """Move the factor of each function with an imported class to the mean of the measured functions on that side.

    If none is measured, it moves to the threshold of the class, given the `partners`' opposite factors.
    """
    groups = _group_by_class(side, view)
    if not partners.any():
        return factors
    result = factors.copy()
    for is_high, limit in ((True, np.maximum), (False, np.minimum)):
        measured = groups[ClassSource.MEASURED, is_high]
        imported = groups[ClassSource.IMPORTED, is_high]
        typical = factors[measured].mean() if measured else MIN_SCORE / partners.mean()
        result[imported] = limit(factors[imported], typical)
    return result


def _group_by_class(side: InterferenceClass, view: View) -> defaultdict[tuple[str, bool], list[int]]:
    """Group the functions by the source of their class, and by whether it includes a side."""
    groups = defaultdict[tuple[str, bool], list[int]](list)
    for name, profile in view.snapshot.profiles.items():
        function = view.functions.index.get(name)
        if function is not None and not view.functions.is_workload[function]:
            is_high = profile["interference_class"] in (side, InterferenceClass.BOTH)
            groups[profile["class_source"], is_high].append(function)
    return groups


def _fill_with_mean(values: Floats, default: float) -> Floats:
    is_known = np.isfinite(values)
    return np.where(is_known, values, values[is_known].mean() if is_known.any() else default)


def predict_slowdowns(function: int, view: View) -> tuple[Floats, Floats]:
    """Return, by node, the slowdown that one activation of a function would suffer, and the cost that it would cause.

    That cost is the sum of the relative slowdowns of the neighbours' activations, weighted by their importance.
    """
    traits = get_traits(view)
    pressure, exposure = view.memo.get_or_compute("factors by node", lambda: _sum_by_node(traits, view))
    caused = traits.pressure[function] * traits.duration_ms[function] * exposure
    return traits.sensitivity[function] * pressure, caused


def _sum_by_node(traits: Traits, view: View) -> tuple[Floats, ...]:
    """Sum the pressure of the running activations, and the weighted sensitivity of those that start in 1 ms."""
    exposure = traits.sensitivity * view.functions.importance / MEDIUM / traits.duration_ms
    return sum_over_activations(view, traits.pressure, exposure)


def sum_over_activations(view: View, *by_function: Floats) -> tuple[Floats, ...]:
    """Sum each array of the functions' values by node, weighted by the concurrency there."""
    function, entries = view.pods.running.flatten()
    concurrency = np.maximum(entries.concurrency, entries.pods * get_traits(view).min_concurrency.take(function))
    return tuple(
        np.bincount(entries.node, concurrency * values.take(function), len(view.nodes)).astype(np.float64)
        for values in by_function
    )
