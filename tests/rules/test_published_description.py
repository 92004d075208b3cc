"""One test for each statement in the published description of data collection and rule generation, in its order.

The statements about interception are in `tests/colocation_advisor/server/webhook/test_published_interception.py`.
"""

from dataclasses import replace
from typing import Any

import jsonpatch
import pytest
import yaml
from msgspec import structs

from pipeline.objects import workflow_from_mapping
from rules.recommend import Recommendation
from rules.view.policy_settings import Policy
from testbed.fakes.scenarios import (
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

POLICY = Policy(mode="prefer")
SLOWDOWNS = {("hello", "Model_training"): 0.8}
GPU_SSD = {"gpu": "yes", "disktype": "ssd"}


def node_terms(recommendation: Recommendation, strength: str) -> Any:
    return (recommendation.affinity.get("nodeAffinity") or {}).get(strength)


def avoided_actions(recommendation: Recommendation, strength: str) -> set[str]:
    """Return the actions that required or preferred anti-affinity selects by OpenWhisk's label."""
    terms = (recommendation.affinity.get("podAntiAffinity") or {}).get(strength) or []
    return {
        value
        for term in terms
        for expression in term.get("podAffinityTerm", term)["labelSelector"]["matchExpressions"]
        if expression["key"] == "openwhisk/action"
        for value in expression.get("values", [])
    }


def weights(scenario: Scenario, manifest: Any, recommendation: Recommendation) -> dict[str, int]:
    """Return each node's sum of preferred weights, according to the scheduler oracle."""
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    return {
        candidate.name: scheduler_oracle.preference_score(result, candidate, scenario.nodes, scenario.pods)
        for candidate in scenario.nodes
    }


# -- in short


def test_nodes_without_interference_are_selected():
    scenario = Scenario([node("A"), node("B")], pods=[running_pod("Model_training", "A")], slowdowns=SLOWDOWNS)
    assert ranked_names(scenario.advise(pod("hello"))) == ["B", "A"]


def test_lowest_latency_with_the_same_co_runners_wins_among_nodes_with_the_hardware():
    scenario = Scenario(
        [node("A", GPU_SSD), node("B", GPU_SSD), node("C")],
        pods=[running_pod("world", "A"), running_pod("world", "B")],
        co_runner_medians={
            ("hello", "A", ("world",)): 90.0,
            ("hello", "B", ("world",)): 60.0,
            ("hello", "A", ()): 10.0,
        },
        medians={("hello", "t1"): 50.0},
        workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}))],
    )
    recommendation = scenario.advise(workflow_pod("hello"))
    assert ranked_names(recommendation) == ["B", "A"]
    assert "median 60 ms on this node with its current neighbours" in recommendation.nodes[0].reasons


def test_least_loaded_node_is_selected_without_history():
    scenario = Scenario([node("A"), node("B")], functions=("hello",), load={"A": 0.7, "B": 0.2})
    assert ranked_names(scenario.advise(pod("hello"))) == ["B", "A"]


def test_node_with_most_free_resources_is_selected_without_history_or_load():
    scenario = Scenario([node("A", cpu=4), node("B", cpu=16)], functions=("hello",))
    assert ranked_names(scenario.advise(pod("hello"))) == ["B", "A"]
    occupied = replace(scenario, pods=[running_pod("other", "B", cpu=15.0)], functions=("hello", "other"))
    assert ranked_names(occupied.advise(pod("hello"))) == ["A", "B"]


def test_pod_is_updated_with_the_rules():
    scenario = Scenario([node("A"), node("B")], pods=[running_pod("Model_training", "A")], slowdowns=SLOWDOWNS)
    manifest = pod("hello")
    recommendation = scenario.advise(manifest)
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    assert_valid_pod(result)
    assert result["spec"]["affinity"] == recommendation.affinity
    assert result["spec"]["containers"] == manifest["spec"]["containers"]


# -- data collection


def test_workflow_annotation_names_the_workflow():
    workflows = [make_workflow(critical_action("hello"), name="w"), make_workflow({"name": "hello"}, name="v")]
    scenario = Scenario([node("A")], workflows=workflows)
    assert scenario.request(pod(annotations={"workflow": "w"}), POLICY).constraints.strict
    assert not scenario.request(pod(annotations={"workflow": "v"}), POLICY).constraints.strict


def test_workflow_of_the_pod_is_read():
    named = pod(annotations={"workflow": "w"})
    assert Scenario([node("A")], workflows=[make_workflow({"name": "hello"})]).advise(named).function == "hello"
    assert any("was not found" in reason.sentence for reason in Scenario([node("A")]).advise(named).reasons)


def test_workflow_stores_the_order_of_its_functions_and_annotations():
    read = workflow_from_mapping(yaml.safe_load(CODE_1))
    ids = {action.id: action.name for action in read.actions}
    assert [ids[item] for item in read.order] == ["hello", "world"]
    assert read.annotations["version"] == "1"


@pytest.mark.parametrize(("strength", "expected"), [("must", "A"), ("should", "AB")])
def test_functions_of_a_workflow_must_or_should_run_on_one_node(strength, expected):
    scenario = Scenario(
        [node("A"), node("B")], pods=[_workflow_member("a", "A")], functions=("a", "b"),
        workflows=[make_workflow({"name": "a"}, {"name": "b"}, together=strength)],
    )  # fmt: skip
    recommendation = scenario.advise(workflow_pod("b"))
    assert ranked_names(recommendation) == list(expected)


@pytest.mark.parametrize(("strength", "expected"), [("must", "B"), ("should", "BA")])
def test_functions_of_a_workflow_must_or_should_run_on_different_nodes(strength, expected):
    scenario = Scenario(
        [node("A"), node("B")], pods=[_workflow_member("a", "A")], functions=("a", "b"),
        workflows=[make_workflow({"name": "a"}, {"name": "b"}, apart=strength)],
    )  # fmt: skip
    recommendation = scenario.advise(workflow_pod("b"))
    assert ranked_names(recommendation) == list(expected)


def test_interference_applies_only_to_workflows_of_this_cluster():
    scenario = Scenario([node("A"), node("B")], pods=[running_pod("Model_training", "A")], slowdowns=SLOWDOWNS)
    here = replace(scenario, workflows=[make_workflow(critical_action("hello"), cluster="c1")]).advise(
        workflow_pod("hello")
    )
    elsewhere = replace(scenario, workflows=[make_workflow(critical_action("hello"), cluster="c2")]).advise(
        workflow_pod("hello")
    )
    assert avoided_actions(here, PREFERRED) == {"Model_training"}
    assert avoided_actions(elsewhere, PREFERRED) == set()
    assert elsewhere.cause == "other_cluster"


def test_goal_performance_minimises_interference():
    scenario = Scenario(
        [node("A"), node("B"), node("C")],
        pods=[
            running_pod("Model_training", "A"),
            running_pod("light", "B"),
            running_pod("light", "C"),
            running_pod("light", "C", 1),
        ],
        slowdowns={**SLOWDOWNS, ("hello", "light"): 0.1},
        workflows=[make_workflow({"name": "hello", "annotations": {"optimizationGoal": "Performance"}})],
    )
    assert ranked_names(scenario.advise(workflow_pod("hello"))) == ["B", "C", "A"]


def test_extra_resources_filter_nodes_and_become_node_affinity():
    scenario = Scenario(
        [node("A", GPU_SSD), node("B")], workflows=[make_workflow({"name": "hello", "extraResources": {"gpu": True}})]
    )
    recommendation = scenario.advise(workflow_pod("hello"))
    assert ranked_names(recommendation) == ["A"]
    assert node_terms(recommendation, REQUIRED) == {
        "nodeSelectorTerms": [{"matchExpressions": [{"key": "gpu", "operator": "In", "values": ["yes"]}]}]
    }


def test_node_without_a_gpu_is_not_considered():
    scenario = Scenario(
        [node("A", {"gpu": "yes"}), node("B"), node("C", {"gpu": "no"})],
        pods=[running_pod("Model_training", "A")],
        slowdowns=SLOWDOWNS,
        workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}))],
        load={"A": 0.9, "B": 0.0, "C": 0.0},
    )
    for mode in ("prefer", "require"):
        recommendation = scenario.advise(workflow_pod("hello"), mode)
        assert ranked_names(recommendation) == ["A"]
        assert REQUIRED not in (recommendation.affinity.get("podAntiAffinity") or {}), (
            "the only candidate stays allowed"
        )


def test_nodes_with_the_hardware_are_the_candidates():
    scenario = Scenario(
        [node("A", GPU_SSD), node("B", {"gpu": "yes"}), node("C", GPU_SSD)],
        workflows=[make_workflow({"name": "hello", "extraResources": {"gpu": True, "diskType": "ssd"}})],
    )
    assert set(ranked_names(scenario.advise(workflow_pod("hello")))) == {"A", "C"}


def test_currently_running_functions_are_checked_for_interference():
    scenario = Scenario([node("A"), node("B")], slowdowns=SLOWDOWNS, functions=("hello",), load={"A": 0.1, "B": 0.5})
    assert ranked_names(scenario.advise(pod("hello"))) == ["A", "B"]
    later = replace(scenario, pods=[running_pod("Model_training", "A")])
    assert ranked_names(later.advise(pod("hello"))) == ["B", "A"]


def test_high_importance_discards_nodes_with_aggressors():
    scenario = Scenario(
        [node("A"), node("B")], pods=[running_pod("Model_training", "A")], slowdowns=SLOWDOWNS,
        workflows=[make_workflow(critical_action("hello"))],
    )  # fmt: skip
    manifest = workflow_pod("hello")
    recommendation = scenario.advise(manifest, "require")
    assert ranked_names(recommendation) == ["B"]
    assert avoided_actions(recommendation, REQUIRED) == {"Model_training"}
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    assert not scheduler_oracle.may_run(result, scenario.nodes[0], scenario.nodes, scenario.pods)


def test_interference_is_minimised_if_too_few_nodes_remain():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[
            running_pod("Model_training", "A"),
            running_pod("Model_training", "B"),
            running_pod("Model_training", "B", 1),
        ],
        slowdowns=SLOWDOWNS,
        workflows=[make_workflow(critical_action("hello"))],
    )
    recommendation = scenario.advise(workflow_pod("hello"), "require")
    assert ranked_names(recommendation) == ["A", "B"]
    assert avoided_actions(recommendation, REQUIRED) == set()
    assert avoided_actions(recommendation, PREFERRED) == {"Model_training"}


@pytest.mark.parametrize("importance", ["Medium", "Low", None])
def test_lower_importance_minimises_interference_by_weight(importance):
    annotations = {"optimizationGoal": "Performance"} | ({"importance": importance} if importance else {})
    scenario = Scenario(
        [node("none"), node("low"), node("high")],
        pods=[running_pod("light", "low"), running_pod("Model_training", "high")],
        slowdowns={**SLOWDOWNS, ("hello", "light"): 0.1},
        workflows=[make_workflow({"name": "hello", "annotations": annotations})],
    )
    manifest = workflow_pod("hello")
    recommendation = scenario.advise(manifest, "require")
    assert ranked_names(recommendation) == ["none", "low", "high"]
    totals = weights(scenario, manifest, recommendation)
    assert totals["none"] > totals["low"] > totals["high"]
    assert avoided_actions(recommendation, REQUIRED) == set()


def test_declared_profile_is_used_without_history():
    declared = {"name": "newf", "performanceProfile": {"cpu": "high", "memory": "low"}}
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("crunch", "A"), running_pod("cache", "B")],
        profiles={"crunch": "cpu", "cache": "memory"},
        workflows=[make_workflow(declared)],
    )
    assert ranked_names(scenario.advise(workflow_pod("newf"))) == ["B", "A"]
    other = {"name": "newf", "performanceProfile": {"cpu": "low", "memory": "high"}}
    assert ranked_names(replace(scenario, workflows=[make_workflow(other)]).advise(workflow_pod("newf"))) == [
        "A",
        "B",
    ]


def test_new_function_runs_alone_first():
    scenario = Scenario(
        [node("A"), node("B")], pods=[running_pod("cache", "A")], profiles={"cache": "memory"},
        workflows=[make_workflow({"name": "newf", "performanceProfile": {"cpu": "high"}})], load={"A": 0.1, "B": 0.8},
    )  # fmt: skip
    recommendation = scenario.advise(workflow_pod("newf"))
    assert ranked_names(recommendation) == ["B", "A"]
    assert any("alone" in reason.sentence for reason in recommendation.reasons if reason.rule == "unknown")


def test_new_function_joins_another_profile_if_no_node_is_empty():
    scenario = Scenario(
        [node("A"), node("B"), node("C")],
        pods=[
            running_pod("crunch", "A"),
            running_pod("cache", "B"),
            running_pod("send", "C"),
            running_pod("send", "C", 1),
        ],
        profiles={"crunch": "cpu", "cache": "memory", "send": "network"},
        workflows=[
            make_workflow({"name": "newf", "performanceProfile": {"cpu": "high", "memory": "low", "network": "low"}})
        ],
    )
    assert ranked_names(scenario.advise(workflow_pod("newf")))[-1] == "A"


def test_learned_interference_replaces_the_profile():
    """The profile favours B, but the model shows that only the function on B interferes."""
    declared = {"name": "newf", "performanceProfile": {"cpu": "high", "memory": "low"}}
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("crunch", "A"), running_pod("cache", "B")],
        profiles={"crunch": "cpu", "cache": "memory"},
        workflows=[make_workflow(declared)],
    )
    assert ranked_names(scenario.advise(workflow_pod("newf"))) == ["B", "A"]
    learned = replace(scenario, slowdowns={("newf", "cache"): 0.5, ("newf", "crunch"): 0.0})
    recommendation = learned.advise(workflow_pod("newf"))
    assert ranked_names(recommendation) == ["A", "B"]
    assert not any(reason.rule == "unknown" for reason in recommendation.reasons)


# -- rules generator


def test_hardware_is_required_or_preferred_as_declared():
    nodes = [node("A", {**GPU_SSD}), node("B", {"gpu": "yes"}), node("C", {"disktype": "ssd"})]
    action = {"name": "hello", "extraResources": {"gpu": True}, "preferredResources": {"diskType": "ssd"}}
    scenario = Scenario(nodes, workflows=[make_workflow(action)])
    manifest = workflow_pod("hello")
    recommendation = scenario.advise(manifest)
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    assert {
        candidate.name for candidate in nodes if scheduler_oracle.admits(result["spec"]["affinity"], candidate)
    } == {"A", "B"}
    totals = weights(scenario, manifest, recommendation)
    assert totals["A"] > totals["B"]


def test_absence_of_hardware_can_be_required():
    scenario = Scenario(
        [node("A", {"gpu": "yes"}), node("B")],
        workflows=[make_workflow({"name": "hello", "extraResources": {"gpu": False}})],
    )
    manifest = workflow_pod("hello")
    recommendation = scenario.advise(manifest)
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    assert {
        candidate.name
        for candidate in scenario.nodes
        if scheduler_oracle.admits(result["spec"]["affinity"], candidate)
    } == {"B"}


def test_candidates_are_translated_to_node_affinity():
    """The nodes are selected by name, because no label separates them."""
    scenario = Scenario(
        [node(name) for name in "ABCD"], functions=("hello",), load={"A": 0.9, "B": 0.1, "C": 0.9, "D": 0.1}
    )
    recommendation = scenario.advise(pod("hello"))
    terms = [
        (term["weight"], expression["key"], expression["operator"], *expression["values"])
        for term in node_terms(recommendation, PREFERRED)
        for expression in term["preference"]["matchFields"]
        if expression["operator"] == "In"
    ]
    [weight] = {weight for weight, *_ in terms}
    assert terms == [(weight, "metadata.name", "In", name) for name in "BD"]
    assert ranked_names(recommendation)[:2] == ["B", "D"]


def test_interference_becomes_pod_anti_affinity():
    scenario = Scenario(
        [node("A"), node("B")], slowdowns={**SLOWDOWNS, ("hello", "quiet"): 0.0}, functions=("hello",)
    )
    recommendation = scenario.advise(pod("hello"))
    assert avoided_actions(recommendation, PREFERRED) == {"Model_training"}
    [explanation] = [reason for reason in recommendation.reasons if reason.rule == "interference"]
    assert explanation.evidence is not None and explanation.evidence.aggressor == "Model_training"


def test_together_and_apart_become_pod_affinity_and_anti_affinity():
    actions = ({"name": "a"}, {"name": "b"}, {"name": "c"})
    workflow = make_workflow(*actions, together="should: a, b", apart="must: a, c")
    recommendation = Scenario([node("A"), node("B")], workflows=[workflow]).advise(workflow_pod("a"))
    assert recommendation.affinity["podAffinity"][PREFERRED]
    assert REQUIRED not in recommendation.affinity["podAffinity"]
    key = "colocation.internal/function"
    required = recommendation.affinity["podAntiAffinity"][REQUIRED]
    assert {"key": key, "operator": "In", "values": ["c"]} in required[0]["labelSelector"]["matchExpressions"]


# -- Code 1 and Code 2, with corrected indentation and a quoted "yes"

CODE_1 = """
apiVersion: wp5.physics-faas.eu/v1alpha1
kind: Workflow
metadata:
  name: hello-sequence
  namespace: ow
  annotations:
    id: "19fe4293742e0b2c"
    version: "1"
    cluster: c1
spec:
  execution: NativeSequence
  listOfActions:
    - id: 339d2ef8b0b29795
    - id: 3a807141f16764a5
  native: true
  platform: openWhisk
  type: flow
  actions:
    - name: hello
      description: "hello"
      id: 339d2ef8b0b29795
      version: 1.0.0
      runtime: nodejs
      annotations:
        optimizationGoal: Performance
        importance: "High"
      resources:
        limits:
          memory: 128
        requests:
          cpu: 1
          memory: 128
      extraResources:
        gpu: true
        diskType: ssd
      performanceProfile:
        cpu: medium
        memory: low
        networkTransmitted: low
    - name: world
      description: "world"
      version: 1.0.0
      id: 3a807141f16764a5
      runtime: nodejs
      resources:
        limits:
          memory: 256
"""
CODE_2 = """
apiVersion: v1
kind: Pod
metadata:
  name: wskowdev-invoker-00-1-guest-hello
spec:
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions:
              - key: disktype
                operator: In
                values: [ssd]
              - key: gpu
                operator: In
                values: ["yes"]
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - labelSelector:
            matchExpressions:
              - key: openwhisk/action
                operator: In
                values: [Model_training]
          topologyKey: topology.kubernetes.io/zone
  containers:
    - name: wskowdev-invoker-00-3278-guest-hello
      image: "gkousiou/NodeREDhelloaction"
"""


def _zoned(name: str, zone: str, **labels: str) -> Any:
    return node(name, {"topology.kubernetes.io/zone": zone, **labels})


def test_code_1_and_code_2():
    """The workflow of Code 1 produces the affinity of Code 2, in mode require and with zones as domains."""
    scenario = Scenario(
        [_zoned("A", "z1", **GPU_SSD), _zoned("B", "z2", **GPU_SSD), _zoned("C", "z1")],
        pods=[running_pod("Model_training", "C")],
        slowdowns=SLOWDOWNS,
        workflows=[yaml.safe_load(CODE_1)],
    )
    published = yaml.safe_load(CODE_2)
    bare = {**published, "spec": {"containers": published["spec"]["containers"]}}
    manifest = {**bare, "metadata": {**bare["metadata"], "annotations": {"workflow": "hello-sequence"}}}
    topology = {"topology_key": "topology.kubernetes.io/zone"}
    recommendation = scenario.advise(manifest, "require", **topology)
    assert recommendation.function == "hello"
    affinity = published["spec"]["affinity"]
    [term] = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    [wanted] = affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert sorted(term["matchExpressions"], key=lambda item: item["key"]) == wanted["matchExpressions"]
    [apart] = affinity["podAntiAffinity"][REQUIRED]
    assert apart in recommendation.affinity["podAntiAffinity"][REQUIRED]
    assert ranked_names(recommendation) == ["B"], "A shares its zone with Model_training"
    # The sequence prefers its functions together, as the comment in Code 1 says.
    assert any("native sequence" in reason.sentence for reason in recommendation.reasons)
    together = [
        term["podAffinityTerm"]["labelSelector"] for term in recommendation.affinity["podAffinity"][PREFERRED]
    ]
    assert {"key": "colocation.internal/function", "operator": "In", "values": ["hello", "world"]} in together[0][
        "matchExpressions"
    ]
    assert REQUIRED not in recommendation.affinity["podAffinity"]
    # By default each node is its own domain, so A is allowed too.
    by_node = scenario.advise(manifest, "require")
    assert set(ranked_names(by_node)) == {"A", "B"}
    assert_valid_pod(jsonpatch.apply_patch(manifest, list(recommendation.patch)))


def _workflow_member(action: str, where: str) -> Any:
    """Return a running pod of workflow w, with the labels and the decision ID from its admission."""
    labels = {"colocation.internal/function": action, "colocation.internal/workflow": "w"}
    return structs.replace(
        running_pod(action, where), labels=labels, annotations={"colocation.internal/decision": "d"}
    )
