"""Test how dimensions, node types and unmeasured classes enter a function's expected slowdown."""

import pytest

from featurestore.factor_columns import PRESSURES, SENSITIVITIES
from testbed.fakes.scenarios import Scenario, node, pod, running_pod


def relative_times(summaries, running, nodes="ABC", **changes):
    """Return the time of guest/f on each node, as a multiple of its time alone."""
    scenario = Scenario(
        [node(name) if isinstance(name, str) else name for name in nodes],
        pods=[running_pod(name, where) for where, name in running.items()],
        functions=tuple(summaries),
        summaries=summaries,
        **changes,
    )
    return {ranked.name: 100 / ranked.score for ranked in scenario.advise(pod("guest/f")).nodes}


def profile(sensitivities=(0, 0), pressures=(0, 0), **more):
    """Return a summary with two dimensions, in each of which the average pressure is 1."""
    values = dict(zip((*SENSITIVITIES, *PRESSURES), (*sensitivities, 0, 0, *pressures, 0, 0), strict=True))
    return values | {"sensitivity": sum(sensitivities), "pressure": sum(pressures) / 2} | more


TWO_RESOURCES = {
    "guest/f": profile(sensitivities=(0.1, 0)),
    "guest/cpu": profile(pressures=(3, 0)),
    "guest/disk": profile(pressures=(0, 3)),
}
RUNNING = {"A": "guest/cpu", "B": "guest/disk"}


def test_only_pressure_in_the_same_dimension_costs():
    assert relative_times(TWO_RESOURCES, RUNNING) == pytest.approx({"A": 1.3, "B": 1, "C": 1}, abs=0.003)


def test_a_snapshot_without_dimensions_has_one():
    summaries = {name: {key: row[key] for key in ("sensitivity", "pressure")} for name, row in TWO_RESOURCES.items()}
    assert relative_times(summaries, RUNNING) == pytest.approx({"A": 1.15, "B": 1.15, "C": 1}, abs=0.003)


def test_the_estimate_of_a_pair_replaces_its_dimensions():
    slowdowns = {("guest/f", other): {"slowdown": 0.2, "probability": 1.0} for other in RUNNING.values()}
    times = relative_times(TWO_RESOURCES, RUNNING, slowdowns=slowdowns)
    assert times == pytest.approx({"A": 1.2, "B": 1.2, "C": 1}, abs=0.003)


def test_a_cleared_pair_costs_no_more_than_its_interval_allows():
    cleared = {"slowdown": 0.01, "low": 0.0, "high": 0.03, "probability": 0.01}
    times = relative_times(TWO_RESOURCES, RUNNING, slowdowns={("guest/f", "guest/cpu"): cleared})
    assert times["A"] == pytest.approx(1.03, abs=0.003)


@pytest.mark.parametrize("has_met", [False, True])
@pytest.mark.parametrize("is_victim", [False, True])
def test_a_slowdown_counts_with_the_multiplier_of_its_victim_on_the_node_type(has_met, is_victim):
    victim, aggressor = ("guest/f", "guest/other") if is_victim else ("guest/other", "guest/f")
    summaries = {victim: profile(sensitivities=(0.1, 0)), aggressor: profile(pressures=(2, 0))}
    multipliers = {(victim, "calm"): 0.5, (victim, "tight"): 2.0, (aggressor, "calm"): 1.0, (aggressor, "tight"): 1.0}
    baselines = [
        {"function": function, "node_type": kind, "baseline_ms": 100.0, "slowdown_multiplier": value}
        for (function, kind), value in multipliers.items()
    ]
    times = relative_times(
        summaries,
        {"A": "guest/other", "B": "guest/other"},
        [node("A", kind="calm"), node("B", kind="tight"), node("C", kind="tight")],
        tables={"baselines": baselines},
        slowdowns={(victim, aggressor): {"slowdown": 0.2, "probability": 1.0}} if has_met else {},
    )
    assert times == pytest.approx({"A": 1.1, "B": 1.4, "C": 1}, abs=0.003)


MEASURED = {
    "guest/f": {"class_source": "measured", "interference_class": "sensitive", "sensitivity": 0.1, "pressure": 0.0},
    "guest/loud": {"class_source": "measured", "interference_class": "noisy", "sensitivity": 0.0, "pressure": 3.0},
}


@pytest.mark.parametrize(("source", "expected"), [("predicted", 1.2), ("imported", 1.3)])
def test_a_predicted_class_keeps_its_own_pressure_and_an_imported_one_counts_like_the_measured(source, expected):
    rare = {"class_source": source, "interference_class": "noisy", "noisy_probability": 0.9, "pressure": 2.0}
    times = relative_times(MEASURED | {"guest/rare": rare}, {"A": "guest/rare"})
    assert times["A"] == pytest.approx(expected, abs=0.003)


def test_an_imported_class_leaves_the_measured_side_as_it_is():
    mild = {
        "class_source": "imported",
        "interference_class": "both",
        "class_reason": "may_be_sensitive",
        "pressure": 2,
    }
    assert relative_times(MEASURED | {"guest/mild": mild}, {"A": "guest/mild"})["A"] == pytest.approx(1.2, abs=0.003)
