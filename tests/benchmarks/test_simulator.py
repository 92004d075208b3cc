"""Check the cluster simulator against its documented mechanics."""

from dataclasses import replace

import numpy as np
import pytest

from testbed.simulation import cluster
from testbed.simulation.cluster import ScenarioConfig

pytestmark = pytest.mark.slow

PLAIN = ScenarioConfig(
    functions=6, nodes=4, activations=4000, noisy=0, throttled=0, renewed=0, skew=0, ambiguous=0, capacity=50, hosts=0
)


def with_only_slowdowns(scenario, slowdown):
    """Return the scenario with these slowdowns, and without crowding, initialisation or speed differences."""
    size = scenario.setting.functions
    return replace(
        scenario, slowdown=slowdown, crowding=np.zeros(size), initialisation=np.zeros(size), speed=np.ones((size, 2))
    )


def test_duration_without_interference_equals_the_work():
    records = cluster.run(with_only_slowdowns(cluster.draw_scenario(1, PLAIN), np.zeros((6, 6))))
    relative_duration = (records.end - records.start) / records.work / np.where(records.cold, 1.08, 1.0)
    assert np.std(np.log(relative_duration)) == pytest.approx(0.05, rel=0.1)  # The simulator's jitter.
    assert np.mean(np.log(relative_duration)) == pytest.approx(0.0, abs=0.005)


@pytest.mark.parametrize("multiplicative", [False, True])
def test_progress_integrates_to_the_work(multiplicative):
    """Integrate each activation's progress rate between events, and compare the result with its work."""
    scenario = cluster.draw_scenario(2, replace(PLAIN, activations=600, capacity=4, multiplicative=multiplicative))
    slowdown = np.random.default_rng(2).uniform(0, 0.6, (6, 6))
    records = cluster.run(with_only_slowdowns(scenario, slowdown))
    event_times = np.unique(np.concatenate([records.start, records.end]))
    middle, length = (event_times[1:] + event_times[:-1]) / 2, np.diff(event_times)
    relative_progress = []
    for i in range(0, len(records.start), 7):
        progress = 0.0
        for t, dt in zip(middle, length, strict=True):
            if records.start[i] < t < records.end[i]:
                co_runners = (records.start < t) & (t < records.end) & (records.true_node == records.true_node[i])
                co_runners[i] = False
                slowdowns = slowdown[records.function[i], records.function[co_runners]]
                progress += dt / (np.prod(1 + slowdowns) if multiplicative else 1 + slowdowns.sum())
        relative_progress.append(progress / records.work[i] / (1.08 if records.cold[i] else 1.0))
    assert np.std(np.log(relative_progress)) == pytest.approx(0.05, rel=0.3)
    assert np.mean(np.log(relative_progress)) == pytest.approx(0.0, abs=0.02)


def test_no_node_runs_more_than_its_capacity():
    records = cluster.run(cluster.draw_scenario(3, ScenarioConfig(activations=5000, capacity=4, busy=3.0)))
    assert (records.wait > 0).mean() > 0.1
    shift = np.round(records.start - records.wait, 9)
    assert np.isfinite(shift).all()
    exact = cluster.run(cluster.draw_scenario(3, ScenarioConfig(activations=5000, capacity=4, busy=3.0, skew=0.0)))
    for node in range(8):
        on_node = exact.true_node == node
        times = np.concatenate([exact.end[on_node], exact.start[on_node]])
        order = np.argsort(times, kind="stable")
        level = np.cumsum(np.concatenate([-np.ones(on_node.sum()), np.ones(on_node.sum())])[order])
        assert level.max() <= 4


def test_least_loaded_policy_counts_queued_activations():
    """Each activation must go to a node with the fewest running and queued activations."""
    records = cluster.run(cluster.draw_scenario(6, replace(PLAIN, activations=800, nodes=3, capacity=2)))
    assert (records.wait > 0).mean() > 0.1
    arrival = records.start - records.wait
    order = np.argsort(arrival, kind="stable")
    for position, i in enumerate(order):
        before = order[:position]
        present = before[records.end[before] > arrival[i]]
        counts = np.bincount(records.true_node[present], minlength=3)
        assert counts[records.true_node[i]] == counts.min()


def test_placement_with_true_slowdowns_reduces_interference():
    scenario = cluster.draw_scenario(4, ScenarioConfig(activations=6000, hosts=0))

    def mean_log_slowdown(records):
        return np.mean(np.log((records.end - records.start - records.initialisation) / records.work))

    assert mean_log_slowdown(cluster.run(cluster.with_advised_placement(scenario))) < 0.8 * mean_log_slowdown(
        cluster.run(scenario)
    )


def test_the_same_seed_gives_the_same_cluster():
    first, second = (cluster.run(cluster.draw_scenario(5, ScenarioConfig(activations=2000))) for _ in range(2))
    np.testing.assert_array_equal(first.end, second.end)
