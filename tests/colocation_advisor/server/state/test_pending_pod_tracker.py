"""A replica learns of another replica's decisions from the pods that it watches."""

import base64
import json

import jsonpatch
import msgspec
import pytest

from colocation_advisor.server.state.assumed_pods import AssumedPods, PendingPodTracker
from colocation_advisor.server.webhook import admission_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from pipeline.objects import pod_from_mapping
from rules.view.policy_settings import Policy
from rules.view.running_pods import pick_expected_node
from rules.view.view import index_snapshot
from testbed.fakes.admission_reviews import review as reviewed
from testbed.fakes.scenarios import NOW, Scenario, node, pod, running_pod
from tests.support.service import FixedState

POLICY = Policy(mode="prefer")
SCENARIO = Scenario(
    [node(name, cpu=4) for name in "ABCD"], pods=[running_pod("batch", "D")], slowdowns={("hello", "batch"): 0.8}
)


def admitted(number: int) -> dict:
    """Return a pod that another replica has patched and that is not bound yet."""
    manifest = pod("hello", requests={"cpu": "1"})
    uid = f"{number:08d}-0000-4000-8000-000000000000"
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0, now=lambda: NOW), AssumedPods())
    request = admission_review.decode_review(msgspec.json.encode(reviewed(manifest, uid=uid, namespace="ow"))).request
    response = json.loads(decider.decide(request, NOW, dry_run=False).encode_response(uid))["response"]
    patched: dict = jsonpatch.apply_patch(manifest, json.loads(base64.b64decode(response["patch"])))
    patched["metadata"]["uid"] = f"pod-{number}"
    return patched


@pytest.fixture
def assumed() -> AssumedPods:
    return AssumedPods()


@pytest.fixture
def tracker(assumed: AssumedPods) -> PendingPodTracker:
    return PendingPodTracker(assumed, POLICY, SCENARIO.view().snapshot.resolver.function_of)


def test_pending_pod_is_assumed_on_an_expected_node(tracker: PendingPodTracker, assumed: AssumedPods) -> None:
    for number in range(30):
        tracker(pod_from_mapping(admitted(number)), True)
    current = assumed.current()
    assert len(current) == 30
    assert {other_pod.function for other_pod in current} == {"hello"}
    assert all(other_pod.requests == {"pods": 1.0, "cpu": 1.0} for other_pod in current)
    # The aggressor runs on D, so the pods are spread over the other three nodes.
    counts = {name: [other_pod.node for other_pod in current].count(name) for name in "ABCD"}
    assert counts["D"] == 0
    assert min(counts[name] for name in "ABC") >= 4


def test_pod_is_forgotten_when_bound_or_deleted(tracker: PendingPodTracker, assumed: AssumedPods) -> None:
    pending = pod_from_mapping(admitted(1))
    tracker(pending, True)
    tracker(msgspec.structs.replace(pending, node="A"), True)
    assert assumed.current() == []
    tracker(pending, True)
    tracker(pending, False)
    assert assumed.current() == []


def test_local_decision_keeps_its_assumed_node(tracker: PendingPodTracker, assumed: AssumedPods) -> None:
    manifest = admitted(1)
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0, now=lambda: NOW), assumed)
    uid = manifest["metadata"]["annotations"]["colocation.internal/decision"]
    bare = pod("hello", requests={"cpu": "1"})
    request = admission_review.decode_review(msgspec.json.encode(reviewed(bare, uid=uid, namespace="ow"))).request
    decider.decide(request, NOW, dry_run=False)
    [before] = assumed.current()
    tracker(pod_from_mapping(manifest), True)
    assert assumed.current() == [before]


def test_pods_without_a_valid_decision_are_ignored(tracker: PendingPodTracker, assumed: AssumedPods) -> None:
    tracker(pod_from_mapping(pod("hello")), True)
    forged = pod("hello", annotations={"colocation.internal/decision": "d", "colocation.internal/expected": ","})
    tracker(pod_from_mapping(forged), True)
    assert assumed.current() == []


def test_second_evaluation_changes_nothing() -> None:
    manifest = admitted(1)
    assert len(manifest["metadata"]["annotations"]["colocation.internal/expected"].split(",")) == 3
    assert SCENARIO.advise(manifest).patch == ()


def test_decisions_are_spread_over_the_expected_nodes() -> None:
    assert pick_expected_node("d", "") == ""
    assert pick_expected_node("d", "A") == "A"
    assert {pick_expected_node(f"d{number}", "A,B,C") for number in range(30)} == {"A", "B", "C"}
    assert pick_expected_node("d7", "A,B,C") == pick_expected_node("d7", "A,B,C")


@pytest.mark.parametrize(("mode", "function"), [("prefer", "hello"), ("observe", "")])
def test_cached_annotations_suffice_to_trust_the_function_label(
    assumed: AssumedPods, mode: str, function: str
) -> None:
    """If the default mode is observe, only the pod's mode annotation shows that the webhook labelled it."""
    policy = Policy(mode="observe")
    resolver = index_snapshot(SCENARIO.snapshot(), "c1", overwritten=policy.overwrites_labels).resolver
    tracker = PendingPodTracker(assumed, policy, resolver.function_of)
    labelled = {
        "colocation.internal/mode": mode,
        "colocation.internal/decision": "d",
        "another/note": "x",
    }
    live = msgspec.structs.replace(
        running_pod("hello", "A"),
        name="p",
        labels={"colocation.internal/function": "hello"},
        annotations={key: value for key, value in labelled.items() if key in tracker.annotations},
    )
    assert resolver.function_of(live) == function


@pytest.mark.parametrize(("namespace", "function"), [("openwhisk", "hello"), ("batch", "")])
def test_the_function_label_counts_only_in_function_namespaces(namespace: str, function: str) -> None:
    resolver = index_snapshot(SCENARIO.snapshot(), "c1", function_namespaces=("openwhisk",)).resolver
    live = msgspec.structs.replace(
        running_pod("hello", "A"),
        namespace=namespace,
        name="p",
        labels={"colocation.internal/function": "hello"},
        annotations={"colocation.internal/mode": "prefer", "colocation.internal/decision": "d"},
    )
    assert resolver.function_of(live) == function


def test_a_pod_whose_decision_id_changes_counts_once(tracker: PendingPodTracker, assumed: AssumedPods) -> None:
    manifest = admitted(1)
    for decision in ("first", "second", "third"):
        manifest["metadata"]["annotations"]["colocation.internal/decision"] = decision
        tracker(pod_from_mapping(manifest), True)
        assert [entry.decision for entry in assumed.current()] == [decision]
    del manifest["metadata"]["annotations"]
    tracker(pod_from_mapping(manifest), False)
    assert assumed.current() == []
