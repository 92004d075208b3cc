"""Building a request: the pod's function, its workflow's constraints, and the reasons to skip a pod."""

from pathlib import Path

import jsonpatch
import pytest
import yaml

from pipeline.objects import pod_from_mapping, workflow_from_mapping
from rules.framework.workflow_annotations import find_action_groups
from rules.view.labels import is_valid_label_key, is_valid_label_value, label_value
from rules.view.policy_settings import Policy
from testbed.fakes.scenarios import Scenario, critical_action, make_workflow, node, pod, workflow_pod

POLICY = Policy(mode="prefer")
FUNCTIONS = (
    "guest/video-processing",
    "guest/hello",
    "team/hello",
    "guest/pack/tool",
    "whisk/a.b",
    "whisk/ab",
    "bare",
)


def make_request(manifest, **scenario_fields):
    return Scenario([node("A")], **{"functions": FUNCTIONS, **scenario_fields}).request(manifest, POLICY)


def named_pod(name, **metadata):
    return pod(**{"name": name, **metadata})


def owned_pod(kind, name):
    owner = {"kind": kind, "name": name, "apiVersion": "apps/v1", "uid": "u", "controller": True}
    return named_pod("p-1", ownerReferences=[owner])


def test_pod_name_identifies_the_function_at_creation(real: Path):
    created, prewarm, initialised = yaml.safe_load_all((real / "ow_action_pod_reconstructed.yaml").read_text())
    request = make_request(created)
    assert (request.identity.name, request.identity.named_by) == ("guest/video-processing", "name")
    assert request.skip_reason == ""
    assert make_request(prewarm).skip_reason == "prewarm"
    initialised["spec"].pop("nodeName")
    request = make_request(initialised)
    assert (request.identity.name, request.identity.named_by) == ("guest/video-processing", "labels")


def test_ambiguous_pod_name_identifies_no_function():
    request = make_request(named_pod("ow-invoker-00-3-whisk-ab"))
    assert request.identity.name == ""
    assert set(request.identity.ambiguous) == {"whisk/a.b", "whisk/ab"}
    manifest = named_pod("ow-invoker-00-3-whisk-ab")
    recommendation = Scenario([node("A")], functions=FUNCTIONS).advise(manifest)
    assert any("is ambiguous" in reason.sentence for reason in recommendation.reasons)
    assert (
        "colocation.internal/function"
        not in jsonpatch.apply_patch(manifest, list(recommendation.patch))["metadata"]["labels"]
    )


@pytest.mark.parametrize(
    ("manifest", "function", "source"),
    [
        (pod("guest/hello"), "guest/hello", "labels"),
        (pod("guest/tool"), "guest/pack/tool", "labels"),
        (pod("hello"), "hello", "labels"),  # Two functions have this action, so neither is chosen.
        (pod("guest/unheard"), "guest/unheard", "labels"),
        (named_pod("x-invoker-1-9-guest-hello"), "guest/hello", "name"),
        (named_pod("x-invoker-1-9-guest-bare"), "bare", "name"),
        (named_pod("x-invoker-1-9-guest-unheard"), "", ""),
        (owned_pod("StatefulSet", "bare"), "bare", "owner"),
        (owned_pod("ReplicaSet", "bare-7d4b9c6f5"), "bare", "owner"),
        (owned_pod("Job", "bare-28361400"), "bare", "owner"),
        (owned_pod("StatefulSet", "bare-7d4b9c6f5"), "", ""),
        (named_pod("just-a-pod"), "", ""),
    ],
)  # fmt: skip
def test_source_of_the_function_name(manifest, function, source):
    request = make_request(manifest)
    assert (request.identity.name, request.identity.named_by) == (function, source)


def test_workflow_identifies_the_action():
    fields = {"workflows": [make_workflow({"name": "video-processing"}, {"name": "hello"})]}
    assert make_request(workflow_pod("video-processing"), **fields).identity.name == "guest/video-processing"
    # Two namespaces have an action hello. The pod's label or name selects one.
    assert make_request(workflow_pod("hello"), **fields).identity.ambiguous == ("guest/hello", "team/hello")
    labelled = workflow_pod("hello", labels={"openwhisk/namespace": "team"})
    assert make_request(labelled, **fields).identity.name == "team/hello"
    assert make_request(workflow_pod("hello", name="x-inv-0-1-team-hello"), **fields).identity.name == "team/hello"
    # Without the action annotation, the pod's name selects the action.
    by_name = pod(name="x-inv-0-1-team-hello", annotations={"workflow": "w"})
    assert make_request(by_name, **fields).identity.name == "team/hello"
    alone = {"workflows": [make_workflow({"name": "video-processing"})]}
    assert make_request(pod(annotations={"workflow": "w"}), **alone).identity.name == "guest/video-processing"


def test_missing_workflow_is_reported():
    request = make_request(workflow_pod("hello", workflow="gone"))
    assert request.identity.named_by == "annotation", "the annotation names the action even without the workflow"
    assert (
        make_request(workflow_pod("hello"), workflows=[make_workflow({"name": "hello"})]).identity.named_by
        == "workflow"
    )
    assert request.identity.workflow_missing
    recommendation = Scenario([node("A")]).advise(workflow_pod("hello", workflow="gone"))
    assert any("gone was not found" in reason.sentence for reason in recommendation.reasons)


def test_workflow_constraints():
    action = critical_action(
        "bare",
        extraResources={"gpu": True},
        preferredResources={"diskType": "ssd"},
        performanceProfile={"cpu": "medium", "memory": "low", "networkTransmitted": "low", "networkReceived": "high"},
        usesService="redis",
    )
    request = make_request(workflow_pod("bare"), workflows=[make_workflow(action)])
    assert (request.constraints.goal, request.constraints.importance, request.constraints.strict) == (
        "performance",
        3,
        True,
    )
    assert request.constraints.required_resources == {"gpu": True}
    assert request.constraints.preferred_resources == {"diskType": "ssd"}
    assert request.constraints.profile == {"cpu": 1, "memory": 0, "network": 2}
    assert request.constraints.services == ("redis",)


@pytest.mark.parametrize(("level", "weight"), [("High", 3), ("MEDIUM", 2), ("low", 1), (None, 2)])
def test_importance(level, weight):
    annotations = {"importance": level} if level else {}
    request = make_request(
        workflow_pod("bare"), workflows=[make_workflow({"name": "bare", "annotations": annotations})]
    )
    assert request.constraints.importance == weight


@pytest.mark.parametrize(
    ("goal", "level", "service"),
    [
        ("optimizationGoal", "importance", "usesService"),
        ("optimizationgoal", "Importance", "usesservice"),
        ("optimization-goal", "IMPORTANCE", "uses-service"),
        ("optimization_goal", "physics-faas.eu/importance", "physics-faas.eu/usesService"),
    ],
)
@pytest.mark.parametrize("on_workflow", [False, True])
def test_spellings_of_annotation_keys(goal, level, service, on_workflow):
    annotations = {goal: " Performance", level: "High ", service: "redis"}
    workflow = (
        make_workflow({"name": "hello"}, **annotations)
        if on_workflow
        else make_workflow({"name": "hello", "annotations": annotations})
    )
    request = Scenario([node("A")], workflows=[workflow]).request(workflow_pod("hello"), Policy())
    assert (request.constraints.strict, request.constraints.services) == (True, ("redis",))


def test_workflow_annotations_apply_to_its_actions():
    on_workflow = make_workflow({"name": "bare"}, optimizationGoal="Performance", importance="High")
    assert make_request(workflow_pod("bare"), workflows=[on_workflow]).constraints.strict


@pytest.mark.parametrize(
    ("manifest", "reason"),
    [
        (owned_pod("DaemonSet", "d"), "daemonset"),
        (named_pod("x", annotations={"kubernetes.io/config.mirror": "abc"}), "mirror"),
        (pod(spec={"nodeName": "A"}), "pinned"),
        (named_pod("x", namespace="kube-system"), "namespace"),
        (named_pod("x", labels={"colocation.internal/ignore": ""}), "ignored"),
        (named_pod("x", labels={"app.kubernetes.io/name": "colocation-advisor"}), "own"),
        (named_pod("x-invoker-00-7-prewarm-nodejs14"), "prewarm"),
        (named_pod("x-invoker-00-7-prewarm-nodejs14", labels={"openwhisk/action": "hello"}), ""),
        (named_pod("x", labels={"user-action-pod": "true"}), ""),
    ],
)  # fmt: skip
def test_skip_reasons(manifest, reason):
    request = make_request(manifest)
    assert request.skip_reason == reason
    recommendation = Scenario([node("A"), node("B", cpu=16)], functions=FUNCTIONS).advise(manifest, "require")
    assert (recommendation.outcome == "skipped") is bool(reason)
    assert bool(recommendation.patch) is not bool(reason)


def test_mode_comes_from_annotation_then_namespace_then_default():
    policy = Policy(mode="observe", namespaces={"ow": "require"})
    scenario = Scenario([node("A")])
    assert scenario.request(pod("f", namespace="other"), policy).mode == "observe"
    assert scenario.request(pod("f"), policy).mode == "require"
    annotated = pod("f", annotations={"colocation.internal/mode": "prefer"})
    assert scenario.request(annotated, policy).mode == "prefer"
    wrong = pod("f", annotations={"colocation.internal/mode": "everything"})
    assert scenario.request(wrong, policy).mode == "require"


# -- labels


def test_label_values():
    assert label_value("Model_training") == "Model_training"
    # printf guest/hello | sha256sum
    assert label_value("guest/hello") == "h-cde346edbc694efb29082e63244f1f2ab129daa3"
    assert label_value("x" * 64).startswith("h-") and len(label_value("x" * 64)) == 42
    assert label_value("-x").startswith("h-")
    assert label_value("").startswith("h-")


@pytest.mark.parametrize(
    ("key", "valid"),
    [
        ("gpu", True),
        ("a.b/gpu_1", True),
        ("A/gpu", False),
        ("a/b/c", False),
        ("", False),
        ("a b", False),
        ("/x", False),
        ("x" * 63, True),
        ("x" * 64, False),
    ],
)
def test_label_keys(key, valid):
    assert is_valid_label_key(key) is valid


def test_valid_label_values():
    assert (
        is_valid_label_value("")
        and is_valid_label_value("a.b-c_D")
        and not is_valid_label_value("a.")
        and not is_valid_label_value("a/b")
    )


# -- together and apart


def groups_of(workflow, action):
    read = workflow_from_mapping(workflow)
    [chosen] = [item for item in read.actions if item.name == action]
    return [(group.apart, group.required, group.actions) for group in find_action_groups(read, chosen)]


ABC = ({"name": "a"}, {"name": "b"}, {"name": "c"})


@pytest.mark.parametrize(
    ("annotations", "expected"),
    [
        ({"together": "must"}, [(False, True, ("a", "b", "c"))]),
        ({"together": "should"}, [(False, False, ("a", "b", "c"))]),
        ({"together": "true"}, [(False, False, ("a", "b", "c"))]),
        ({"together": "false"}, []),
        ({"apart": "must: a, b"}, [(True, True, ("a", "b"))]),
        ({"apart": "must: b, c"}, []),
        ({"together": "must: a,b; should: a, c"}, [(False, True, ("a", "b")), (False, False, ("a", "c"))]),
        ({"antiAffinity": "required"}, [(True, True, ("a", "b", "c"))]),
        ({"affinity": "preferred: a, b"}, [(False, False, ("a", "b"))]),
        ({"must-run-together": "a, b"}, [(False, True, ("a", "b"))]),
        ({"mustRunApart": "a,c"}, [(True, True, ("a", "c"))]),
        ({"colocation.internal/together": "must"}, [(False, True, ("a", "b", "c"))]),
        ({"id": "19fe", "version": "1", "cluster": "c1"}, []),
    ],
)
def test_group_annotations_on_the_workflow(annotations, expected):
    assert groups_of(make_workflow(*ABC, **annotations), "a") == expected


@pytest.mark.parametrize(
    ("value", "for_a", "for_b"),
    [
        ("must: b", [(True, True, ("a", "b"))], [(True, True, ("a", "b"))]),
        (["b", "c"], [(True, False, ("a", "b", "c"))], [(True, False, ("a", "b"))]),
        (
            {"must": ["b"], "should": "c"},
            [(True, True, ("a", "b")), (True, False, ("a", "c"))],
            [(True, True, ("a", "b"))],
        ),
    ],
)
def test_group_annotations_on_one_action(value, for_a, for_b):
    workflow = make_workflow({"name": "a", "annotations": {"apart": value}}, {"name": "b"}, {"name": "c"})
    assert groups_of(workflow, "a") == for_a
    assert groups_of(workflow, "b") == for_b


def test_native_sequence_prefers_its_functions_together():
    workflow = make_workflow(*ABC)
    workflow["spec"] |= {"native": True, "execution": "NativeSequence"}
    assert groups_of(workflow, "b") == [(False, False, ("a", "b", "c"))]
    workflow["metadata"]["annotations"] = {"apart": "must"}
    assert groups_of(workflow, "b") == [(True, True, ("a", "b", "c"))]


def test_pod_owned_by_a_node_is_a_mirror_pod(real: Path):
    manifest = yaml.safe_load((real / "pod_static_mirror_etcd.json").read_text())
    del manifest["metadata"]["annotations"]
    assert pod_from_mapping(manifest).owner_kind == "Node"
    assert make_request(manifest).skip_reason == "mirror"


@pytest.mark.parametrize(("namespace", "reason"), [("openwhisk", "prewarm"), ("batch", "")])
def test_only_openwhisk_has_prewarmed_pods(namespace, reason):
    manifest = named_pod("wsk0-7-prewarm-nodejs20", namespace=namespace)
    policy = Policy(function_namespaces=("openwhisk",))
    assert Scenario([node("A")]).request(manifest, policy).skip_reason == reason
