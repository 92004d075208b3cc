"""Estimates how a function's duration without interference depends on the node type."""

import numpy as np

from featurestore.array_types import Floats
from rules.plugins.latency import get_baseline
from rules.view.view import View


def get_node_type_factors(function: int, view: View) -> Floats:
    """Return a function's duration on each node type, relative to its fastest type.

    The factors come from the fitted baselines, or else from the function's medians. In that case, a type on which
    it never ran gets its overall median. Without any data, every factor is 1.
    """
    return view.latency.memo.get_or_compute(("type factors", function), lambda: _compute_factors(function, view))


def _compute_factors(function: int, view: View) -> Floats:
    baselines = view.latency.baselines
    rows = baselines.rows_of(function)
    if rows.start < rows.stop:
        log_factors = baselines.type_log_factor.copy()
        log_factors[baselines.type_of[rows]] += baselines.log_offset[rows]
        factors: Floats = np.exp(log_factors - log_factors.min())
        return factors
    medians = get_baseline(function, view).by_type
    measured = medians[~np.isnan(medians)]
    if not len(measured):
        return np.ones(max(len(view.nodes.types), 1))
    lowest, overall = float(measured.min()), float(view.functions.p50[function])
    default = overall if overall > 0 else float(np.median(measured))
    return np.maximum(np.where(np.isnan(medians), default, medians), lowest) / lowest
