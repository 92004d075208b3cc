"""The published description's statements about intercepting pod creation, tested through the webhook handler."""

import base64
import json
from datetime import datetime, timedelta
from typing import Any

import msgspec
import pytest

from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from colocation_advisor.server.webhook.handler import AdmissionHandler, AdmissionResult
from rules.view.policy_settings import Policy
from testbed.fakes.admission_reviews import review
from testbed.fakes.scenarios import NOW, Scenario, critical_action, make_workflow, node, workflow_pod
from tests.support.metrics import InspectableCounters
from tests.support.service import FixedState

SCENARIO = Scenario(
    [node("A", {"gpu": "yes"}), node("B")],
    workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}))],
)


class Webhook:
    """A webhook handler with a fixed view, which records its decisions."""

    def __init__(self, now: datetime = NOW) -> None:
        self.decided: list[AdmissionResult] = []
        self.counters = InspectableCounters()
        decider = Decider(
            Advisor(FixedState(SCENARIO), Policy(mode="prefer"), deadline=60.0, now=lambda: now), AssumedPods()
        )
        self._admission = AdmissionHandler(decider.decide, self._record, self.counters, lambda: now)

    def _record(self, decided: AdmissionResult) -> bool:
        self.decided.append(decided)
        return True

    def post(self, pod: dict[str, Any], **changes: Any) -> list[Any]:
        body = review(pod, namespace="ow", **changes)
        response = json.loads(self._admission.respond(msgspec.json.encode(body)))["response"]
        assert response["allowed"]
        patch: list[Any] = json.loads(base64.b64decode(response["patch"])) if "patch" in response else []
        return patch


def test_data_collection_runs_for_each_intercepted_pod_creation() -> None:
    webhook = Webhook()
    for number in range(3):
        webhook.post(workflow_pod("hello"), uid=f"u-{number}")
    assert [result.decision.decision for result in webhook.decided] == ["u-0", "u-1", "u-2"]
    assert {result.decision.function for result in webhook.decided} == {"hello"}


@pytest.mark.parametrize("other", [{"operation": "UPDATE"}, {"operation": "DELETE"}, {"subResource": "binding"}])
def test_other_operations_are_not_evaluated(other: dict[str, str]) -> None:
    webhook = Webhook()
    assert webhook.post(workflow_pod("hello"), **other) == []
    assert webhook.decided == []


def test_workflow_annotation_selects_the_workflow() -> None:
    """The workflow's requirements are added only to pods that name it."""
    webhook = Webhook()
    patch_text = json.dumps(webhook.post(workflow_pod("hello")))
    assert '"gpu"' in patch_text
    assert "requiredDuring" not in json.dumps(webhook.post(workflow_pod("hello", workflow="another")))


def test_r19_decisions_from_a_stale_snapshot_are_counted() -> None:
    fresh, stale = Webhook(), Webhook(NOW + timedelta(hours=2))
    for webhook in (fresh, stale):
        assert '"gpu"' in json.dumps(webhook.post(workflow_pod("hello")))
    assert fresh.counters.decisions == {("prefer", "patched", "none"): 1}
    assert stale.counters.decisions == {("prefer", "patched", "stale"): 1}
