"""Build a victim's training data from dense arrays."""

import numpy as np

from interference.functions.types import VictimDesign


def make_design(execution, exposure, *, victim=0, start=None, cold=None, node=None, node_type=None, **fields):
    """Build a design from durations (n,) and exposures (n, F). By default, one activation starts per second."""
    execution, exposure = np.asarray(execution, float), np.asarray(exposure, float)
    n, functions = exposure.shape
    start = np.arange(n, dtype=float) if start is None else np.asarray(start, float)
    rows, columns = np.nonzero(exposure)
    node = np.arange(n) % 2 if node is None else np.asarray(node)
    return VictimDesign(
        victim=victim,
        functions=functions,
        execution=execution,
        start=start,
        end=start + execution,
        cold=np.zeros(n, bool) if cold is None else np.asarray(cold, bool),
        node=node.astype(np.int64),
        node_type=np.zeros(n, np.int64) if node_type is None else np.asarray(node_type, np.int64),
        indptr=np.searchsorted(rows, np.arange(n + 1)),
        indices=columns.astype(np.int64),
        values=exposure[rows, columns],
        **fields,
    )


def slowdown_factor(exposure, slowdown):
    """Return each activation's duration relative to its duration without interference."""
    exposure, slowdown = np.asarray(exposure, float), np.asarray(slowdown, float)
    return 1 + (exposure * slowdown / (1 + slowdown * np.maximum(0, 1 - exposure))).sum(axis=1)


def random_exposures(rng, n, functions, density=0.3):
    """Return random exposures that are mostly zero, and otherwise cover part or all of an activation."""
    exposure = np.minimum(rng.uniform(0.1, 1.4, (n, functions)), 1.0)
    return np.where(rng.random((n, functions)) < density, exposure, 0.0)
