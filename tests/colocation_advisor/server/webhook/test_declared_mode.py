"""The mode declared applies requirements without advice, and the mode observe warns that it applies none."""

import json

import pytest

from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.webhook import admission_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from rules.view.policy_settings import Policy
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.scenarios import NOW, Scenario, make_workflow, node, pod, running_pod, workflow_pod
from tests.support.scheduler_oracle import REQUIRED
from tests.support.service import FixedState

SCENARIO = Scenario(
    [node("n0", {"gpu": "yes"}), node("n1", {"gpu": "yes"}), node("n2")],
    pods=[running_pod("guest/batch", "n0")],
    slowdowns={("guest/hello", "guest/batch"): 0.8},
    workflows=[make_workflow({"name": "hello", "extraResources": {"gpu": True}})],
)


def test_a_requirement_is_applied_and_the_advice_is_only_recorded():
    declared, advised = (SCENARIO.advise(workflow_pod("hello"), mode) for mode in ("declared", "prefer"))
    assert declared.affinity == {"nodeAffinity": {REQUIRED: advised.affinity["nodeAffinity"][REQUIRED]}}
    assert (declared.outcome, declared.avoided, advised.avoided) == ("patched", (), ("guest/batch",))
    assert [each.name for each in declared.nodes] == ["n1", "n0"]
    assert any(reason.evidence for reason in declared.reasons)


@pytest.mark.parametrize("function", ["guest/hello", "guest/fresh"])
def test_a_pod_without_requirements_is_not_changed(function):
    assert SCENARIO.advise(pod(function), "declared").patch == ()


@pytest.mark.parametrize(
    ("mode", "manifest", "count"),
    [
        ("observe", workflow_pod("hello"), 1),
        ("observe", pod("guest/hello"), 0),
        ("declared", workflow_pod("hello"), 0),
    ],
)
def test_the_creator_of_a_pod_is_warned_of_a_requirement_that_is_not_enforced(mode, manifest, count):
    decider = Decider(Advisor(FixedState(SCENARIO), Policy(mode=mode), deadline=60.0), AssumedPods())
    request = admission_review.decode_review(encode_json(review(manifest, namespace="ow"))).request
    response = json.loads(decider.decide(request, NOW, dry_run=False).encode_response("u"))["response"]
    assert ["does not enforce" in warning for warning in response.get("warnings", ())] == [True] * count
    assert ("patch" in response) == (mode == "declared")
