"""The recorder's measured slowdowns, and the score against them."""

import json
import math
from pathlib import Path

import pandas as pd
import pytest

from tools.trace_recorder.score import learn, score
from tools.trace_recorder.slowdowns import summarize_pairs


def test_slowdown_has_students_interval():
    [row] = summarize_pairs({("a", "b"): [0.3, 0.4, 0.5]})
    margin = 2.920 * 0.1 / math.sqrt(3)  # The 95th percentile of t with two degrees of freedom.
    expected = [math.expm1(0.4 + shift) for shift in (0, -margin, margin)]
    assert [row["slowdown"], row["low"], row["high"]] == pytest.approx(expected, abs=1e-3)


def test_score_counts_harmful_wrong_and_neutral():
    rows = [("a", "b", 0.5, 0.6), ("rare", "b", 0.3, 0.4), ("b", "a", 0.03, 0.08), ("a", "c", 0.0, 0.02)]
    truth = pd.DataFrame(rows, columns=["victim", "aggressor", "slowdown", "high"])
    assert score(truth, [("a", "b"), ("b", "a"), ("a", "c")], {"rare": "neutral", "c": "neutral"}, ["rare"]) == {
        "harmful pairs found": "1 of 2",
        "of frequent functions": "1 of 1",
        "wrong pairs": [("a", "c")],
        "wrongly neutral": ["rare"],
        "classes of rare functions": {"rare": "neutral"},
    }


@pytest.mark.extended
@pytest.mark.parametrize(("name", "min_share"), [("all", 0.8), ("marked", 0.0)])
def test_recording_gives_harmful_pairs_and_no_wrong_ones(name, min_share):
    directory = Path(__file__).parents[2] / "benchmarks/recordings/traces"
    rare = json.loads((directory / "manifest.json").read_text())["rare"]
    found, classes = learn(directory / f"{name}.jsonl.gz", directory / "profiles.csv")
    figures = score(pd.read_csv(directory / "truth.csv"), found, classes, rare)
    n_found, n_harmful = map(int, figures["of frequent functions"].split(" of "))
    assert n_found >= min_share * n_harmful
    assert figures["wrong pairs"] == figures["wrongly neutral"] == []
