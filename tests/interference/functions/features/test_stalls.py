"""A few stalls decide no pair, and an aggressor that causes long tails is still found."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from colocation_advisor import FunctionInterferenceModel, datasets
from interference.functions.features.activation_arrays import Activations
from interference.functions.features.stalls import trim_stalls
from tests.support.functions.activation_arrays import make_activations

SECOND = 1_000_000
TRUE_PAIR = ("guest/resize", "guest/train")


def run_in_turn(seconds: list[float]) -> Activations:
    """Return warm activations of one function and version."""
    n = len(seconds)
    start = np.arange(n) * 100 * SECOND
    activations = make_activations(start, start + np.multiply(seconds, SECOND), np.zeros(n), np.zeros(n))
    return replace(activations, cold=np.zeros(n, bool))


def list_stalls(activations: Activations) -> list[int]:
    return list(np.flatnonzero(~trim_stalls(activations).is_co_runner))


@pytest.mark.parametrize(
    ("seconds", "stalls"),
    [
        pytest.param([1.0] * 38 + [2.9, 3.1], [39], id="three times the 90th percentile"),
        pytest.param([0.01] * 38 + [0.9, 1.1], [39], id="more than a second"),
        pytest.param([0.1] * 32 + [10.0] * 8, [], id="a frequent slow mode"),
    ],
)
def test_a_stall_is_long_and_rare(seconds: list[float], stalls: list[int]) -> None:
    assert list_stalls(run_in_turn(seconds)) == stalls


@pytest.mark.parametrize("kind", ["version", "cold", "node_type"])
def test_a_slow_new_version_cold_start_or_type_of_node_is_no_stall(kind: str) -> None:
    activations = run_in_turn([0.1] * 57 + [5.0, 5.0, 40.0])
    is_rare = np.arange(60) >= 57
    activations = replace(activations, **{kind: is_rare.astype(getattr(activations, kind).dtype)})
    assert list_stalls(activations) == [59]


def test_those_among_stalls_are_left_out_and_lone_stalls_are_shortened() -> None:
    rows = [  # node, start and end in seconds, whether it stays a training row
        (0, 0, 30, False),  # Two stall together,
        (0, 1, 30, False),
        (0, 5, 6, False),  # and a third runs next to them.
        (1, 10, 40, True),  # One stalls next to two ordinary activations.
        (1, 11, 12, True),
        (1, 11, 12, True),
        (3, 0, 4, True),  # Another always has two of them, so it is no stall.
        *[(3, second, second + 1, True) for second in range(4)] * 2,
        *[(2, second, second + 1, True) for second in range(20, 60)],
    ]
    node, start, end, expected = map(np.array, zip(*rows, strict=True))
    activations = make_activations(start * SECOND, end * SECOND, np.zeros(len(rows)), node)
    trimmed = trim_stalls(activations)
    assert trimmed.is_training_row.tolist() == expected.tolist()
    assert ((trimmed.end - trimmed.start)[trimmed.is_stalled] / SECOND).tolist() == [1, 1, 1]
    assert np.flatnonzero(~trimmed.is_co_runner).tolist() == [0, 1, 3]
    assert trimmed.execution.tolist() == activations.execution.tolist()


def find_pairs(activations: pd.DataFrame) -> dict[tuple[str, str], float]:
    found = FunctionInterferenceModel().fit(activations).pairs_.query("verdict == 'found'")
    return dict(found.set_index(["victim", "aggressor"])["slowdown"])


@pytest.mark.slow
def test_frozen_nodes_change_no_finding() -> None:
    activations = datasets.make_activations(slowdown=0.5)
    for number, since in enumerate(activations["start"].iloc[:6]):
        until = since + pd.Timedelta(seconds=45)
        is_hit = (activations["start"] < until) & (activations["end"] > since)
        is_hit &= activations["node"] == f"node-{number % 3}"
        activations.loc[is_hit, "end"] += until - activations.loc[is_hit, "start"].clip(lower=since)
    assert find_pairs(activations) == {TRUE_PAIR: pytest.approx(0.5, abs=0.05)}


@pytest.mark.extended_cases
@pytest.mark.slow
@pytest.mark.parametrize(("stride", "seconds"), [(5, 2), (10, 20)])
def test_an_aggressor_that_stalls_some_of_its_victims_is_found(stride: int, seconds: int) -> None:
    activations = datasets.make_activations(slowdown=0.0)
    is_train = activations["function"] == "guest/train"
    met = activations[~is_train].reset_index().merge(activations[is_train], on="node", suffixes=("", "_train"))
    exposed = met.query("start_train <= start < end_train")["index"].unique()
    activations.loc[exposed[::stride], "end"] += pd.Timedelta(seconds=seconds)
    assert list(find_pairs(activations)) == [TRUE_PAIR]
