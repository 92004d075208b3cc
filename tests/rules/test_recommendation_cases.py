"""The worked recommendation cases R1 to R20."""

from dataclasses import replace
from datetime import timedelta

import jsonpatch
import pytest

from colocation_advisor.server.state.assumed_pods import AssumedPods, PendingPodTracker
from pipeline.objects import pod_from_mapping
from pipeline.records import Taint
from rules.recommend import Recommendation, recommend
from rules.view.policy_settings import Policy
from rules.view.view import AssumedPod
from testbed.fakes.scenarios import (
    GIB,
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    pod,
    ranked_names,
    running_pod,
    workflow_pod,
)
from tests.support import scheduler_oracle
from tests.support.pod_validation import assert_valid_pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

HELLO_SLOWDOWNS = {("hello", "Model_training"): 0.8, ("hello", "world"): 0.0}


def patched(manifest, recommendation: Recommendation) -> dict:
    """Apply the patch as the API server does, and check that the result is a valid pod."""
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    assert_valid_pod(result)
    return result


def preferences(scenario: Scenario, manifest, recommendation: Recommendation) -> dict[str, int]:
    """Return each node's sum of preferred weights for the patched pod, according to the scheduler oracle."""
    result = patched(manifest, recommendation)
    return {
        candidate.name: scheduler_oracle.preference_score(result, candidate, scenario.nodes, scenario.pods)
        for candidate in scenario.nodes
    }


def may_run(scenario: Scenario, manifest, recommendation: Recommendation) -> set[str]:
    result = patched(manifest, recommendation)
    return {
        candidate.name
        for candidate in scenario.nodes
        if scheduler_oracle.may_run(result, candidate, scenario.nodes, scenario.pods)
    }


def anti(recommendation: Recommendation, strength: str) -> list:
    return (recommendation.affinity.get("podAntiAffinity") or {}).get(strength) or []


def test_r1_hardware_of_the_published_sample():
    scenario = Scenario(
        [
            node("A", {"gpu": "yes", "disktype": "ssd"}),
            node("B", {"gpu": "yes", "disktype": "hdd"}),
            node("C"),
            node("D", {"disktype": "ssd"}),
        ],
        slowdowns={("hello", "Model_training"): 0.8},
        workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True, "diskType": "ssd"}))],
    )
    manifest = workflow_pod("hello")
    recommendation = scenario.advise(manifest)
    assert ranked_names(recommendation) == ["A"]
    assert recommendation.satisfiable
    [term] = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    expected = [
        {"key": "disktype", "operator": "In", "values": ["ssd"]},
        {"key": "gpu", "operator": "In", "values": ["yes"]},
    ]
    assert sorted(term["matchExpressions"], key=lambda item: item["key"]) == expected
    assert not anti(recommendation, REQUIRED)
    terms = [term["podAffinityTerm"] for term in anti(recommendation, PREFERRED)]
    assert {term["topologyKey"] for term in terms} == {"kubernetes.io/hostname"}
    named = {("openwhisk/action", "Model_training"), ("colocation.internal/function", "Model_training")}
    assert named == {
        (expression["key"], value)
        for term in terms
        for expression in term["labelSelector"]["matchExpressions"]
        for value in expression.get("values", [])
    }
    assert may_run(scenario, manifest, recommendation) == {"A"}

    # In mode require the term is required, because Model_training does not run on A.
    assert anti(scenario.advise(manifest, "require"), REQUIRED)
    crowded = replace(scenario, pods=[running_pod("Model_training", "A")])
    recommendation = crowded.advise(manifest, "require")
    assert not anti(recommendation, REQUIRED)
    assert anti(recommendation, PREFERRED)
    assert ranked_names(recommendation) == ["A"]


def test_code_2_of_the_published_sample_in_mode_require_by_zone():
    scenario = Scenario(
        [
            node("A", {"gpu": "yes", "disktype": "ssd", "topology.kubernetes.io/zone": "z1"}),
            node("B", {"gpu": "yes", "disktype": "ssd", "topology.kubernetes.io/zone": "z2"}),
            node("C", {"topology.kubernetes.io/zone": "z1"}),
        ],
        pods=[running_pod("Model_training", "C")],
        slowdowns={("hello", "Model_training"): 0.8},
        workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True, "diskType": "ssd"}))],
    )
    manifest = workflow_pod("hello")
    recommendation = scenario.advise(manifest, "require", topology_key="topology.kubernetes.io/zone")
    published = {
        "labelSelector": {
            "matchExpressions": [{"key": "openwhisk/action", "operator": "In", "values": ["Model_training"]}]
        },
        "topologyKey": "topology.kubernetes.io/zone",
    }
    assert published in anti(recommendation, REQUIRED)
    [term] = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert sorted(term["matchExpressions"], key=lambda item: item["key"]) == [
        {"key": "disktype", "operator": "In", "values": ["ssd"]},
        {"key": "gpu", "operator": "In", "values": ["yes"]},
    ]
    # A shares its zone with Model_training on C: by zone only B is left.
    assert ranked_names(recommendation) == ["B"]
    assert may_run(scenario, manifest, recommendation) == {"B"}


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_r2_hardware_that_no_node_has(mode):
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("Model_training", "A")],
        slowdowns=HELLO_SLOWDOWNS,
        workflows=[make_workflow(critical_action("hello", extraResources={"fpga": True}))],
    )
    manifest = workflow_pod("hello")
    recommendation = scenario.advise(manifest, mode)
    assert not recommendation.satisfiable
    assert not recommendation.nodes
    assert recommendation.affinity == {
        "nodeAffinity": {
            REQUIRED: {
                "nodeSelectorTerms": [{"matchExpressions": [{"key": "fpga", "operator": "In", "values": ["true"]}]}]
            }
        }
    }
    assert any(reason.rule == "unsatisfiable" and "hardware" in reason.sentence for reason in recommendation.reasons)
    assert not any(reason.rule == "interference" for reason in recommendation.reasons)
    assert may_run(scenario, manifest, recommendation) == set()


R4 = Scenario(
    [node("A"), node("B"), node("C")],
    pods=[running_pod("Model_training", "A"), running_pod("world", "C")],
    slowdowns=HELLO_SLOWDOWNS,
    workflows=[make_workflow(critical_action("hello"))],
)


def test_r4_interference_is_avoided_strictly():
    manifest = workflow_pod("hello")
    recommendation = R4.advise(manifest, "require")
    assert set(ranked_names(recommendation)) == {"B", "C"}
    assert may_run(R4, manifest, recommendation) == {"B", "C"}


def test_r4_interference_is_avoided_by_weight():
    manifest = workflow_pod("hello")
    recommendation = R4.advise(manifest)
    assert ranked_names(recommendation)[-1] == "A"
    assert REQUIRED not in str(recommendation.affinity)
    weights = preferences(R4, manifest, recommendation)
    assert weights["A"] < min(weights["B"], weights["C"])


def test_r5_not_enough_nodes():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("Model_training", "A"), *(running_pod("Model_training", "B", i) for i in range(3))],
        slowdowns=HELLO_SLOWDOWNS,
        workflows=[make_workflow(critical_action("hello"))],
    )
    manifest = workflow_pod("hello")
    recommendation = scenario.advise(manifest, "require")
    assert may_run(scenario, manifest, recommendation) == {"A", "B"}
    assert ranked_names(recommendation) == ["A", "B"]
    weights = preferences(scenario, manifest, recommendation)
    assert weights["A"] > weights["B"]
    assert any(reason.rule == "too_few" for reason in recommendation.reasons)


def test_r7_interference_counts_in_both_directions():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("checkout", "A"), running_pod("batch", "B")],
        slowdowns={
            ("checkout", "hello"): 0.6, ("batch", "hello"): 0.1, ("hello", "checkout"): 0.0, ("hello", "batch"): 0.0,
        },
        workflows=[
            make_workflow(
                {"name": "checkout", "annotations": {"importance": "High"}},
                {"name": "batch", "annotations": {"importance": "Low"}},
                name="shop",
            )
        ],
    )  # fmt: skip
    manifest = pod("hello")
    recommendation = scenario.advise(manifest)
    assert ranked_names(recommendation) == ["B", "A"]
    weights = preferences(scenario, manifest, recommendation)
    assert weights["B"] > weights["A"]


def test_importance_of_the_victim_changes_the_ranking():
    """A slowdown costs three times as much for a victim of importance High as for one of importance Low."""
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("x", "A"), running_pod("y", "B")],
        slowdowns={("x", "hello"): 0.3, ("y", "hello"): 0.2},
    )
    assert ranked_names(scenario.advise(pod("hello"))) == ["B", "A"]
    important = {"name": "y", "annotations": {"importance": "High"}}
    other = {"name": "x", "annotations": {"importance": "Low"}}
    weighted = replace(scenario, workflows=[make_workflow(important, other, name="v")])
    assert ranked_names(weighted.advise(pod("hello"))) == ["A", "B"]


def test_r9_unknown_function_prefers_an_empty_node():
    scenario = Scenario(
        [node("A"), node("B")], pods=[running_pod("other", "A")], functions=("other",), load={"A": 0.1, "B": 0.5}
    )
    manifest = pod("newf")
    recommendation = scenario.advise(manifest)
    assert ranked_names(recommendation) == ["B", "A"]
    weights = preferences(scenario, manifest, recommendation)
    assert weights["B"] > weights["A"]


def test_r10_unknown_function_joins_a_complementary_profile():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("crunch", "A"), running_pod("cache", "B")],
        profiles={"crunch": "cpu", "cache": "memory"},
        workflows=[make_workflow({"name": "newf", "performanceProfile": {"cpu": "high", "memory": "low"}})],
        load={"A": 0.4, "B": 0.4},
    )
    manifest = workflow_pod("newf")
    recommendation = scenario.advise(manifest)
    assert ranked_names(recommendation) == ["B", "A"]
    weights = preferences(scenario, manifest, recommendation)
    assert weights["B"] > weights["A"]


def test_r11_fastest_node_unless_it_is_full():
    scenario = Scenario(
        [node("slow", kind="T2"), node("fast", kind="T1")],
        medians={("hello", "T1"): 100.0, ("hello", "T2"): 150.0},
        load={"slow": 0.1, "fast": 0.7},
    )
    manifest = pod("hello", requests={"cpu": "2"})
    recommendation = scenario.advise(manifest)
    assert ranked_names(recommendation) == ["fast", "slow"]
    weights = preferences(scenario, manifest, recommendation)
    assert weights["fast"] > weights["slow"]
    full = replace(scenario, pods=[running_pod("other", "fast", cpu=7.0)])
    assert ranked_names(full.advise(manifest)) == ["slow"]


def test_r12_least_loaded_then_most_free():
    manifest = pod("hello")
    by_load = Scenario([node("A"), node("B")], functions=("hello",), load={"A": 0.6, "B": 0.2})
    assert ranked_names(by_load.advise(manifest)) == ["B", "A"]
    more = [node("A", cpu=8, memory=16 * GIB), node("B", cpu=16, memory=32 * GIB)]
    by_free = Scenario(more, functions=("hello",), load={"A": 0.3, "B": 0.3})
    recommendation = by_free.advise(manifest)
    assert ranked_names(recommendation) == ["B", "A"]
    weights = preferences(by_free, manifest, recommendation)
    assert weights["B"] > weights["A"]
    # Load comes first: the larger node does not make up for it.
    assert ranked_names(replace(by_free, load={"A": 0.2, "B": 0.6}).advise(manifest)) == ["A", "B"]


def test_r14_user_terms_are_preserved():
    user_affinity = {
        "nodeAffinity": {
            REQUIRED: {
                "nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]} for zone in ("a", "b")
                ]
            },
            PREFERRED: [
                {
                    "weight": 7,
                    "preference": {"matchExpressions": [{"key": "rack", "operator": "In", "values": ["r1"]}]},
                }
            ],
        },
        "podAntiAffinity": {
            PREFERRED: [
                {
                    "weight": 3,
                    "podAffinityTerm": {
                        "labelSelector": {"matchLabels": {"app": "mine"}},
                        "topologyKey": "kubernetes.io/hostname",
                    },
                }
            ]
        },
    }
    scenario = Scenario(
        [node("A", {"zone": "a", "disktype": "ssd"}), node("B", {"zone": "b"}), node("C", {"disktype": "ssd"})],
        slowdowns=HELLO_SLOWDOWNS,
        workflows=[make_workflow(critical_action("hello", extraResources={"diskType": "ssd"}))],
    )
    manifest = workflow_pod("hello", spec={"affinity": user_affinity, "nodeSelector": {"disktype": "ssd"}})
    recommendation = scenario.advise(manifest)
    disk = {"key": "disktype", "operator": "In", "values": ["ssd"]}
    assert recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"] == [
        {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}, disk]} for zone in ("a", "b")
    ]
    assert recommendation.affinity["nodeAffinity"][PREFERRED][0] == user_affinity["nodeAffinity"][PREFERRED][0]
    assert recommendation.affinity["podAntiAffinity"][PREFERRED][0] == user_affinity["podAntiAffinity"][PREFERRED][0]
    assert patched(manifest, recommendation)["spec"]["nodeSelector"] == {"disktype": "ssd"}
    assert may_run(scenario, manifest, recommendation) == {"A"}
    assert ranked_names(recommendation) == ["A"]


def test_r16_workflow_must_run_together():
    scenario = Scenario(
        [node("A"), node("B")], workflows=[make_workflow({"name": "a"}, {"name": "b"}, together="must")]
    )
    manifest = workflow_pod("a")
    recommendation = scenario.advise(manifest)
    first = patched(manifest, recommendation)
    assert first["metadata"]["labels"]["colocation.internal/function"] == "a"
    assert first["metadata"]["labels"]["colocation.internal/workflow"] == "w"
    [term] = recommendation.affinity["podAffinity"][REQUIRED]
    # The first pod matches its own term, so it can be scheduled.
    assert scheduler_oracle.selects(term, first["metadata"]["labels"])
    assert may_run(scenario, manifest, recommendation) == {"A", "B"}
    # Pod b can then run only on the node of pod a.
    bound = _with(pod_from_mapping(first), node="A", phase="Running", uid="u1")
    joined = replace(scenario, pods=[bound])
    manifest = workflow_pod("b")
    recommendation = joined.advise(manifest)
    assert ranked_names(recommendation) == ["A"]
    assert may_run(joined, manifest, recommendation) == {"A"}


def test_r16_workflow_must_run_apart():
    scenario = Scenario([node("A"), node("B")], workflows=[make_workflow({"name": "a"}, {"name": "b"}, apart="must")])
    manifest = workflow_pod("a")
    first = patched(manifest, scenario.advise(manifest))
    parted = replace(scenario, pods=[_with(pod_from_mapping(first), node="A", phase="Running", uid="u1")])
    manifest = workflow_pod("b")
    recommendation = parted.advise(manifest)
    assert ranked_names(recommendation) == ["B"]
    assert may_run(parted, manifest, recommendation) == {"B"}


@pytest.mark.parametrize(("how", "better"), [("together", "A"), ("apart", "B")])
def test_r16_workflow_should_run_together_or_apart(how, better):
    scenario = Scenario(
        [node("A"), node("B")],
        functions=("a", "b"),
        workflows=[make_workflow({"name": "a"}, {"name": "b"}, **{how: "should"})],
    )
    manifest = workflow_pod("a")
    first = patched(manifest, scenario.advise(manifest))
    with_a = replace(scenario, pods=[_with(pod_from_mapping(first), node="A", phase="Running", uid="u1")])
    manifest = workflow_pod("b")
    recommendation = with_a.advise(manifest)
    assert ranked_names(recommendation)[0] == better
    assert may_run(with_a, manifest, recommendation) == {"A", "B"}
    weights = preferences(with_a, manifest, recommendation)
    assert max(weights, key=weights.__getitem__) == better


def test_r17_workflow_of_another_cluster():
    scenario = replace(
        R4, workflows=[make_workflow(critical_action("hello", extraResources={"gpu": False}), cluster="c2")]
    )
    recommendation = scenario.advise(workflow_pod("hello"), "require")
    assert "podAntiAffinity" not in recommendation.affinity
    assert recommendation.cause == "other_cluster"
    assert any("c2" in reason.sentence and "c1" in reason.sentence for reason in recommendation.reasons)
    assert not any(reason.evidence for reason in recommendation.reasons)
    assert (
        "podAntiAffinity"
        in replace(scenario, workflows=[make_workflow(critical_action("hello"), cluster="c1")])
        .advise(workflow_pod("hello"), "require")
        .affinity
    )


def test_r18_observe_recommends_without_patching():
    recommendation = R4.advise(workflow_pod("hello"), "observe")
    assert recommendation.mode == "observe"
    assert recommendation.patch == ()
    assert recommendation.outcome == "unchanged"
    preferred = R4.advise(workflow_pod("hello"), "prefer")
    assert recommendation.affinity == preferred.affinity
    assert recommendation.nodes == preferred.nodes


def test_r19_stale_snapshot_applies_only_user_requirements():
    needed = critical_action("hello", extraResources={"diskType": "ssd"}, preferredResources={"gpu": True})
    scenario = Scenario(
        [node("A", {"disktype": "ssd"}), node("B", {"disktype": "ssd"}), node("C")],
        pods=[running_pod("Model_training", "A")],
        slowdowns=HELLO_SLOWDOWNS,
        workflows=[make_workflow(needed)],
        load={"A": 0.1, "B": 0.9},
        age=timedelta(hours=2),
    )
    recommendation = scenario.advise(workflow_pod("hello"), "require")
    ssd = {"matchExpressions": [{"key": "disktype", "operator": "In", "values": ["ssd"]}]}
    assert recommendation.affinity == {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [ssd]}}}
    assert recommendation.cause == "stale"
    fresh = replace(scenario, age=timedelta(minutes=59)).advise(workflow_pod("hello"), "require")
    assert fresh.cause == ""
    assert anti(fresh, REQUIRED)


def test_r19_age_is_measured_at_the_time_of_the_decision():
    view, policy = R4.view(), Policy(mode="prefer")
    request = R4.request(workflow_pod("hello"), policy, view)
    soon = recommend(request, view, policy, decision="d", at=NOW + timedelta(minutes=50))
    late = recommend(request, view, policy, decision="d", at=NOW + timedelta(minutes=60))
    assert (soon.cause, late.cause) == ("", "stale")


@pytest.mark.parametrize(
    "best",
    [
        node("A", ready=False),
        node("A", schedulable=False),
        node("A", taints=[Taint("dedicated", "NoSchedule", "db")]),
        node("A", taints=[Taint("dedicated", "NoExecute", "db")]),
        node("A", cpu=1.5),
        node("A", memory=GIB / 2),
    ],
    ids=["not ready", "cordoned", "tainted", "tainted for running pods", "too few cores", "too little memory"],
)
def test_r20_unusable_node_is_no_candidate(best):
    scenario = Scenario(
        [best, node("B"), node("C")],
        pods=[running_pod("Model_training", "B"), running_pod("Model_training", "C")],
        slowdowns=HELLO_SLOWDOWNS,
        workflows=[make_workflow(critical_action("hello"))],
    )
    manifest = workflow_pod("hello", requests={"cpu": "2", "memory": "1Gi"})
    for mode in ("prefer", "require"):
        recommendation = scenario.advise(manifest, mode)
        assert set(ranked_names(recommendation)) == {"B", "C"}
        assert not anti(recommendation, REQUIRED)  # A does not count as a remaining node.
    good = replace(scenario, nodes=[node("A"), *scenario.nodes[1:]])
    assert ranked_names(good.advise(manifest))[0] == "A"


def test_r20_requests_of_terminated_pods_do_not_count():
    occupying = running_pod("other", "A", cpu=7.0)
    scenario = Scenario(
        [node("A"), node("B")], pods=[occupying], functions=("hello", "other"), load={"A": 0.1, "B": 0.9}
    )
    manifest = pod("hello", requests={"cpu": "2"})
    assert ranked_names(scenario.advise(manifest)) == ["B"]
    ended = replace(scenario, pods=[_with(occupying, phase="Succeeded")])
    assert ranked_names(ended.advise(manifest))[0] == "A"


def test_r20_toleration_allows_a_tainted_node():
    scenario = Scenario([node("A", taints=[Taint("dedicated", "NoSchedule", "db")])], functions=("hello",))
    for toleration, allowed in (
        ({"key": "dedicated", "operator": "Equal", "value": "db", "effect": "NoSchedule"}, True),
        ({"key": "dedicated", "value": "db"}, True),
        ({"key": "dedicated", "operator": "Exists"}, True),
        ({"operator": "Exists"}, True),
        ({"key": "dedicated", "value": "web"}, False),
        ({"key": "dedicated", "value": "db", "effect": "NoExecute"}, False),
    ):
        recommendation = scenario.advise(pod("hello", spec={"tolerations": [toleration]}))
        assert recommendation.satisfiable is allowed, toleration


def test_assumed_pod_counts_until_it_is_bound():
    scenario = Scenario([node("A", cpu=4), node("B", cpu=4)], functions=("hello",), load={"A": 0.1, "B": 0.5})
    manifest = pod("hello", requests={"cpu": "3"})
    assert ranked_names(scenario.advise(manifest))[0] == "A"
    assumed = AssumedPods()
    assumed.add("ow", AssumedPod("d0", "A", "hello", {"cpu": 3.0, "pods": 1.0}))
    assert ranked_names(replace(scenario, assumed_pods=assumed.current()).advise(manifest)) == ["B"]
    bound = _with(running_pod("hello", "B", cpu=3.0), annotations={"colocation.internal/decision": "d0"})
    PendingPodTracker(assumed, Policy(), lambda _: "hello")(bound, exists=True)
    assert ranked_names(replace(scenario, assumed_pods=assumed.current(), pods=[bound]).advise(manifest)) == ["A"]


def _with(record, **changes):
    return type(record)(**{**{name: getattr(record, name) for name in record.__struct_fields__}, **changes})
