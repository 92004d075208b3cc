"""The text form of a recommendation, and the error for a malformed pod."""

import pytest

from jobs import recommend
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
    lines = recommend.text(SCENARIO.advise(workflow_pod("hello"))).splitlines()
    assert lines[0] == "pod ow/new gets rules (mode prefer, snapshot s1)"
    assert lines[1].split() == ["node", "score", "because"]
    assert [line.split()[:2] for line in lines[2:4]] == [["1", "B"], ["2", "A"]]
    assert "co-runners would slow it by +50 %" in lines[3]
    assert any(line.startswith("- interference: batch slows hello by +50 %") for line in lines)


def test_output_reports_unsatisfiable_and_skipped_pods():
    unsatisfiable = Scenario([node("A")], workflows=[make_workflow({"name": "f", "extraResources": {"fpga": True}})])
    lines = recommend.text(unsatisfiable.advise(workflow_pod("f"))).splitlines()
    assert lines[0].endswith("no node can take it now")
    assert any("fpga" in line for line in lines)
    skipped = recommend.text(SCENARIO.advise(pod(spec={"nodeName": "A"})))
    assert skipped.startswith("pod ow/new is left alone")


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
