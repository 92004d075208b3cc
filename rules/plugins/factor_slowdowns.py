"""Predicts the slowdowns between a function and all its neighbours from their sensitivity and pressure.

One activation of a function a lengthens those of a function v by about ``sensitivity[v] * pressure[a]``, summed over
the dimensions, times v's multiplier on the node's type. This covers the pairs that have no estimate of their own,
such as those that never met.
"""

from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.records.interference_classes import MIN_SCORE, ClassReason, ClassSource, InterferenceClass
from rules.plugins.co_runner_lookup import get_co_runners, get_pairs
from rules.view.function_arrays import MEDIUM
from rules.view.running_pods import IDLE_CONCURRENCY
from rules.view.view import View

#: The reason of an imported class if only the other side needed it.
_MEASURED_REASONS: Final = {
    InterferenceClass.NOISY: ClassReason.MAY_BE_SENSITIVE,
    InterferenceClass.SENSITIVE: ClassReason.MAY_BE_NOISY,
}


class Traits(NamedTuple):
    """The factors on which the slowdowns of each function depend, shape (n_functions,).

    An unknown value is replaced by a typical one. An imported class can raise or lower a value that was not measured.
    Workloads without functions have a sensitivity and a pressure of 0.

    Attributes:
        sensitivities: The sensitivity by dimension, shape (n_functions, 4).
        pressures: The pressure by dimension, likewise.
        duration_ms: The duration without interference. A median would include the slowdowns, and so understate the
            harm to a function that slows itself: its longer activations overlap more, which lengthens them again.
        min_concurrency: The lowest concurrency with which a pod counts. Classes are imported or predicted for the
            functions that rarely run, and their measured concurrency would leave such a class without any effect.
    """

    sensitivity: Floats
    pressure: Floats
    sensitivities: Floats
    pressures: Floats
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
    is_function = functions.runs_functions
    sensitivity, is_sensitive = _apply_classes(sensitivity, pressure[is_function], InterferenceClass.SENSITIVE, view)
    pressure, is_noisy = _apply_classes(pressure, sensitivity[is_function], InterferenceClass.NOISY, view)
    sensitivity *= is_function
    pressure *= is_function
    return Traits(
        sensitivity=sensitivity,
        pressure=pressure,
        sensitivities=_divide_by_dimension(sensitivity, functions.dimensions[:, 0], functions.sensitivity),
        pressures=_divide_by_dimension(pressure, functions.dimensions[:, 1], functions.pressure),
        duration_ms=np.exp(_fill_with_mean(np.log(duration_ms), 0.0)),
        min_concurrency=np.where(is_sensitive | is_noisy, IDLE_CONCURRENCY, 0.0),
    )


def _apply_classes(factors: Floats, partners: Floats, side: InterferenceClass, view: View) -> tuple[Floats, Mask]:
    """Move each factor whose side is imported to the mean of the measured functions of that class.

    If none is measured, it moves to the threshold of the class, given the `partners`' opposite factors. The second
    result marks the high sides that are imported or predicted.
    """
    is_high, is_measured, is_imported, is_predicted = np.zeros((4, len(factors)), np.bool_)
    for name, profile in view.snapshot.profiles.items():
        function = view.functions.index.get(name)
        if function is not None and view.functions.runs_functions[function]:
            source = profile["class_source"]
            is_high[function] = profile["interference_class"] in (side, InterferenceClass.BOTH)
            is_measured[function] = source == ClassSource.MEASURED
            is_imported[function] = (
                source == ClassSource.IMPORTED and profile["class_reason"] != _MEASURED_REASONS[side]
            )
            is_predicted[function] = source == ClassSource.PREDICTED and profile[f"{side}_probability"] is not None
    threshold = MIN_SCORE / partners.mean() if partners.any() else np.nan
    groups = is_measured & is_high, is_measured & ~is_high
    high, low = (factors[rows].mean() if rows.any() else threshold for rows in groups)
    moved = np.where(is_high, np.fmax(factors, high), np.fmin(factors, low))
    return np.where(is_imported, moved, factors), is_high & (is_imported | is_predicted)


def _divide_by_dimension(figures: Floats, dimensions: Floats, measured: Floats) -> Floats:
    """Scale the dimensions from the measured figures to `figures`. An unmeasured function gets the typical mix."""
    is_known = measured > 0
    mix = np.eye(dimensions.shape[1])[:1]
    if is_known.any():
        mix = dimensions[is_known].sum(axis=0, keepdims=True) / measured[is_known].sum()
    mix = np.repeat(mix, len(figures), axis=0)
    mix[is_known] = dimensions[is_known] / measured[is_known, None]
    return np.asarray(mix * figures[:, None])


def _fill_with_mean(values: Floats, default: float) -> Floats:
    is_known = np.isfinite(values)
    return np.where(is_known, values, values[is_known].mean() if is_known.any() else default)


def predict_slowdowns(function: int, view: View) -> tuple[Floats, Floats]:
    """Return, by node, the slowdown that one activation of a function would suffer, and the cost that it would cause.

    That cost is the sum of the relative slowdowns of the neighbours' activations, weighted by their importance. A
    pair with its own estimate counts with `Traits.sensitivity` times `Traits.pressure`, which the caller replaces.
    """
    traits = get_traits(view)
    n_nodes = len(view.nodes)
    importance = view.functions.importance / MEDIUM / traits.duration_ms
    pressures, exposures = view.memo.get_or_compute("factors by node", lambda: _sum_by_node(traits, importance, view))
    multipliers = view.latency.baselines.get_multipliers(function, view.nodes.type_of)
    suffered = multipliers * (traits.sensitivities[function] @ pressures)
    caused = traits.pressures[function] @ exposures

    pairs = get_pairs(view, function)
    victim, aggressor = view.pairs.victim[pairs.rows], view.pairs.aggressor[pairs.rows]
    difference = traits.sensitivity[victim] * traits.pressure[aggressor]
    difference -= np.sum(traits.sensitivities[victim] * traits.pressures[aggressor], axis=1)
    co_runners = get_co_runners(view, function)
    suffered += co_runners.victim_cost(difference, n_nodes)
    caused += co_runners.total_cost(difference * importance[victim] * (victim != function), n_nodes)
    return suffered, caused * traits.duration_ms[function]


def _sum_by_node(traits: Traits, importance: Floats, view: View) -> tuple[Floats, Floats]:
    """Sum the pressures of the running activations, and the weighted sensitivities of those that start in 1 ms."""
    pressures = sum_over_activations(view, *traits.pressures.T)
    exposures = sum_over_activations(view, *(traits.sensitivities.T * importance), as_victims=True)
    return np.array(pressures), np.array(exposures)


def sum_over_activations(view: View, *by_function: Floats, as_victims: bool = False) -> tuple[Floats, ...]:
    """Sum each array of the functions' values by node, weighted by the concurrency and a victim's multiplier."""
    function, entries = view.pods.running.flatten()
    concurrency = np.maximum(entries.concurrency, entries.pods * get_traits(view).min_concurrency.take(function))
    if as_victims:
        concurrency *= view.latency.baselines.get_multipliers(function, view.nodes.type_of[entries.node])
    return tuple(
        np.bincount(entries.node, concurrency * values.take(function), len(view.nodes)).astype(np.float64)
        if values.any()  # Most models use only one dimension.
        else np.zeros(len(view.nodes))
        for values in by_function
    )
