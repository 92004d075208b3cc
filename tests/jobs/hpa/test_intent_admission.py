"""Admission with stored intents: matching pods to consumers, patching them, and conflicts."""

import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import jsonpatch
import msgspec
import pytest

from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.state.snapshot_loader import ServingState
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from colocation_advisor.server.webhook.handler import AdmissionHandler, AdmissionResult
from featurestore.store.engine.control_store import ControlStore
from jobs.hpa.intent_store import IntentStore, IntentWatcher
from pipeline.records import Node
from rules.hpa.plugin import candidate_owners
from rules.view.policy_settings import Policy
from rules.view.view import View
from testbed.fakes.admission_reviews import encode_json
from testbed.fakes.admission_reviews import review as reviewed
from testbed.fakes.scenarios import NOW, Scenario, node
from tests.support import pod_validation
from tests.support.metrics import InspectableCounters
from tests.support.requirements.intents import allocatable, label, meta

GPU = "nvidia.com/gpu"
PARENTS = {
    "project": "p1",
    "composite_app": "ca1",
    "version": "v1",
    "group": "dig1",
    "intent": "i1",
    "consumer": "c1",
}
OPTIONAL = {"mandatory": False, "weight": 9}


class Fixed:
    """A state with one view."""

    cluster = "c1"

    def __init__(self, world: Scenario) -> None:
        self.current: ServingState[View] = ServingState(world.snapshot(), world.view(), NOW, 0)

    def view_of(self, cluster: str) -> View:
        return self.current.view


class Served:
    """The webhook with stored intents and a small cluster. `admit` returns the admitted pod."""

    def __init__(self, path: Path, nodes: Sequence[Node], mode: str = "prefer") -> None:
        self.watched = IntentWatcher(path, lambda: "c1")
        self.intents = IntentStore(ControlStore(path), self.watched.refresh)
        self.tally = InspectableCounters()
        self.recorded: list[AdmissionResult] = []
        policy = replace(Policy(excluded_namespaces=("kube-system",)), mode=mode)  # type: ignore[arg-type]
        state: Any = Fixed(Scenario(list(nodes)))
        self.advisor = Advisor(state, policy, deadline=60.0, intents=lambda: self.watched.current)
        self.admission = AdmissionHandler(
            Decider(self.advisor, AssumedPods()).decide, self._keep, self.tally, lambda: NOW
        )
        for name, body in (
            ("project", meta("p1")),
            ("composite_app", meta("ca1", compositeAppVersion="v1")),
            ("group", meta("dig1")),
            ("intent", meta("i1", appName="fwall")),
        ):
            self.intents.create(name, PARENTS, body)

    def _keep(self, decided: AdmissionResult) -> bool:
        self.recorded.append(decided)
        return True

    def consume(self, *specs: Mapping[str, Any], **target: Any) -> None:
        body = {"kind": "Deployment", "name": "web", "container-name": "main", **target}
        self.intents.create("consumer", PARENTS, meta("c1", consumer=body))
        for number, spec in enumerate(specs):
            self.intents.create("requirement", PARENTS, meta(f"r{number}", **spec))

    def admit(self, pod: dict[str, Any], namespace: str = "default") -> dict[str, Any]:
        answer = json.loads(self.admission.respond(encode_json(reviewed(pod, namespace=namespace))))["response"]
        assert answer["allowed"] is True
        if "patch" not in answer:
            return pod
        changed: dict[str, Any] = jsonpatch.apply_patch(pod, json.loads(base64.b64decode(answer["patch"])))
        pod_validation.assert_valid_pod(changed)
        return changed

    def document(self) -> Any:
        return json.loads(msgspec.json.encode(self.recorded[-1].decision.document))


def make_pod(owner: str = "web-6d4cf56db6", kind: str = "ReplicaSet", **spec: Any) -> dict[str, Any]:
    containers = [{"name": "main", "image": "x", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}},
                  {"name": "side", "image": "y"}]  # fmt: skip
    metadata: dict[str, Any] = {"generateName": f"{owner}-", "labels": {"app": "web"}}
    if kind:
        reference = {"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": "u", "controller": True}
        metadata["ownerReferences"] = [reference]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers, **spec}}


PLAIN = [node("n1", {"fast": "yes"}), node("n2")]


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    yield Served(tmp_path / "control.sqlite", PLAIN)


def test_pod_gets_the_requirements_of_its_deployment(served: Served) -> None:
    served.consume(allocatable("cpu", 2, 2), allocatable(GPU, limits=1), label("fast", "yes"))
    before = make_pod()
    after = served.admit(before)
    main, side = after["spec"]["containers"]
    assert main["resources"] == {
        "requests": {"cpu": "2", "memory": "1Gi", GPU: "1"}, "limits": {"cpu": "2", GPU: "1"},
    }  # fmt: skip
    assert side == before["spec"]["containers"][1]
    assert after["spec"]["nodeSelector"] == {"fast": "yes"}
    assert served.tally.decisions["prefer", "patched", "unsatisfiable"] == 1  # no node has a GPU
    document = served.document()
    assert document["hpa"]["wanted"] == ["cpu 2", f"{GPU} 1", "fast=yes"]
    assert any("0 of 2 nodes match" in reason["sentence"] for reason in document["reasons"])


def test_a_second_run_changes_no_resources(served: Served) -> None:
    served.consume(allocatable("cpu", 2, 2), label("fast", "yes"))
    once = served.admit(make_pod())
    assert served.admit(once)["spec"] == once["spec"]


def test_cached_response_is_not_reused_after_intents_change(served: Served) -> None:
    assert "limits" not in served.admit(make_pod())["spec"]["containers"][0]["resources"]
    served.consume(allocatable("cpu", 2, 2))
    assert served.admit(make_pod())["spec"]["containers"][0]["resources"]["limits"] == {"cpu": "2"}
    assert "limits" not in served.admit(make_pod("other-6d4cf56db6"))["spec"]["containers"][0]["resources"]
    served.intents.delete("requirement", {**PARENTS, "requirement": "r0"})
    assert "limits" not in served.admit(make_pod())["spec"]["containers"][0]["resources"]


@pytest.mark.parametrize(("gpus", "granted"), [(1, True), (0, False)])
def test_optional_requirement_is_granted_if_a_node_has_it_free(tmp_path: Path, gpus: int, granted: bool) -> None:
    more = {GPU: gpus} if gpus else {}
    served = Served(tmp_path / "control.sqlite", [node("n1", **more), node("n2")])
    served.consume(allocatable("cpu", 2), {**allocatable(GPU, limits=1), **OPTIONAL})
    resources = served.admit(make_pod())["spec"]["containers"][0]["resources"]
    assert (resources.get("limits") == {GPU: "1"}) is granted
    assert served.document()["hpa"].get("withheld", []) == ([] if granted else [f"{GPU} 1"])
    # The pod's own selector excludes the node with the GPU.
    elsewhere = make_pod(nodeSelector={"kubernetes.io/hostname": "n2"})
    assert "limits" not in served.admit(elsewhere)["spec"]["containers"][0]["resources"]


def test_a_conflict_leaves_the_pod_unchanged_allowed_counted_and_recorded(served: Served) -> None:
    served.consume(allocatable("cpu", 2), label("fast", "yes"))
    pod = make_pod(nodeSelector={"fast": "no"})
    assert served.admit(pod) == pod
    assert served.tally.decisions == {("prefer", "unchanged", "hpa_conflict"): 1}
    decision, document = served.recorded[0].decision, served.document()
    assert (decision.outcome, document["cause"]) == ("unchanged", "hpa_conflict")
    assert "nodeSelector fast is 'no' but an intent requires 'yes'" in document["hpa"]["conflict"]
    assert "nodeSelector fast" in document["reasons"][0]["sentence"]


def test_observe_mode_only_records_the_requirements(tmp_path: Path) -> None:
    served = Served(tmp_path / "control.sqlite", PLAIN, mode="observe")
    served.consume(allocatable("cpu", 2))
    assert served.admit(make_pod()) == make_pod()
    assert served.document()["hpa"]["wanted"] == ["cpu 2"]


@pytest.mark.parametrize(
    ("pod", "namespace", "target", "matches"),
    [
        (make_pod(), "default", {}, True),
        (make_pod(), "other", {}, False),
        (make_pod(), "other", {"namespace": "other"}, True),
        (make_pod(), "default", {"kind": "StatefulSet"}, False),
        (make_pod("web", "StatefulSet"), "default", {"kind": "StatefulSet"}, True),
        (make_pod("web-28123456", "Job"), "default", {"kind": "CronJob"}, True),
        (make_pod("web", "Job"), "default", {"kind": "Job"}, True),
        (make_pod("web2-6d4cf56db6"), "default", {}, False),
        (make_pod(), "default", {"container-name": "absent"}, False),
        (
            make_pod("web", "DaemonSet"),
            "default",
            {"kind": "DaemonSet"},
            False,
        ),  # already has a node, so it is skipped
        (make_pod(), "kube-system", {"namespace": "kube-system"}, False),
    ],
)
def test_pod_matches_a_consumer_by_owner_namespace_and_container(
    served: Served, pod: dict[str, Any], namespace: str, target: dict[str, Any], matches: bool
) -> None:
    served.consume(allocatable("cpu", 2, 2), **target)
    resources = served.admit(pod, namespace)["spec"]["containers"][0]["resources"]
    assert ("limits" in resources) is matches


def test_the_top_owner_is_found_by_the_template_hash_first() -> None:
    assert list(candidate_owners(("ReplicaSet", "web-abc"), "", {"pod-template-hash": "abc"})) == [
        ("Deployment", "web"), ("ReplicaSet", "web-abc"),
    ]  # fmt: skip
    assert list(candidate_owners(("", ""), "alone", {})) == [("Pod", "alone")]


def test_group_for_other_clusters_is_ignored(served: Served) -> None:
    served.consume(allocatable("cpu", 2, 2))
    for cluster, ours in (("c2", False), ("c1", True)):
        served.intents.replace("group", PARENTS, meta("dig1", placement={"anyOf": [cluster]}))
        resources = served.admit(make_pod())["spec"]["containers"][0]["resources"]
        assert ("limits" in resources) is ours


def test_watcher_does_not_create_the_store(tmp_path: Path) -> None:
    watched = IntentWatcher(tmp_path / "none.sqlite", lambda: "c1")
    watched.refresh()
    assert not watched.current.consumers
    assert not (tmp_path / "none.sqlite").exists()
