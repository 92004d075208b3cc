"""The scorecard's figures and tolerances, on worked examples."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest

from benchmarks.accuracy import __main__ as command
from benchmarks.accuracy import results
from benchmarks.accuracy.results import Summary, find_regressions, summarize
from benchmarks.accuracy.rows import ROWS
from benchmarks.accuracy.scoring import (
    Best,
    Score,
    ScorecardRow,
    label_measured,
    label_simulated,
    read_accusations,
    score_pairs,
)


def test_scores_of_a_worked_example() -> None:
    slowdowns = pd.DataFrame(
        {"victim": "v", "aggressor": list("abcd"), "slowdown": [0.5, 0.2, 0.3, 0.4], "has_met": [True] * 3 + [False]}
    )
    estimates = pd.DataFrame(
        [("a", "found", 0.45), ("b", "found", 0.4), ("c", "cleared", 0), ("d", "cleared", 0), ("e", "found", 0.3)],
        columns=["aggressor", "verdict", "slowdown"],
    )
    estimates = estimates.assign(victim="v", low=estimates["slowdown"] - 0.1, high=estimates["slowdown"] + 0.1)
    usage = pd.DataFrame({"node": "n", "workload": list("vab"), "pod": list("vab"), "cpu_cores": [1, 3, 2]})

    scores = score_pairs(estimates, label_simulated(slowdowns, list("vabcde")), usage)

    assert {name: score.value for name, score in scores.items()} == pytest.approx(
        {
            "precision": 2 / 3,
            "recall": 2 / 3,
            "size": (0.9 + 2) / 2,
            "coverage": 1 / 2,
            "wrong acquittals": 1,
            "naive precision": 1 / 2,
            "naive recall": 1 / 3,
        }
    )
    assert scores["recall"].one_case == 1 / 3


def test_an_accusation_counts_wherever_the_report_makes_it() -> None:
    slowdowns = pd.DataFrame({"victim": "v", "aggressor": list("abcd"), "slowdown": 0.5, "has_met": True})
    estimates = pd.DataFrame({"victim": "v", "aggressor": list("ab"), "verdict": "found", "slowdown": [0.4, None]})
    incident = {
        "victims": [{"workload": "v"}],
        "culprits": [{"workload": "c"}, {"workload": "e"}],
        "suspects": [{"workload": "d"}],
    }
    report = {"findings": [{"victim": "v", "aggressor": "f", "slowdown": None}], "incidents": [incident]}
    usage = pd.DataFrame({"node": "n", "workload": list("va"), "pod": list("va"), "cpu_cores": [1, 3]})
    truth = label_simulated(slowdowns, list("vabcdef"))

    scores = score_pairs(estimates.assign(low=np.nan, high=np.nan), truth, usage, read_accusations(report))

    assert scores["precision"].value == 3 / 5
    assert scores["recall"].value == 3 / 4
    assert scores["size"].value == 0.8


def test_an_uncertain_measurement_is_no_target() -> None:
    measured = pd.DataFrame({"victim": "v", "aggressor": list("abc"), "slowdown": 0.3, "low": [0.1, 0.01, -0.1]})
    truth = label_measured(measured)
    assert list(truth["is_target"]) == [True, False, False]
    assert list(truth["is_harmful"]) == [True, True, False]


def test_the_tolerance_of_a_simulation_is_two_standard_errors() -> None:
    runs = [{"recall": Score(value, Best.HIGH)} for value in (0.75, 0.85, np.nan)]
    assert summarize(runs) == {"recall": Summary(0.8, Best.HIGH, 0.1, worst=0.75)}


@pytest.mark.parametrize(("best", "cell"), [(Best.HIGH, "[0.70]"), (Best.LOW, "[1.50]"), (Best.ONE, "[1.50]")])
def test_the_worst_seed_follows_the_mean(best: Best, cell: str) -> None:
    figures = summarize([{"size": Score(value, best)} for value in (0.8, 1.5, 0.7)])
    assert f"| 1.00 {cell} |" in results.format_table({"row": results.RowResult("c", [1, 2, 3], figures)}, {})


@pytest.mark.parametrize(("values", "one_case", "tolerance"), [([1], 0.1, 0.1), ([1], 0.5, 0.25), ([0, 0.8], 0, 0.1)])
def test_recall_may_lose_at_most_a_quarter(values: list[float], one_case: float, tolerance: float) -> None:
    runs = [{"recall": Score(value, Best.HIGH, one_case)} for value in values]
    assert summarize(runs)["recall"].tolerance == tolerance


@pytest.mark.parametrize(
    ("best", "tolerated", "worse"), [(Best.HIGH, 0.7, 0.69), (Best.LOW, 0.9, 0.91), (Best.ONE, 1.3, 1.31)]
)
def test_a_figure_may_fall_by_its_committed_tolerance(best: Best, tolerated: float, worse: float) -> None:
    committed = {"figure": Summary(0.8, best, 0.1)}
    assert not find_regressions({"figure": Summary(tolerated, best, 0.0)}, committed)
    assert find_regressions({"figure": Summary(worse, best, 9.0)}, committed)
    assert find_regressions({}, committed)


def test_every_row_has_committed_results_and_the_documentation_shows_them() -> None:
    committed = results.read_results(results.RESULTS)
    seeds = {name: list(result.seeds) for name, result in committed.items()}
    assert seeds == {row.name: list(row.seeds) for row in ROWS}
    assert results.read_results(results.PUBLISHED).keys() == committed.keys()
    assert results.PAGE.read_text(encoding="utf-8") == results.render_page()


def test_publishing_uses_other_seeds_and_saves_each_row_with_its_commit(monkeypatch, tmp_path) -> None:
    for name in ("RESULTS", "PUBLISHED", "PAGE"):
        shutil.copy(getattr(results, name), tmp_path / name)
        monkeypatch.setattr(results, name, tmp_path / name)
    rows = [
        ScorecardRow("works", lambda seed: {"seed": Score(seed, Best.LOW)}, [7]),
        ScorecardRow("breaks", lambda: 1 / 0),
    ]
    monkeypatch.setattr(command, "ROWS", rows)
    monkeypatch.setattr(command, "read_commit", lambda: "0123abcd")
    monkeypatch.setattr(command, "ProcessPoolExecutor", lambda jobs, context: ThreadPoolExecutor(jobs))
    monkeypatch.setattr(command, "as_completed", iter)  # The first row finishes first.
    assert command.main(["--update", "works"]) == 0

    with pytest.raises(ZeroDivisionError):
        command.main(["--publish"])

    assert "| 20007 | seed 20007.00 |" in results.PAGE.read_text(encoding="utf-8")
    assert results.read_results(results.PUBLISHED)["works"].commit == "0123abcd"
    assert results.read_results(results.RESULTS)["works"].figures["seed"].value == 7


@pytest.mark.extended
def test_names_the_rows_that_lack_their_input(monkeypatch, tmp_path, capsys) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert command.main(["--jobs", "1", "recorded: decoys", "recorded: two cores"]) == 0
    output = capsys.readouterr().out
    assert "Left out: services, recorded: decoys needs the program prom" in output
    assert "| services, recorded: two cores" in output
