"""An incrementally updated view gives the same recommendations as one that is built from scratch."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from itertools import pairwise
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.records import Pod, PodSelection, SelectorRequirement
from rules.recommend import recommend
from rules.view import pod_groups
from rules.view.policy_settings import Policy
from rules.view.updates import Changes, apply_changes
from rules.view.view import AssumedPod, View
from testbed.fakes.scenarios import (
    GIB,
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    pod,
    running_pod,
    workflow_pod,
)
from tests.support.scheduler_oracle import REQUIRED

NODES = [node(f"n{i}", {"zone": f"z{i % 2}"}, kind=f"t{i % 2}", cpu=4) for i in range(4)]
LEARNED = ("hello", "batch", "guest/crunch")
#: The last two are not in the snapshot.
FUNCTIONS = (*LEARNED, "newcomer", "guest/fresh")
PODS = [
    running_pod(function, candidate.name, number, cpu=0.1 * (number + 1), memory=GIB, age=timedelta(hours=number))
    for function in FUNCTIONS
    for candidate in NODES
    for number in range(2)
]
PODS[3] = msgspec.structs.replace(
    PODS[3],
    anti_affinity=(
        PodSelection((SelectorRequirement("openwhisk/action", "In", ("batch",)),), "kubernetes.io/hostname", ("ow",)),
    ),
)
NEAR_HELLO = {"labelSelector": {"matchLabels": {"openwhisk/action": "hello"}}, "topologyKey": "zone"}
ASSUMED_PODS = [
    AssumedPod(f"{function}-{candidate.name}", candidate.name, function, {"cpu": 0.3, "pods": 1.0})
    for function in FUNCTIONS
    for candidate in NODES
]
PAIRS = st.dictionaries(
    st.tuples(st.sampled_from(LEARNED), st.sampled_from(LEARNED)), st.sampled_from((0.0, 0.1, 0.8)), max_size=5
)
BUSY = st.dictionaries(
    st.tuples(st.sampled_from([candidate.name for candidate in NODES]), st.sampled_from(LEARNED)),
    st.sampled_from((0.25, 1.5)),
    max_size=5,
)
SOME_PODS = st.sets(st.sampled_from(range(len(PODS))), max_size=12)
SOME_ASSUMED = st.sets(st.sampled_from(range(len(ASSUMED_PODS))), max_size=6)


@st.composite
def histories(draw: st.DrawFn) -> tuple[Scenario, list[tuple[set[int], set[int]]]]:
    """Generate a scenario and a sequence of states, each a set of pods and a set of assumed pods."""
    scenario = Scenario(
        NODES,
        slowdowns=draw(PAIRS),
        concurrency=draw(BUSY),
        functions=LEARNED,
        medians={("hello", "t0"): 100.0, ("hello", "t1"): 120.0, ("batch", "n3"): 50.0},
        co_runner_medians={("hello", "t0", ("batch",)): 200.0, ("hello", "n1", ("guest/crunch", "hello")): 90.0},
        workflows=[make_workflow(critical_action("hello"), {"name": "fresh", "annotations": {"importance": "Low"}})],
        load={"n0": 0.1, "n1": 0.5},
    )
    return scenario, draw(st.lists(st.tuples(SOME_PODS, SOME_ASSUMED), min_size=2, max_size=5))


def build(scenario: Scenario, pods: set[int], assumed_ids: set[int]) -> View:
    assumed = tuple(ASSUMED_PODS[i] for i in sorted(assumed_ids))
    return replace(scenario, pods=[PODS[i] for i in sorted(pods)], assumed_pods=assumed).view()


def update(view: View, before: tuple[set[int], set[int]], after: tuple[set[int], set[int]]) -> View:
    (pods, assumed_ids), (pods_now, assumed_ids_now) = before, after
    changes = Changes(
        added=tuple(PODS[i] for i in pods_now - pods),
        removed=tuple(PODS[i] for i in pods - pods_now),
        assumed=tuple(ASSUMED_PODS[i] for i in assumed_ids_now - assumed_ids),
        forgotten=tuple(ASSUMED_PODS[i] for i in assumed_ids - assumed_ids_now),
    )
    return apply_changes(view, NOW, changes)


def recommendations(scenario: Scenario, view: View) -> dict[str, Any]:
    """Return the recommendations for a range of pods."""
    policy = Policy(mode="require", namespaces={"team": "prefer"})
    manifests = {
        **{name: pod(name, requests={"cpu": "500m"}) for name in FUNCTIONS},
        "of a workflow": workflow_pod("hello"),
        "without a function": pod(),
        "with affinity to hello": pod(spec={"affinity": {"podAffinity": {REQUIRED: [NEAR_HELLO]}}}),
    }
    results = {}
    for name, manifest in manifests.items():
        for namespace in ("ow", "team"):
            manifest["metadata"]["namespace"] = namespace
            recommendation = recommend(scenario.request(manifest, policy, view), view, policy, decision="d")
            results[f"{name} in {namespace}"] = msgspec.to_builtins(recommendation)
    return results


@pytest.mark.extended
@settings(max_examples=30, deadline=None)
@given(histories())
def test_updated_view_gives_the_same_recommendations_as_a_rebuilt_one(history):
    scenario, states = history
    view = build(scenario, *states[0])
    for before, after in pairwise(states):
        view = update(view, before, after)
        rebuilt = build(scenario, *after)
        for resource in ("cpu", "memory", "pods"):
            np.testing.assert_array_equal(view.nodes.free[resource], rebuilt.nodes.free[resource])
        assert recommendations(scenario, view) == recommendations(scenario, rebuilt)


def test_update_does_not_modify_the_previous_view():
    scenario = Scenario(NODES, functions=LEARNED, slowdowns={("hello", "batch"): 0.8})
    view = build(scenario, {0}, set())
    before = recommendations(scenario, view)
    later = update(view, ({0}, set()), ({5, 9, 16, 30}, {3}))
    assert recommendations(scenario, later) != before
    assert recommendations(scenario, view) == before


def test_moved_pod_counts_only_on_its_new_node():
    scenario = Scenario(NODES, functions=LEARNED)
    old = running_pod("hello", "n0", cpu=1.0)
    view = replace(scenario, pods=[old]).view()
    new = msgspec.structs.replace(old, node="n1")
    later = apply_changes(view, NOW, Changes(added=(new,), removed=(old,)))
    assert later.nodes.free["cpu"].tolist() == [4.0, 3.0, 4.0, 4.0]
    assert later.pods.running.for_function(later.functions.index["hello"]).node.tolist() == [1]


def test_unbound_and_terminated_pods_and_unknown_nodes_are_ignored():
    scenario = Scenario(NODES, functions=LEARNED)
    view = scenario.view()
    strays = [running_pod("hello", where, cpu=1.0) for where in ("elsewhere", "")]
    done = msgspec.structs.replace(running_pod("hello", "n0", cpu=1.0), phase="Succeeded")
    later = apply_changes(view, NOW, Changes(added=(*strays, done)))
    assert later.nodes.free["cpu"].tolist() == [4.0] * 4
    assert not later.pods.running.for_function(later.functions.index["hello"]).node.size


@pytest.mark.parametrize("limit", [0, 2])
def test_compaction_preserves_the_running_pods(monkeypatch: pytest.MonkeyPatch, limit: int):
    scenario = Scenario(NODES, functions=LEARNED, slowdowns={("hello", "batch"): 0.8, ("batch", "guest/crunch"): 0.4})
    monkeypatch.setattr("rules.view.updates._MAX_CHANGED_FUNCTIONS", limit)
    view = update(build(scenario, {0, 8}, set()), ({0, 8}, set()), (set(range(0, 40, 3)), {1}))
    assert recommendations(scenario, view) == recommendations(scenario, build(scenario, set(range(0, 40, 3)), {1}))


def test_namespace_labels_are_updated():
    """The pod on n3 has anti-affinity to namespaces with tier=gold. Namespace ow gains and loses that label."""
    golden = PodSelection((), "kubernetes.io/hostname", (), (SelectorRequirement("tier", "In", ("gold",)),))
    scenario = Scenario(
        NODES,
        pods=[msgspec.structs.replace(PODS[3], node="n3", anti_affinity=(golden,))],
        namespace_labels={"ow": {}},
    )
    view, policy = scenario.view(), Policy(mode="prefer")

    def allowed(view: View) -> set[str]:
        recommendation = recommend(scenario.request(pod("hello"), policy, view), view, policy, decision="d")
        return {ranked.name for ranked in recommendation.nodes}

    everywhere = {candidate.name for candidate in NODES}
    assert allowed(view) == everywhere
    gold = apply_changes(view, NOW, Changes(namespace_labels={"ow": {"tier": "gold"}}))
    assert allowed(gold) == everywhere - {"n3"}
    assert allowed(apply_changes(gold, NOW, Changes(added=(PODS[0],)))) == everywhere - {"n3"}
    assert allowed(apply_changes(gold, NOW, Changes(namespace_labels={"ow": {"tier": "iron"}}))) == everywhere
    assert allowed(view) == everywhere


def test_labels_are_extracted_only_from_new_groups() -> None:
    """OpenWhisk labels each pod with its own name, so each pod forms its own group."""
    extracted_from: list[str] = []

    def extract(labels: Mapping[str, str]) -> tuple[str, str] | None:
        extracted_from.append(labels["name"])
        return ("name", labels["name"]) if labels["name"] != "b" else None

    def named_pod(name: str) -> Pod:
        return msgspec.structs.replace(running_pod("hello", "n0"), labels={"name": name}, uid=name)

    numbers = {"n0": 0}
    first = pod_groups.group_pods([named_pod("a"), named_pod("b")], numbers)
    assert first.extract_labels("by name", extract) == {("name", "a")}
    second = pod_groups.apply_pod_changes(
        first, [(1, named_pod("c")), (1, named_pod("b")), (-1, named_pod("a"))], numbers
    )
    assert second.extract_labels("by name", extract) == {("name", "c")}
    assert first.extract_labels("by name", extract) == {("name", "a")}
    assert extracted_from == ["a", "b", "c"]
    rebuilt = pod_groups.group_pods([named_pod("c"), named_pod("b"), named_pod("b")], numbers)
    assert second.extract_labels("by name", extract) == rebuilt.extract_labels("by name", extract)


def test_invented_resources_take_no_memory_per_node():
    hostile = msgspec.structs.replace(PODS[0], requests={"cpu": 1.0, "example.com/invented": 1.0})
    updated = apply_changes(Scenario(NODES).view(), NOW, Changes(added=(hostile,)))
    for view in (updated, Scenario(NODES, pods=[hostile]).view()):
        assert "example.com/invented" not in view.pods.requested.requests
        assert view.nodes.free["cpu"][0] == 3


def test_the_groups_of_a_few_large_pods_are_dropped_with_them() -> None:
    terms = tuple(PodSelection((), f"key-{number}", ("ow",)) for number in range(999))
    resident = running_pod("hello", "n0")
    large = [msgspec.structs.replace(resident, labels={"name": str(n)}, anti_affinity=terms) for n in range(20)]
    nodes = {"n0": 0}
    groups = pod_groups.group_pods([resident, *large], nodes)
    groups = pod_groups.apply_pod_changes(groups, [(-1, large_pod) for large_pod in large], nodes)
    assert groups.index.anti_affinity == ((),)
    assert groups.count.tolist() == [1]
