"""The published description's sentences about the interception itself, through the webhook's own handler."""

import base64
import json
from datetime import datetime, timedelta
from typing import Any

import msgspec
import pytest

from jobs.server.state.assumed_pods import AssumedPods
from jobs.server.webhook.advisor import Advisor
from jobs.server.webhook.decider import Decider
from jobs.server.webhook.handler import AdmissionHandler, AdmissionResult
from rules.view.policy import Policy
from tests.support.metrics import InspectableCounters
from tests.support.scenarios import NOW, Scenario, critical_action, make_workflow, node, workflow_pod
from tests.support.service import FixedState, review

WORLD = Scenario(
    [node("A", {"gpu": "yes"}), node("B")],
    workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}))],
)


class Webhook:
    """The webhook over one view; it remembers what it decided."""

    def __init__(self, now: datetime = NOW) -> None:
        self.decided: list[AdmissionResult] = []
        self.tally = InspectableCounters()
        desk = Decider(Advisor(FixedState(WORLD), Policy(mode="prefer"), now=lambda: now), AssumedPods())
        self._admission = AdmissionHandler(desk.decide, self._keep, self.tally, lambda: now)

    def _keep(self, decided: AdmissionResult) -> bool:
        self.decided.append(decided)
        return True

    def post(self, pod: dict[str, Any], **changes: Any) -> list[Any]:
        body = review(pod, namespace="ow", **changes)
        response = json.loads(self._admission.respond(msgspec.json.encode(body)))["response"]
        assert response["allowed"]
        patch: list[Any] = json.loads(base64.b64decode(response["patch"])) if "patch" in response else []
        return patch


def test_data_collection_is_executed_each_time_a_pod_creation_is_intercepted() -> None:
    webhook = Webhook()
    for number in range(3):
        webhook.post(workflow_pod("hello"), uid=f"u-{number}")
    assert [each.decision.decision for each in webhook.decided] == ["u-0", "u-1", "u-2"]
    assert {each.decision.function for each in webhook.decided} == {"hello"}


@pytest.mark.parametrize("other", [{"operation": "UPDATE"}, {"operation": "DELETE"}, {"subResource": "binding"}])
def test_and_only_then(other: dict[str, str]) -> None:
    webhook = Webhook()
    assert webhook.post(workflow_pod("hello"), **other) == []
    assert webhook.decided == []


def test_it_receives_the_pod_object_whose_annotation_workflow_names_its_workflow() -> None:
    """What the workflow needs is written into the pod that names it, and into no other."""
    webhook = Webhook()
    said = json.dumps(webhook.post(workflow_pod("hello")))
    assert '"gpu"' in said
    assert '"gpu"' not in json.dumps(webhook.post(workflow_pod("hello", workflow="another")))


def test_r19_what_a_stale_snapshot_answered_is_counted() -> None:
    fresh, stale = Webhook(), Webhook(NOW + timedelta(hours=2))
    for webhook in (fresh, stale):
        assert '"gpu"' in json.dumps(webhook.post(workflow_pod("hello")))
    assert fresh.tally.decisions == {("prefer", "patched", "none"): 1}
    assert stale.tally.decisions == {("prefer", "patched", "stale"): 1}
