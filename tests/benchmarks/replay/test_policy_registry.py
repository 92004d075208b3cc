"""Test the placement policies on small scenarios whose outcomes can be calculated by hand."""

from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

from benchmarks.placement.replay.events import ReplayInput
from benchmarks.placement.replay.policy_registry import POLICIES
from benchmarks.placement.replay.run import summarize_replay
from benchmarks.placement.replay.scenario import Nodes, Pods, Scenario, estimate_hardware_factors, to_csr_by_victim
from benchmarks.placement.replay.scheduling import Cluster, Measurement, replay_scenario
from featurestore.snapshot import TABLES, Snapshot
from rules.view.policy_settings import Policy

pytestmark = pytest.mark.slow

SINCE = datetime(2026, 1, 5, tzinfo=UTC)
GIB = 2.0**30
NAMES = ("guest/a", "guest/b", "guest/c")


def table(name, rows):
    schema = TABLES[name]
    return pa.Table.from_pylist([{field: row.get(field) for field in schema.names} for row in rows], schema)


def snapshot(nodes, cores, slowdown):
    allocatable = f'{{"cpu": {cores}, "memory": {64 * GIB}, "pods": 110}}'
    common = {"cluster": "c1", "node_type": ""}
    rows = {
        "nodes": [
            {"cluster": "c1", "node": f"n{k}", "node_type": "t", "ready": True, "schedulable": True, "labels": "{}",
             "taints": "[]", "allocatable": allocatable}
            for k in range(nodes)
        ],
        "functions": [common | {"function": name, "source": "measured", "activations": 500} for name in NAMES],
        "pairs": [
            common | {"victim": NAMES[v], "aggressor": NAMES[a], "status": "observed", "slowdown": slowdown[v][a],
                      "low": 0.0, "high": 1.0, "probability": 0.99 if slowdown[v][a] else 0.01,
                      "effective_overlaps": 500.0, "activations": 500}
            for v in range(3) for a in range(3)
        ],
    }  # fmt: skip
    return Snapshot("s", SINCE, ("c1",), {}, {}, {name: table(name, rows.get(name, ())) for name in TABLES})


def make_scenario(pods, runs, slowdown, *, nodes=2, cores=4.0, naive=(), length=100.0):
    """Build a scenario from pods (function, created, deleted, cores, node) and activations (pod, arrival, work)."""
    function, created, deleted, cpu, recorded = (np.array(column) for column in zip(*pods, strict=True))
    pod, arrival, work = (np.array(column) for column in zip(*sorted(runs, key=lambda run: run[1]), strict=True))
    victim, aggressor = np.divmod(np.arange(9), 3)
    first, other, slow = to_csr_by_victim(victim, aggressor, np.asarray(slowdown, float).ravel(), 3)
    function, pod = function.astype(np.int64), pod.astype(np.int64)
    requests = np.column_stack((cpu.astype(float), np.zeros(len(pods)), np.ones(len(pods))))
    return Scenario(
        cluster="c1",
        since=SINCE,
        duration=length,
        functions=NAMES,
        nodes=Nodes(
            tuple(f"n{k}" for k in range(nodes)),
            np.tile([cores, 64 * GIB, 110.0], (nodes, 1)),
            np.ones(nodes, np.bool_),
        ),
        pods=Pods(
            tuple(f"p{i}" for i in range(len(pods))),
            function,
            recorded.astype(np.int64),
            created.astype(float),
            deleted.astype(float),
            requests,
        ),
        load=ReplayInput(
            function[pod],
            pod,
            arrival.astype(float),
            work.astype(float),
            function,
            np.zeros(nodes, np.int64),
            np.ones((3, 1)),
            first,
            other,
            slow,
            np.ones(3),
            np.zeros(3),
        ),
        snapshot=snapshot(nodes, cores, slowdown),
        naive_pairs=np.array(naive, np.int64).reshape(-1, 2),
        has_ground_truth=True,
    )


def simulate(name, scenario, seed=0):
    replayed = replay_scenario(scenario, POLICIES[name](Policy(mode="prefer")), seed=seed)
    return summarize_replay(name, scenario, replayed), replayed


#: a and b slow each other by 100 %, and c has no effect. Each runs for 10 s at the same time.
SLOWS = [[0, 1.0, 0], [1.0, 0, 0], [0, 0, 0]]
#: c's pod takes half of one node, so the least loaded node for both a and b is the other one.
THREE = make_scenario(
    [(2, 0, np.inf, 2.0, 0), (0, 1, np.inf, 0.5, 1), (1, 2, np.inf, 0.5, 1)],
    [(1, 10, 10), (2, 10, 10), (0, 10, 10)],
    SLOWS,
    naive=[(0, 1)],
)


def test_policies_without_pairs_co_locate_the_interfering_pods():
    for name in ("as-happened", "least-loaded"):
        outcome, _ = simulate(name, THREE)
        # a and b together: 20 s for 10 s of work; c alone: 10 s.
        assert outcome.mean == pytest.approx((2 + 2 + 1) / 3)
        assert (outcome.p95, outcome.slowed) == (pytest.approx(2.0), pytest.approx(2 / 3))
        assert (outcome.pending, outcome.nodes, outcome.pods, outcome.runs) == (0, 2, 3, 3)


@pytest.mark.parametrize("name", ["predecessor", "advised", "informed", "oracle"])
def test_policies_with_pairs_separate_the_interfering_pods(name):
    outcome, replayed = simulate(name, THREE)
    assert replayed.node[1] != replayed.node[2]
    assert (outcome.mean, outcome.slowed, outcome.pending) == (pytest.approx(1.0), 0.0, 0)


def test_predecessor_leaves_pods_pending():
    crowded = make_scenario(
        [(0, 0, np.inf, 1.0, 0), (0, 0, np.inf, 1.0, 1), (1, 1, np.inf, 1.0, 0)],
        [(0, 5, 1), (1, 5, 1), (2, 30, 1)],
        SLOWS,
        naive=[(1, 0)],
    )
    outcome, _ = simulate("predecessor", crowded)
    assert (outcome.pending, outcome.unserved) == (1, 1)
    assert outcome.slowed == pytest.approx(1 / 3)
    assert outcome.p99 == np.inf
    for name in ("least-loaded", "advised", "oracle"):
        assert simulate(name, crowded)[0].pending == 0


def test_pending_pod_is_placed_after_a_deletion():
    # One node of one core: b fits only when a has gone at 50; its run of 1 s from 20 on takes until 51.
    scenario = make_scenario(
        [(0, 0, 50.0, 1.0, 0), (1, 10, np.inf, 1.0, 0)], [(0, 5, 1), (1, 20, 1)], SLOWS, nodes=1, cores=1.0
    )
    for name in ("least-loaded", "advised"):
        outcome, replayed = simulate(name, scenario)
        assert (outcome.pending, outcome.delayed, outcome.unserved) == (0, 1, 0)
        assert replayed.state.end.tolist() == pytest.approx([6.0, 51.0])


def test_deleted_pod_frees_its_node():
    # a leaves at 40; b comes at 50 and may go where a was.
    scenario = make_scenario(
        [(2, 0, np.inf, 3.0, 0), (0, 1, 40.0, 0.5, 1), (1, 50, np.inf, 2.0, 1)], [(1, 5, 1), (2, 60, 1)], SLOWS
    )
    for name in ("least-loaded", "advised", "predecessor"):
        outcome, replayed = simulate(name, replace(scenario, naive_pairs=np.array([[0, 1]])))
        assert replayed.node[1] == replayed.node[2]
        assert (outcome.mean, outcome.pending) == (pytest.approx(1.0), 0)


def test_other_pods_stay_on_their_node_and_use_capacity():
    fixed = make_scenario([(-1, 0, np.inf, 3.9, 0), (0, 1, np.inf, 0.5, 0)], [(1, 5, 1)], SLOWS)
    outcome, replayed = simulate("least-loaded", fixed)
    assert replayed.node.tolist() == [0, 1]
    assert outcome.pods == 1


def random_scenario(seed):
    rng = np.random.default_rng(seed)
    pods = []
    for _ in range(60):
        created = rng.uniform(0, 80)
        pods.append((int(rng.integers(0, 3)), created, created + rng.uniform(5, 60), rng.choice([0.5, 1.0, 1.5]), 0))
    pods.sort(key=lambda pod: pod[1])
    runs = [(i, pods[i][1] + rng.uniform(0, 5), rng.uniform(0.1, 3)) for i in rng.integers(0, 60, 200).tolist()]
    slowdown = rng.uniform(0, 1, (3, 3)) * (rng.random((3, 3)) < 0.5)
    return make_scenario(pods, runs, slowdown, nodes=4, cores=5.0, naive=[(0, 1)], length=150.0)


def test_capacity_and_minimum_durations_are_respected():
    scenario = random_scenario(0)
    for name in ("least-loaded", "predecessor", "least-used", "advised", "oracle"):
        replayed = simulate(name, scenario)[1]
        node = replayed.node
        for at in np.unique(np.concatenate((scenario.pods.created, replayed.placed[node >= 0]))):
            present = (replayed.placed <= at) & (scenario.pods.deleted > at)
            assert (np.bincount(node[present], scenario.pods.requests[present, 0], 4) <= 5.0 + 1e-9).all()
        assert not (replayed.state.end < scenario.load.arrival + scenario.load.work - 1e-6).any()


def test_advisor_leaves_no_more_pods_pending_than_least_loaded():
    # The pods that fit depend on all earlier placements, so compare the total of several scenarios.
    pending = {name: sum(simulate(name, random_scenario(seed))[0].pending for seed in range(4))
               for name in ("least-loaded", "advised")}  # fmt: skip
    assert 0 < pending["advised"] <= pending["least-loaded"]


def test_replay_is_deterministic():
    scenario = random_scenario(1)
    for name in ("least-loaded", "advised", "predecessor"):
        first, again = (simulate(name, scenario, seed=5)[0] for _ in range(2))
        assert first == again


def test_least_used_joins_two_idle_pods_rather_than_one_busy_pod():
    pods = [(0, 0, np.inf, 0.5, 0), (1, 1, np.inf, 0.5, 1), (1, 400, np.inf, 0.5, 1), (2, 401, np.inf, 0.5, 1)]
    scenario = make_scenario(pods, [(0, 2, 450)], SLOWS, length=500.0)
    busy, *others = simulate("least-used", scenario)[1].node.tolist()
    assert others == [1 - busy] * 3


def speeds(shape, *runs):
    """Estimate hardware factors from (function, node type, seconds) rows."""
    function, node_type, seconds = (np.array(column) for column in zip(*runs, strict=True))
    return estimate_hardware_factors(function, node_type, seconds.astype(np.float64), shape)


def test_unseen_node_type_gets_the_typical_hardware_factor():
    factors = speeds((4, 2), (0, 0, 9.0), (0, 0, 11.0), (0, 1, 20.0), (1, 0, 8.0), (2, 1, 30.0))
    assert factors[[0, 1, 2, 3]] == pytest.approx(np.array([[1, np.sqrt(400 / 99)]] * 4))


def test_hardware_factors_are_shrunk_towards_the_typical_one():
    # The typical factor is 2. Thirty activations with a factor of 8 have the same weight, which gives sqrt(2 * 8).
    runs = [(f, t, seconds) for f in (0, 1) for t, seconds in ((0, 10.0), (1, 20.0))]
    runs += [(2, 0, 10.0), (2, 1, 80.0)] * 30
    assert speeds((3, 2), *runs) == pytest.approx(np.array([[1, 2], [1, 2], [1, 4]]))


def test_advisor_policy_evaluates_the_real_rules(monkeypatch):
    from benchmarks.placement.replay import advisor_policy
    from rules import recommend

    evaluated = []

    def spy(request, view, policy, **kwargs):
        evaluated.append(request.identity.name)
        return recommend.evaluate(request, view, policy, **kwargs)

    monkeypatch.setattr(advisor_policy, "evaluate", spy)
    replay_scenario(THREE, partial(advisor_policy.AdvisorPolicy, policy=Policy(mode="prefer")))
    assert evaluated == ["guest/c", "guest/a", "guest/b"]


def test_concurrency_is_averaged_over_the_last_hour():
    """The first pod averages 0.5 but is idle now, and the second averages 0.2. An hour later the first is idle."""
    scenario = make_scenario(
        [(0, 0, np.inf, 0.5, 0), (0, 0, np.inf, 0.5, 1), (1, 9, np.inf, 0.5, 0)], [(0, 1, 1)], SLOWS
    )
    cluster = Cluster(scenario, np.arange(2), np.tile([0.5, 0.0, 1.0], (2, 1)), np.array([0, 1, -1]), [{}, {}, {}])
    policy = POLICIES["advised"](Policy(mode="prefer"))(cluster)
    for pod in (0, 1):
        policy.on_pod_added(pod, pod)
    zeros = np.zeros((2, 2))
    for at, first in ((300.0, 1.0), (600.0, 0.0)):
        policy.on_measurement(Measurement(at, 300.0, zeros, np.array([300.0 * first, 60.0, 0.0])))
    assert policy.choose(2, np.ones(2, np.bool_), 600.0) == 1
    policy.on_measurement(Measurement(3900.0, 3300.0, zeros, np.array([0.0, 660.0, 0.0])))
    assert policy.choose(2, np.ones(2, np.bool_), 3900.0) == 0


def test_concurrency_before_the_replay_applies_to_the_first_pods():
    """a and c slow b equally and have the same concurrency. b prefers the one whose load is spread over more pods."""
    scenario = make_scenario(
        [(0, 0, np.inf, 0.5, 0), (2, 0, np.inf, 0.5, 1), (1, 9, np.inf, 0.5, 0)],
        [(0, 1, 1)],
        [[0, 0, 0], [0.5, 0, 0.5], [0, 0, 0]],
    )
    for pods, expected in (((0.5, 0.1), 0), ((0.1, 0.5), 1)):
        rows = [
            {"cluster": "c1", "function": name, "node": "n0", "running": 0.1, "pods": present}
            for name, present in zip(("guest/a", "guest/c"), pods, strict=True)
        ]
        with_history = replace(
            scenario.snapshot, tables={**scenario.snapshot.tables, "concurrency": table("concurrency", rows)}
        )
        requested = np.tile([0.5, 0.0, 1.0], (2, 1))
        cluster = Cluster(
            replace(scenario, snapshot=with_history), np.arange(2), requested, np.array([0, 1, -1]), [{}, {}, {}]
        )
        policy = POLICIES["advised"](Policy(mode="prefer"))(cluster)
        for pod in (0, 1):
            policy.on_pod_added(pod, pod)
        assert policy.choose(2, np.ones(2, np.bool_), 9.0) == expected
