"""The text form of a recommendation, and the error for a malformed pod."""

import pytest

from colocation_advisor.report import recommendation
from pipeline.errors import BadInput
from tests.support.scenarios import Scenario, critical_action, make_workflow, node, pod, running_pod, workflow_pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

SCENARIO = Scenario(
    [node("A"), node("B")],
    pods=[running_pod("batch", "A")],
    slowdowns={("hello", "batch"): 0.5},
    workflows=[make_workflow(critical_action("hello"))],
)


def test_output_has_a_headline_a_table_and_reasons():
    lines = recommendation.format_recommendation(SCENARIO.advise(workflow_pod("hello"))).splitlines()
    assert lines[0] == "Pod ow/new would be patched (mode prefer). Best node: B."
    assert lines[2].startswith("Nodes, best first")
    assert [line.split()[0] for line in lines[3:5]] == ["B", "A"]
    assert "neighbours would slow it by +50 %" in lines[4]
    assert any(line.startswith("  - interference: batch slows hello by +50 %") for line in lines)


def test_output_reports_unsatisfiable_and_skipped_pods():
    unsatisfiable = Scenario([node("A")], workflows=[make_workflow({"name": "f", "extraResources": {"fpga": True}})])
    lines = recommendation.format_recommendation(unsatisfiable.advise(workflow_pod("f"))).splitlines()
    assert lines[0].endswith("No node meets its requirements.")
    assert any("fpga" in line for line in lines)
    skipped = recommendation.format_recommendation(SCENARIO.advise(pod(spec={"nodeName": "A"})))
    assert skipped.startswith("Pod ow/new is skipped")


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
