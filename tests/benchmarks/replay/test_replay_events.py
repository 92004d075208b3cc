"""Test the discrete-event replay against hand calculations and a fixed-step simulation."""

import numpy as np
import pytest

from benchmarks.placement.replay import events as replay
from benchmarks.placement.replay.baselines import find_naive_pairs
from benchmarks.placement.replay.events import ReplayInput, assign_round_robin
from featurestore.features.exposure import sweep_exposure

pytestmark = pytest.mark.slow


def ints(*values):
    return np.array(values, np.int64)


def make_input(function, pod, arrival, work, owner, slowdown, *, nodes=2, types=None, duration_factor=None):
    functions = len(slowdown)
    slowdown = np.asarray(slowdown, float)
    victim, aggressor = np.nonzero(slowdown)
    return ReplayInput(
        function=ints(*function),
        pod=ints(*pod),
        arrival=np.array(arrival, float),
        work=np.array(work, float),
        owner=ints(*owner),
        node_type=ints(*(types or [0] * nodes)),
        duration_factor=np.ones((functions, 1)) if duration_factor is None else np.array(duration_factor, float),
        indptr=np.searchsorted(victim, np.arange(functions + 1)).astype(np.int64),
        aggressor=aggressor.astype(np.int64),
        slowdown=slowdown[victim, aggressor],
        cpu=np.ones(functions),
        memory=np.full(functions, 10.0),
    )


def replay_all(workload, places):
    """Place all pods at time 0 and replay to the end."""
    state = replay.create_state(workload)
    for pod, node in enumerate(places):
        replay.add_pod(workload, state, pod, node, 0.0)
    replay.advance(workload, state, replay.NEVER)
    return state


def test_two_functions_slow_each_other_asymmetrically():
    # a has 10 s of work from time 0, and b has 4 s from time 2. b slows a by 1.0, and a slows b by 0.5. b ends at 2 +
    # 4 * 1.5 = 8. a does 2 s of work alone, 3 s during b, and the last 5 s alone, so it ends at 13.
    workload = make_input([0, 1], [0, 1], [0, 2], [10, 4], [0, 1], [[0, 1.0], [0.5, 0]])
    assert replay_all(workload, [0, 0]).end == pytest.approx([13.0, 8.0])
    assert replay_all(workload, [0, 1]).end == pytest.approx([10.0, 6.0])


def test_slowdowns_add_and_the_hardware_factor_multiplies():
    # On the slow type (factor 2), a progresses at 1 / (2 * (1 + 0.5 + 0.25)) while b and c run.
    slowdown = [[0, 0.5, 0.25], [0, 0, 0], [0, 0, 0]]
    workload = make_input(
        [0, 1, 2], [0, 1, 2], [0, 0, 0], [4, 3.5, 3.5], [0, 1, 2], slowdown,
        nodes=1, types=[1], duration_factor=[[1, 2], [1, 1], [1, 1]],
    )  # fmt: skip
    # By 3.5 s a has done 1 s of its 4; the other 3 take 6 s.
    assert replay_all(workload, [0, 0, 0]).end == pytest.approx([9.5, 3.5, 3.5])


def test_self_interference_counts_only_other_activations():
    workload = make_input([0, 0], [0, 0], [0, 0], [1, 1], [0], [[1.0]])
    assert replay_all(workload, [0]).end == pytest.approx([2.0, 2.0])
    alone = make_input([0], [0], [0], [1], [0], [[1.0]])
    assert replay_all(alone, [0]).end == pytest.approx([1.0])


def test_activations_of_an_unplaced_pod_use_a_sibling_or_wait():
    workload = make_input([0, 0, 1], [1, 1, 2], [1, 3, 4], [1, 1, 1], [0, 0, 1], np.zeros((2, 2)))
    state = replay.create_state(workload)
    replay.advance(workload, state, 2.0)
    assert np.isnan(state.start).all()
    replay.add_pod(workload, state, 0, 1, 2.0)  # The sibling pod takes the waiting activation and the next one.
    replay.advance(workload, state, replay.NEVER)
    assert state.start[:2] == pytest.approx([2.0, 3.0])
    assert state.node.tolist() == [1, 1, -1]
    assert np.isnan(state.end[2])


def test_a_removed_pod_leaves_the_round_robin():
    workload = make_input([0, 0], [2, 2], [1, 3], [1, 1], [0, 0, 0], [[0.0]])
    state = replay.create_state(workload)
    replay.add_pod(workload, state, 0, 0, 0.0)
    replay.advance(workload, state, 2.0)
    replay.add_pod(workload, state, 1, 1, 2.0)
    replay.remove_pod(workload, state, 0, 2.0)
    replay.advance(workload, state, replay.NEVER)
    assert state.node.tolist() == [0, 1]


def test_usage_is_integrated_over_time():
    # Two activations use one core each, from 0 to 2 and from 1 to 3. The pod uses 10 bytes from time 0.
    workload = make_input([0, 0], [0, 0], [0, 1], [2, 2], [0], [[0.0]], nodes=1)
    state = replay_all(workload, [0])
    replay.update_integrals(state, 4.0)
    assert state.usage_integral[0].tolist() == pytest.approx([4.0, 40.0])
    assert state.busy_seconds.tolist() == pytest.approx([4.0])


def simulate_in_steps(workload, places, step):
    """Return the end times from an independent simulation with fixed time steps."""
    remaining, end, now = workload.work.copy(), np.full(len(workload.work), np.nan), 0.0
    slow = np.zeros((len(workload.duration_factor), len(workload.duration_factor)))
    for victim in range(len(workload.duration_factor)):
        rows = slice(workload.indptr[victim], workload.indptr[victim + 1])
        slow[victim, workload.aggressor[rows]] = workload.slowdown[rows]
    while np.isnan(end).any():
        running = [i for i in range(len(remaining)) if workload.arrival[i] <= now and np.isnan(end[i])]
        for i in running:
            node = places[workload.pod[i]]
            co_runners = [j for j in running if j != i and places[workload.pod[j]] == node]
            factor = 1 + sum(slow[workload.function[i], workload.function[j]] for j in co_runners)
            remaining[i] -= step / factor / workload.duration_factor[workload.function[i], workload.node_type[node]]
        now += step
        for i in running:
            if remaining[i] <= 0:
                end[i] = now
    return end


def test_random_workload_matches_the_fixed_step_simulation():
    rng = np.random.default_rng(7)
    pods = rng.integers(0, 3, 8)
    pod = rng.integers(0, 8, 40)
    workload = make_input(
        pods[pod], pod, np.sort(rng.uniform(0, 10, 40)), rng.uniform(0.2, 2, 40), pods, rng.uniform(0, 0.8, (3, 3)),
        nodes=3, types=[0, 0, 1], duration_factor=[[1, 1.5], [1, 1.2], [1, 1]],
    )  # fmt: skip
    places = rng.integers(0, 3, 8)
    assert replay_all(workload, places).end == pytest.approx(simulate_in_steps(workload, places, 0.01), abs=0.15)


def test_round_robin_uses_only_live_pods():
    # Pods 0 and 1 of group 0 live 0..10 and 5..20; pod 2 of group 1 from 0 on.
    pods = assign_round_robin(ints(0, 0, 0, 0, 0, 1, -1, 0), ints(1, 2, 6, 7, 12, 13, 14, 25),
                    ints(0, 0, 1), ints(0, 5, 0), ints(10, 20, 100))  # fmt: skip
    assert pods[:2].tolist() == [0, 0]
    assert sorted(pods[2:4].tolist()) == [0, 1]
    assert pods[4:].tolist() == [1, 2, -1, -1]


def test_naive_pairs_need_a_mean_above_the_threshold():
    # f0 takes 2.0 and 2.4 s with f1, and 1.9 and 2.1 s without. A ratio of 2.2 / 2.0 is not above the threshold.
    for co_located, flagged in ((2.4, []), (2.44, [[0, 1]])):
        start = ints(0, 100, 200, 300, 0, 100) * 1_000_000
        times = np.array([2.0, co_located, 1.9, 2.1, 50.0, 50.0])
        function = ints(0, 0, 0, 0, 1, 1)
        end = start + (times * 1e6).astype(np.int64)
        exposure = sweep_exposure(np.zeros(6, np.int32), start, end, function.astype(np.int32), functions=2)
        assert find_naive_pairs(exposure, function, times, 2, 0.1).tolist() == flagged
