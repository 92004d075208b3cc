"""The plan for findings that rest on load."""

from msgspec.structs import replace

from featurestore.records.verdicts import Reason
from rules.remedies.plan import add_plan
from tests.support.plan_clusters import build_findings


def test_a_victim_does_not_avoid_a_neighbour_that_only_adds_load():
    findings = build_findings(kind="other")
    [burst] = findings.findings
    load = replace(burst, rank=2, aggressor="shop/deployment/api", reason=Reason.HEAVY_LOAD)
    plan = add_plan(replace(findings, findings=[burst, load])).plan
    assert [(action.kind == "separate", action.findings) for action in plan] == [(True, [1]), (False, [2])]
