"""The model's estimate of a pod's harm by node, which is stored with each decision."""

from dataclasses import replace
from datetime import timedelta

import pytest

from testbed.fakes.scenarios import Scenario, critical_action, make_workflow, node, pod, running_pod, workflow_pod

CERTAIN = {"probability": 1.0}
CLUSTER = Scenario(
    [node("A"), node("B"), node("C"), node("D", schedulable=False)],
    pods=[running_pod("batch", "A"), running_pod("hello", "B"), running_pod("batch", "D", 1)],
    slowdowns={
        ("hello", "batch"): {"slowdown": 0.5, **CERTAIN},
        ("batch", "hello"): {"slowdown": 0.2, **CERTAIN},
        ("hello", "hello"): {"slowdown": 0.1, **CERTAIN},
    },
    functions=("hello", "batch", "other"),
    workflows=[make_workflow(critical_action("hello"))],
)


@pytest.mark.parametrize("mode", ["observe", "prefer", "require"])
def test_harm_adds_both_directions_and_the_baseline_ignores_learned_filters(mode):
    """The importance High counts each slowdown of hello 1.5 times."""
    recommendation = CLUSTER.advise(workflow_pod("hello"), mode)
    harm = recommendation.harm
    assert harm.nodes == pytest.approx({"A": 0.75 + 0.2, "B": 0.15 + 0.15, "D": 0.75 + 0.2})
    assert (harm.baseline, harm.sampling_interval) == (pytest.approx((0.95 + 0.3 + 0.0) / 3, abs=1e-5), 1)
    for ranked in recommendation.nodes:
        assert 100 / ranked.score - 1 == pytest.approx(harm.nodes.get(ranked.name, 0.0), abs=0.003)


def test_no_estimate_without_a_usable_model_or_node():
    assert CLUSTER.advise(pod("other")).harm is None
    assert replace(CLUSTER, age=timedelta(days=30)).advise(pod("hello")).harm is None
    assert replace(CLUSTER, nodes=CLUSTER.nodes[3:]).advise(pod("hello")).harm is None


def test_large_cluster_lists_a_sample_of_all_nodes():
    names = [f"n{number:03}" for number in range(300)]
    pods = [running_pod("batch", name, number) for number, name in enumerate(names[:150])]
    harm = replace(CLUSTER, nodes=[node(name) for name in names], pods=pods).advise(pod("hello")).harm
    assert (harm.baseline, harm.sampling_interval) == (pytest.approx(0.35), 3)
    assert sorted(harm.nodes.values()) == pytest.approx([0.0] * 50 + [0.7] * 50)
