"""The options that an action shows, and the bound on a plan."""

import pytest
from msgspec.structs import replace

from colocation_advisor.report.blocks import Item, Patch, RiskItem, Table
from colocation_advisor.report.plan_outline import outline_action_page
from remedies import plan
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, build_findings, workload

CRON = "ci/cronjob/build"


def test_the_range_follows_the_interval() -> None:
    findings = build_findings(aggressor=CRON, kind="other")
    findings = findings.with_causes([replace(findings.findings[0], low=0.5, high=1.2)])
    cluster = build_cluster({"n1": "4", "n2": "4"}, workload(WEB, ["n1"]), workload(CRON, ["n1"]))
    [action] = plan.add_plan(findings, cluster).plan
    [[table]] = [each.blocks for each in outline_action_page(action, {}, 1.0) if each.title == "Compared options"]
    assert isinstance(table, Table)
    chosen = dict(zip(table.headers, table.rows[0], strict=True))
    assert (chosen["Gain"], chosen["#Restarts"]) == ("100 % (8.3 min to 20 min a day)", "1")  # 500 to 1,200 s
    assert "#Nodes you add" not in chosen


@pytest.mark.slow
def test_a_page_says_that_a_request_is_a_weight_and_has_the_risk_above_the_command() -> None:
    cluster = build_cluster({"n1": "1200m"}, workload(WEB, ["n1"]), workload(HOG, ["n1"]))
    [action] = plan.add_plan(build_findings(), cluster).plan
    blocks = outline_action_page(action, {}, 1.0)[0].blocks
    assert any("also a weight" in block.text for block in blocks if isinstance(block, Item))
    [risk] = [block for block in blocks if isinstance(block, RiskItem)]
    assert "will stall" in risk.text
    assert blocks.index(risk) < [type(block) for block in blocks].index(Patch)


@pytest.mark.slow
def test_a_plan_that_runs_out_of_rollouts_keeps_its_actions_and_lists_the_rest(monkeypatch) -> None:
    victims = [f"shop/deployment/web{number}" for number in range(3)]
    hogs = [f"batch/deployment/hog{number}" for number in range(3)]
    pairs = [build_findings([victim], hog, "other").findings[0] for victim, hog in zip(victims, hogs, strict=True)]
    findings = build_findings().with_causes(pairs)
    cluster = build_cluster({"n1": "4", "n2": "4"}, *(workload(name, ["n1"]) for name in victims + hogs))
    whole = plan.add_plan(findings, cluster).plan
    monkeypatch.setattr(plan, "MAX_ROLLOUTS", 30)
    *finished, rest = plan.add_plan(findings, cluster).plan
    assert finished and finished == whole[: len(finished)]
    assert rest.kind == "plan_again"
    assert rest.finding_ids == [pair.id for pair in pairs[len(finished) :]]
