"""Generate activations in *spells*: a few functions run back to back on one node, each with a fixed slowdown."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import pandas as pd

_ALONE_S: Final = 0.2
_RUN_NOISE: Final = 0.02
_PAUSE_S: Final = 0.002
_ORIGIN: Final = pd.Timestamp("2026-01-05", tz="UTC")


class Spell(NamedTuple):
    """A node's number, and the slowdown of each function that runs there, by function number."""

    node: int
    slowdowns: Mapping[int, float]


def name_function(number: int) -> str:
    """Return the name that a function has in the activations."""
    return f"guest/f{number}"


def schedule_spells(spells: Sequence[Spell], rng: np.random.Generator, n_runs: int = 40) -> pd.DataFrame:
    """Return the activations of the spells in random order. The slowest function of each runs `n_runs` times."""
    rows = []
    free_from: dict[int, float] = {}
    for index in rng.permutation(len(spells)):
        node, slowdowns = spells[index]
        begin = free_from.get(node, 0.0)
        until = begin + n_runs * _ALONE_S * (1.0 + max(slowdowns.values()))
        for function, slowdown in slowdowns.items():
            start = begin + rng.uniform(0.0, 0.02)
            while start < until:
                end = start + _ALONE_S * (1.0 + slowdown) * rng.lognormal(0.0, _RUN_NOISE)
                rows.append((name_function(function), f"n{node}", start, end))
                start = end + _PAUSE_S
            free_from[node] = max(free_from.get(node, 0.0), start + 0.5)
    runs = pd.DataFrame(rows, columns=["function", "node", "start", "end"])
    times = {name: _ORIGIN + pd.to_timedelta(runs[name], unit="s").dt.round("us") for name in ("start", "end")}
    return runs.assign(activation_id=runs.index.astype(str), **times)
