"""Required terms rest only on constraints that the advisor models, and node autoscalers can act on them."""

from dataclasses import replace

import jsonpatch
import pytest
from msgspec import structs

from pipeline.objects import pod_from_mapping
from pipeline.records import PodSelection, SelectorRequirement
from rules.recommend import Recommendation, recommend
from rules.runner_interface import RuleResults
from rules.view.policy_settings import Policy
from rules.view.view import load_view
from testbed.fakes.scenarios import (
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
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

HOST, INSTANCE_TYPE = "kubernetes.io/hostname", "node.kubernetes.io/instance-type"
REQUIRE = Policy(mode="require")
SCENARIO = Scenario(
    [node(name) for name in "abcd"],
    pods=[running_pod("guest/train", "a")],
    slowdowns={("guest/hello", "guest/train"): 0.8},
    workflows=[make_workflow(critical_action("hello"))],
)
TERM = {"labelSelector": {"matchLabels": {"app": "x"}}, "topologyKey": HOST}
HOST_PORT = {"containers": [{"name": "main", "ports": [{"containerPort": 8080, "hostPort": 8080}]}]}


def strengths(recommendation: Recommendation) -> set[str]:
    """Return whether the terms against the aggressor are required, preferred, or both."""
    anti_affinity = recommendation.affinity["podAntiAffinity"]
    return {strength for strength, terms in anti_affinity.items() if "train" in str(terms)}


def rejecting(key: str, value: str, where: str):
    """Return a running pod whose required anti-affinity rejects pods with a label."""
    term = PodSelection((SelectorRequirement(key, "In", (value,)),), HOST, ("ow",))
    return structs.replace(running_pod("guest/other", where), anti_affinity=(term,))


@pytest.mark.parametrize(
    "spec",
    [
        HOST_PORT,
        {"hostNetwork": True, "containers": [{"name": "main", "ports": [{"containerPort": 8080}]}]},
        {"initContainers": [{**HOST_PORT["containers"][0], "restartPolicy": "Always"}]},
        {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "on-a"}}]},
        {"volumes": [{"name": "data", "ephemeral": {}}]},
        {"volumes": [{"name": "data", "iscsi": {}}]},
        {"resourceClaims": [{"name": "device", "resourceClaimName": "on-a"}]},
        {"schedulerName": "volcano"},
        {"schedulingGates": [{"name": "example.com/queue"}]},
        {"runtimeClassName": "gvisor"},
        {"affinity": {"podAntiAffinity": {REQUIRED: [TERM]}}},
        {"topologySpreadConstraints": [{**TERM, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]},
    ],
    ids=str,
)
def test_unmodelled_constraint_makes_learned_terms_preferred(spec):
    recommendation = SCENARIO.advise(workflow_pod("hello", spec=spec), "require")
    assert strengths(recommendation) == {PREFERRED}
    assert "preferred_only" in {reason.rule for reason in recommendation.reasons}


def test_fields_that_the_api_server_adds_to_every_pod_do_not_prevent_required_terms():
    spec = {
        "schedulerName": "default-scheduler",
        "containers": [{"name": "main", "ports": [{"containerPort": 8080}]}],
        "volumes": [{"name": "kube-api-access-x7k2p", "projected": {}}],
    }
    assert strengths(SCENARIO.advise(workflow_pod("hello", spec=spec), "require")) == {REQUIRED}


def test_required_terms_are_withdrawn_if_another_webhook_adds_a_host_port():
    manifest = workflow_pod("hello")
    patched = jsonpatch.apply_patch(manifest, list(SCENARIO.advise(manifest, "require").patch))
    patched["spec"] |= HOST_PORT
    assert strengths(SCENARIO.advise(patched, "require")) == {PREFERRED}


def test_skipped_filter_makes_learned_terms_preferred():
    def skip_capacity(calls):
        return RuleResults(
            {name: call() for name, call in calls.items() if name != "capacity"}, {"capacity": "error"}
        )

    request = SCENARIO.request(workflow_pod("hello"), REQUIRE)
    assert strengths(recommend(request, SCENARIO.view(), REQUIRE, decision="d", runner=skip_capacity)) == {PREFERRED}


def test_snapshot_has_the_anti_affinity_of_running_pods():
    scenario = replace(SCENARIO, pods=[*SCENARIO.pods, *(rejecting("app", "x", name) for name in "bcd")])
    view = load_view(scenario.snapshot(), "c1", NOW)
    request = scenario.request(workflow_pod("hello", labels={"app": "x"}), REQUIRE, view)
    recommendation = recommend(request, view, REQUIRE, decision="d")
    assert ranked_names(recommendation) == ["a"]
    assert strengths(recommendation) == {PREFERRED}


def test_pods_of_another_function_that_the_terms_also_match_count():
    """The terms list the bare action name, which a pod of team/train may carry as its function label."""
    labels = {"openwhisk/namespace": "team", "openwhisk/action": "train", "colocation.internal/function": "train"}
    namesakes = [structs.replace(running_pod("team/train", name), labels=labels) for name in "bcd"]
    scenario = replace(SCENARIO, pods=[*SCENARIO.pods, *namesakes])
    assert strengths(scenario.advise(workflow_pod("hello"), "require")) == {PREFERRED}


@pytest.mark.parametrize(("occupied", "expected"), [("ab", REQUIRED), ("abc", PREFERRED)])
def test_last_node_is_left_open_for_later_pods_of_the_aggressor(occupied, expected):
    scenario = replace(SCENARIO, pods=[rejecting("openwhisk/action", "train", name) for name in occupied])
    assert strengths(scenario.advise(workflow_pod("hello"), "require")) == {expected}


@pytest.mark.parametrize(("spec", "labelled"), [({}, True), (HOST_PORT, False)])
def test_later_aggressor_with_unmodelled_constraint_gets_no_label_that_running_pods_reject(spec, labelled):
    scenario = replace(SCENARIO, pods=[rejecting("colocation.internal/function", "train", "b")])
    manifest = pod(annotations={"colocation.internal/action": "train"}, spec=spec)
    scenario = replace(scenario, slowdowns={("hello", "train"): 0.8})
    patched = jsonpatch.apply_patch(manifest, list(scenario.advise(manifest).patch))
    assert ("colocation.internal/function" in patched["metadata"]["labels"]) is labelled


def test_pod_is_not_sent_to_a_node_whose_pod_is_still_shrinking():
    def resizing(where: str, wanted: str, held: str, condition: dict):
        reported = {"name": "main", "allocatedResources": {"cpu": held}, "resources": {"requests": {"cpu": held}}}
        spec = {"nodeName": where, "containers": [{"name": "main", "resources": {"requests": {"cpu": wanted}}}]}
        status = {"conditions": [{**condition, "status": "True"}], "containerStatuses": [reported]}
        return pod_from_mapping({"metadata": {"name": where}, "spec": spec, "status": status})

    pods = [
        resizing("shrinking", "1", "3500m", {"type": "PodResizeInProgress"}),
        resizing("infeasible", "64", "1", {"type": "PodResizePending", "reason": "Infeasible"}),
    ]
    scenario = Scenario([node("shrinking", cpu=4), node("infeasible", cpu=4)], pods=pods)
    assert ranked_names(scenario.advise(pod(requests={"cpu": "2"}))) == ["infeasible"]


def gpu_cluster(labels: dict[str, str], wanted: bool = True) -> Scenario:
    """Return a GPU node, another of its type whose device plugin has not registered yet, and a node without a GPU."""
    nodes = [
        node("ready", {**labels, INSTANCE_TYPE: "g1"}, **{"nvidia.com/gpu": 1.0}),
        node("starting", {**labels, INSTANCE_TYPE: "g1"}),
        node("plain", {**labels, INSTANCE_TYPE: "m1"}),
    ]
    return Scenario(nodes, workflows=[make_workflow({"name": "hello", "extraResources": {"gpu": wanted}})])


@pytest.mark.parametrize(("wanted", "operator"), [(True, "In"), (False, "NotIn")])
def test_karpenter_gets_instance_types_and_no_node_names(wanted, operator):
    scenario = gpu_cluster({"karpenter.sh/nodepool": "default"}, wanted)
    scenario = replace(scenario, nodes=[*scenario.nodes, structs.replace(scenario.nodes[0], name="second")])
    node_affinity = (
        replace(scenario, load={"ready": 0.1, "second": 0.9}).advise(workflow_pod("hello")).affinity["nodeAffinity"]
    )
    expression = {"key": INSTANCE_TYPE, "operator": operator, "values": ["g1"]}
    assert node_affinity == {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [expression]}]}}


def test_node_names_in_a_required_term_give_a_warning_if_there_is_an_autoscaler():
    autoscaler = structs.replace(running_pod("x", "plain"), labels={"app": "cluster-autoscaler"})
    for pods in ([], [autoscaler]):
        recommendation = replace(gpu_cluster({}), pods=pods).advise(workflow_pod("hello"))
        assert HOST in str(recommendation.affinity["nodeAffinity"][REQUIRED])
        assert any("will not add a node" in reason.sentence for reason in recommendation.reasons) is bool(pods)


def test_all_nodes_with_the_hardware_are_named_if_the_pod_may_need_a_particular_one():
    nodes = [node(f"n{number}", **{"nvidia.com/gpu": float(number % 2)}) for number in range(420)]
    scenario = Scenario(nodes, workflows=[make_workflow({"name": "hello", "extraResources": {"gpu": True}})])
    for spec, expected in (({}, 50), (HOST_PORT, 210)):
        affinity = scenario.advise(workflow_pod("hello", spec=spec)).affinity
        assert sum(scheduler_oracle.admits(affinity, candidate) for candidate in nodes) == expected
