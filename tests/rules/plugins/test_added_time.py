"""The time that the pod of a function adds on each node."""

import pytest

from testbed.fakes.scenarios import Scenario, node, pod, running_pod


def functions_with_factors(**changes) -> Scenario:
    factors = {
        "guest/f": (0.1, 2.0),
        "guest/noisy": (0.0, 3.0),
        "guest/frail": (0.05, 0.0),
        "guest/rare": (None, None),
    }
    return Scenario(
        [node(name) for name in "ABCD"],
        pods=[running_pod("guest/noisy", "A"), running_pod("guest/frail", "B"), running_pod("guest/rare", "C")],
        functions=tuple(factors),
        summaries={name: {"sensitivity": first, "pressure": second} for name, (first, second) in factors.items()},
        **changes,
    )


def relative_times(scenario: Scenario) -> dict[str, float]:
    return {ranked.name: 100 / ranked.score for ranked in scenario.advise(pod("guest/f")).nodes}


def test_functions_that_never_met_cost_sensitivity_times_pressure():
    """The function rare has the mean sensitivity of 0.05 and the mean pressure of 1."""
    expected = {"A": 1 + 0.1 * 3, "B": 1 + 0.05 * 2, "C": 1 + 0.1 * 1 + 0.05 * 2, "D": 1}
    assert relative_times(functions_with_factors()) == pytest.approx(expected, abs=0.003)
    recommendation = functions_with_factors().advise(pod("guest/f"))
    assert not recommendation.avoided
    assert recommendation.nodes[-1].reasons[0].startswith("adds 30 % ")


@pytest.mark.parametrize(
    ("imported", "expected"),
    [
        ("noisy", 1 + 0.1 * 3 + 0.01 * 0.5),
        ("sensitive", 1 + 0.1 * 0.25 + 0.1 * 0.5),
        ("both", 1 + 0.1 * 3 + 0.1 * 0.5),
        ("neutral", 1 + 0.1 * 0.25 + 0.01 * 0.5),
    ],
)
def test_a_neighbour_with_an_imported_class_counts_like_the_measured_ones(imported, expected):
    measured = {
        "guest/f": ("sensitive", 0.1, 0.5),
        "guest/noisy": ("noisy", 0.02, 3.0),
        "guest/calm": ("neutral", 0, 0),
    }
    summaries = {
        name: {"class_source": "measured", "interference_class": kind, "sensitivity": first, "pressure": second}
        for name, (kind, first, second) in measured.items()
    }
    summaries["guest/rare"] = {"class_source": "imported", "interference_class": imported}
    pods = [running_pod("guest/rare", "A")]
    scenario = Scenario([node("A"), node("B")], pods=pods, functions=tuple(summaries), summaries=summaries)
    assert relative_times(scenario) == pytest.approx({"A": expected, "B": 1}, abs=0.003)


def test_the_estimate_of_a_pair_replaces_the_product_of_its_factors():
    slowdowns = {("guest/f", "guest/noisy"): {"slowdown": 0.15, "probability": 1.0}}
    assert relative_times(functions_with_factors(slowdowns=slowdowns))["A"] == pytest.approx(1.15, abs=0.003)


def test_an_unlikely_pair_gets_the_mean_of_its_estimate_and_its_factors():
    slowdowns = {("guest/f", "guest/noisy"): {"slowdown": 0.02, "high": 0.2, "probability": 0.1}}
    assert relative_times(functions_with_factors(slowdowns=slowdowns))["A"] == pytest.approx(1.16, abs=0.003)


def test_a_victim_counts_with_its_duration_alone_and_not_with_its_slowed_median():
    """One activation of f lasts as long as four of frail."""
    medians = {("guest/f", ""): 100.0, ("guest/frail", ""): 100.0}
    scenario = functions_with_factors(medians=medians, baselines={("guest/frail", "t1"): 25.0})
    assert relative_times(scenario)["B"] == pytest.approx(1 + 4 * 0.05 * 2, abs=0.003)
