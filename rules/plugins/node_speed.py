"""How many times longer a function takes on each node type, company apart: by the fits, else by its medians."""

import numpy as np

from rules.plugins.latency import get_baseline
from rules.view.nodes import Floats
from rules.view.view import View


def get_node_type_factors(function: int, view: View) -> Floats:
    """Return by number of node type how many times longer *function* takes there than on its fastest type.

    Where no fit knows the function its medians tell, a type that it never ran on being taken for its usual one; where
    nothing is known, all are alike.
    """
    return view.latencies.memo.get_or_compute(("hardware", function), lambda: _compute_factors(function, view))


def _compute_factors(function: int, view: View) -> Floats:
    bases, rows = view.baselines, view.baselines.rows_of(function)
    if rows.start < rows.stop:
        longer = bases.type_log_factor.copy()
        longer[bases.type_of[rows]] += bases.log_offset[rows]
        slower: Floats = np.exp(longer - longer.min())
        return slower
    times = get_baseline(function, view).by_type
    if not len(found := times[times == times]):
        return np.ones(max(len(view.nodes.types), 1))
    best, overall = float(found.min()), float(view.functions.p50[function])
    usual = overall if overall > 0 else float(np.median(found))
    slower = np.where(np.isnan(times), usual, times)
    np.maximum(slower, best, out=slower)
    slower /= best
    return slower
