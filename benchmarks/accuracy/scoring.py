"""Score the pairs of one cluster against the truth.

A *truth table* has one row per scored pair, with these columns:

- ``victim`` and ``aggressor``.
- ``true``: the true slowdown.
- ``is_harmful``: whether an accusation of this pair is right.
- ``is_target``: whether the pair is strong enough, and met often enough, that it should be found.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from itertools import product
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

PAIR: Final = ["victim", "aggressor"]
#: A finding is right from the first slowdown on. Simulated and recorded pairs are targets from the other two on.
MIN_HARMFUL: Final = 0.05
MIN_SIMULATED_TARGET: Final = 0.1
MIN_RECORDED_TARGET: Final = 0.25
#: The seeds that decide on a merge. Use others to develop a model.
SEEDS: Final = (9101, 9102, 9103)
#: Only changes that do well on those seeds are merged, which flatters their figures. Published seeds add this number.
PUBLISHED_SEED_OFFSET: Final = 20_000


class Best(StrEnum):
    """The value at which a figure is best."""

    HIGH = auto()
    LOW = auto()
    ONE = auto()
    #: The figure describes a baseline, and is not checked.
    UNCHECKED = auto()


class Score(NamedTuple):
    """A figure of one cluster, which is NaN if there is no case, and by how much one case can change it."""

    value: float
    best: Best
    one_case: float = 0.0


Scores = dict[str, Score]


@dataclass(frozen=True, slots=True)
class ScorecardRow:
    """A recording, or a kind of simulated cluster.

    Attributes:
        name: Its name in the table.
        measure: Returns the figures by name. It takes a seed if there are `seeds`, and must be picklable.
        seeds: The seeds of a simulation.
    """

    name: str
    measure: Callable[..., Scores]
    seeds: Sequence[int] = ()


def read_accusations(report: Mapping[str, Any]) -> set[tuple[str, str]]:
    """Return each victim and aggressor that the JSON of a scan or of ``colocate findings`` accuses anywhere."""
    accusations = {(entry["victim"], entry["aggressor"]) for entry in report["findings"]}
    for incident in report["incidents"]:
        for victim, culprit in product(incident["victims"], incident["culprits"]):
            accusations.add((victim["workload"], culprit["workload"]))
    return accusations


def score_pairs(
    estimates: pd.DataFrame, truth: pd.DataFrame, usage: pd.DataFrame, accusations: Collection[tuple[str, str]] = ()
) -> Scores:
    """Compute the figures that ``docs/reference/accuracy.md`` defines. Pairs without a truth are not scored.

    Args:
        estimates: The ``verdict``, ``slowdown``, ``low`` and ``high`` of each pair.
        truth: A truth table.
        usage: The input of `blame_heaviest`.
        accusations: The result of `read_accusations`. A found pair counts as accused even if it is not among them.
    """
    pairs = truth.merge(estimates[[*PAIR, "verdict", "slowdown", "low", "high"]], "left", PAIR)
    is_found = pairs["verdict"].eq("found")
    is_accused = is_found | _mark_pairs(pairs, accusations)
    if not pairs["is_harmful"].any():
        return {"false findings": score_count(is_accused)}
    is_target = pairs["is_target"]
    hits = pairs[is_found & is_target].dropna(subset="slowdown")
    intervals = hits.dropna(subset="low")
    is_blamed = _mark_pairs(pairs, blame_heaviest(usage))
    return {
        "precision": score_share(pairs["is_harmful"][is_accused]),
        "recall": score_share(is_accused[is_target]),
        "size": _score_size(hits["slowdown"] / hits["true"]),
        "coverage": score_share(intervals["true"].between(intervals["low"], intervals["high"])),
        "wrong acquittals": score_count(pairs["verdict"][is_target].eq("cleared")),
        "naive precision": score_share(pairs["is_harmful"][is_blamed], Best.UNCHECKED),
        "naive recall": score_share(is_blamed[is_target], Best.UNCHECKED),
    }


def _mark_pairs(pairs: pd.DataFrame, selected: Collection[tuple[str, str]]) -> pd.Series:
    return pd.Series([pair in selected for pair in pairs[PAIR].itertuples(index=False)])


def score_share(is_right: pd.Series, best: Best = Best.HIGH) -> Score:
    """Score the share of the cases that are right."""
    if is_right.empty:
        return Score(np.nan, best)
    return Score(float(is_right.mean()), best, 1 / len(is_right))


def score_count(is_wrong: pd.Series) -> Score:
    """Score the number of cases that are wrong."""
    return Score(float(is_wrong.sum()), Best.LOW, 1.0)


def _score_size(ratios: pd.Series) -> Score:
    """Score the median. One case can move it by one rank."""
    if ratios.empty:
        return Score(np.nan, Best.ONE)
    rank = 1 / max(len(ratios) - 1, 2)
    below, median, above = ratios.quantile([0.5 - rank, 0.5, 0.5 + rank])
    return Score(median, Best.ONE, max(median - below, above - median))


def blame_heaviest(usage: pd.DataFrame) -> set[tuple[str, str]]:
    """Return the victims and aggressors if each node's heaviest pod is blamed for all its neighbours.

    `usage` has the columns ``node``, ``workload``, ``pod`` and ``cpu_cores``, which is summed for each pod.
    """
    pods = usage.groupby(["node", "workload", "pod"], observed=True)["cpu_cores"].sum().reset_index()
    accusations: set[tuple[str, str]] = set()
    for _, on_node in pods.groupby("node", observed=True):
        heaviest = on_node.sort_values("cpu_cores")["workload"].iloc[-1]
        accusations.update((victim, heaviest) for victim in on_node["workload"] if victim != heaviest)
    return accusations


def label_simulated(slowdowns: pd.DataFrame, workloads: Sequence[str]) -> pd.DataFrame:
    """Build a truth table from each pair's ``slowdown`` and whether it ``has_met`` often enough.

    All other pairs of the `workloads` are harmless.
    """
    all_pairs = pd.MultiIndex.from_product([workloads, workloads], names=PAIR).to_frame(index=False)
    pairs = all_pairs.merge(slowdowns, "outer", PAIR)
    true = pairs["slowdown"].fillna(0.0)
    is_target = (true >= MIN_SIMULATED_TARGET) & pairs["has_met"].eq(True)
    return pairs[PAIR].assign(true=true, is_harmful=true >= MIN_HARMFUL, is_target=is_target)


def label_measured(measurements: pd.DataFrame) -> pd.DataFrame:
    """Build a truth table from each pair's measured ``slowdown`` and the ``low`` end of its interval."""
    true = measurements["slowdown"]
    is_harmful = (true >= MIN_HARMFUL) & (measurements["low"] > 0)
    is_target = (true >= MIN_RECORDED_TARGET) & (measurements["low"] > MIN_HARMFUL)
    return measurements[PAIR].assign(true=true, is_harmful=is_harmful, is_target=is_target)
