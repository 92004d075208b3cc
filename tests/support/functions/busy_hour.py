"""An hour with many runs of one victim and its aggressor."""

import numpy as np
import pyarrow as pa

from tests.support.functions.history import build_activations

PAIR = ("guest/victim", "guest/aggressor")


def simulate_busy_hour():
    """A victim runs 6,000 times in an hour. The aggressor picks one of the two nodes every 20 seconds."""
    rng = np.random.default_rng(0)
    start = np.append(np.sort(rng.uniform(0, 3_590, 6_000)), 20.0 * np.arange(180))
    function = np.repeat([0, 1], [6_000, 180])
    node = rng.integers(0, 2, len(start))
    together = node == node[6_000:][(start // 20).astype(int)]
    duration = np.where(function, 19.9, rng.lognormal(-2, 0.15, len(start)) * (1 + 0.6 * together))
    return build_rows(function, start, start + duration, node), start


def build_rows(function, start, end, node):
    rows = build_activations(function, start, end, PAIR, np.full(len(start), np.nan))
    return pa.table({**rows.to_pydict(), "node": [f"n{number}" for number in node]}, rows.schema)
