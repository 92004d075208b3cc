"""Tests of the window model's benchmark, and of the model on the benchmark's simulator."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from benchmarks.interference.windows import build_figures, estimate_cluster, score_pairs
from benchmarks.simulation.services import SHORT_RECORDING, Scenario, simulate_services
from featurestore.windows.analysis import analyze_windows


def test_scores_of_a_worked_example() -> None:
    pairs = pd.DataFrame(
        [
            (0, "a", 2, 0.50, 0.45, "found"),  # Found, and the top culprit.
            (0, "a", 2, 0.30, 0.10, "suspected"),  # Missed, with an interval that is too low.
            (0, "b", 1, 0.20, 0.20, "found"),  # Found.
            (0, "b", 1, 0.00, 0.40, "found"),  # A false report, and the wrong top culprit.
            (1, "a", 2, 0.00, 0.10, "found"),  # A false alarm in a cluster without interference.
            (2, "a", 2, 0.00, np.nan, "unknown"),
        ],
        columns=["cluster", "victim", "replicas", "true", "slowdown", "verdict"],
    )
    pairs = pairs.assign(low=pairs["slowdown"] - 0.1, high=pairs["slowdown"] + 0.1, to_find=pairs["true"] >= 0.1)
    assert list(score_pairs(pairs).values()) == pytest.approx([2 / 3, 2 / 3, 2 / 3, 1 / 2, 1 / 2, 2 / 3, 1 / 2])


@pytest.mark.slow
def test_the_commands_find_the_aggressors_in_a_short_recording(tmp_path: Path) -> None:
    simulate_services(replace(SHORT_RECORDING, seed=2)).save(tmp_path)
    figures = {figure.name: figure for figure in build_figures([estimate_cluster(tmp_path)])}
    assert figures["Precision"].value >= 0.9 > figures["Precision"].references["correlation"]
    assert figures["Recall of slowdowns of 25 % or more"].value >= 0.7


@pytest.mark.slow
def test_calls_daemon_sets_jobs_and_scale_to_zero_cause_no_false_alarms() -> None:
    scenario = Scenario(seed=4, duration_s=86_400, window_s=300, harmful_share=0.0)
    pairs = analyze_windows(simulate_services(scenario).windows).pairs.to_pandas()
    assert (pairs["probability"] < 0.1).sum() > 200
    assert (pairs["verdict"] == "found").sum() == 0
