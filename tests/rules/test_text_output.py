"""The text form of a recommendation, and the error for a malformed pod."""

import pytest

from colocation_advisor.report import recommendation
from pipeline.errors import BadInput
from testbed.fakes.scenarios import Scenario, critical_action, make_workflow, node, pod, running_pod, workflow_pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

SCENARIO = Scenario(
    [node("A"), node("B")],
    pods=[running_pod("batch", "A")],
    slowdowns={("hello", "batch"): 0.5},
    workflows=[make_workflow(critical_action("hello"))],
)


def test_output_has_the_nodes_the_terms_and_why():
    result = SCENARIO.advise(workflow_pod("hello"))
    details = recommendation.format_recommendation(result)
    _, best, worst = details.splitlines()[:3]
    assert (best.split(), worst.split()[0]) == (["B", "100.0"], "A")
    assert "keep the pod away from batch" in details
    assert "A: adds 74.2 % to the pod's time alone" in details
    assert "  - batch can slow hello by +50 %" in details


def test_output_reports_unsatisfiable_and_skipped_pods():
    unsatisfiable = Scenario([node("A")], workflows=[make_workflow({"name": "f", "extraResources": {"fpga": True}})])
    text = recommendation.format_recommendation(unsatisfiable.advise(workflow_pod("f")))
    assert "fpga" in text
    assert "skipped" in recommendation.format_recommendation(SCENARIO.advise(pod(spec={"nodeName": "A"})))


@pytest.mark.parametrize(
    ("affinity", "field"),
    [
        ("none", "spec.affinity"),
        ({"nodeAffinity": []}, "spec.affinity.nodeAffinity"),
        ({"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": {}}}}, "nodeSelectorTerms"),
        ({"podAntiAffinity": {PREFERRED: [1]}}, "podAntiAffinity"),
    ],
)  # fmt: skip
def test_malformed_affinity_gives_a_one_line_error_with_the_field(affinity, field):
    with pytest.raises(BadInput) as caught:
        SCENARIO.advise(pod("hello", spec={"affinity": affinity}))
    message = str(caught.value)
    assert "pod new" in message and field in message and "\n" not in message
