"""A team's own plan: its words, its gains, and how it relates to the cluster's plan."""

import pytest
from msgspec.structs import replace

from featurestore.records.actions import Alternative
from featurestore.records.finding_parts import Severity
from featurestore.records.findings import Findings, OvercommittedNode, SlowNode
from featurestore.records.incidents import SharedResource
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import (
    HOG,
    WEB,
    autoscaler,
    build_cluster,
    build_findings,
    container,
    edited,
    usage,
    workload,
)
from testbed.sketches.incident_nodes import GIB
from tests.support.services.assessments import judge_and_plan, list_incident_findings
from tests.support.services.sample_incidents import build_kill

NODES = {"n1": "4", "n2": "4"}
CRON = "batch/cronjob/hog"
KILLED = Findings(findings=list_incident_findings([build_kill()]))


@pytest.mark.parametrize(
    ("aggressor", "objects", "obstacle"),
    [
        (HOG, workload(HOG, ["n1"]) + autoscaler(HOG, maxReplicas=39), "most replicas"),
        (HOG, workload(HOG, ["n1"], container(request="1950m")), "next rollout"),
        (CRON, workload(CRON, [], container(request="3900m")), "runs"),
    ],
)
def test_an_obstacle_names_no_foreign_workload(aggressor: str, objects: list, obstacle: str) -> None:
    cluster = build_cluster({"n1": "4"}, workload(WEB, ["n1"]), objects)
    plan = repr(add_plan(build_findings(aggressor=aggressor), cluster, for_teams=True).team_plans)
    assert f"{obstacle} of a workload of another namespace" in plan
    assert "hog" not in plan


@pytest.mark.parametrize("resource", SharedResource)
def test_the_plan_for_an_incident_names_no_foreign_culprit(resource: SharedResource) -> None:
    findings = Findings(findings=list_incident_findings([build_kill(resource=resource)]))
    cluster = build_cluster(NODES, workload(WEB, ["n1"]), workload(HOG, ["n1"]))
    [action] = add_plan(findings, cluster, for_teams=True).team_plans["shop"]
    assert "hog" not in repr(action)


def test_the_fix_for_a_shared_node_has_no_foreign_gain_and_is_not_its_own_alternative() -> None:
    own = OvercommittedNode(node="n1", victim=WEB, underrequested=[WEB], slowdown=0.5)
    findings = Findings(
        other_causes=[own, replace(own, victim=HOG, latency_cost_s_per_day=1000.0)], cpu_usage=[usage(WEB, 1.0)]
    )
    planned = add_plan(findings, build_cluster(NODES, workload(WEB, ["n1"])), for_teams=True)
    [action] = planned.team_plans["shop"]
    assert action.gain_s_per_day is None
    assert action.changes == planned.plan[0].changes
    assert action.alternatives == []


@pytest.mark.parametrize("findings", [build_findings(), KILLED], ids=["slowdown", "kill"])
@pytest.mark.parametrize("follows_team", [True, False])
def test_applying_either_alternative_withdraws_both(findings: Findings, follows_team: bool) -> None:
    def plan(groups: dict[str, list]) -> Findings:
        cluster = build_cluster(NODES, *groups.values())
        return judge_and_plan(findings, cluster, for_teams=True, memory_peaks={WEB: 3 * GIB, HOG: 5 * GIB})

    groups = {name: workload(name, ["n1"]) for name in (WEB, HOG)}
    before = plan(groups)
    [of_cluster] = before.plan
    [of_team] = before.team_plans["shop"]
    assert of_cluster.alternatives == [Alternative(of_team.id, "shop")]
    assert of_team.alternatives == [Alternative(of_cluster.id, "", is_recommended=True)]
    assert "We recommend the platform team" in of_team.notes[0]

    for change in (of_team if follows_team else of_cluster).changes:
        node = "n2" if change.target == WEB and not follows_team else "n1"
        groups[change.target] = workload(change.target, [node], **change.patch["spec"]["template"]["spec"])
    after = plan(groups)
    assert after.findings[0].state == "changed"
    assert (after.plan, after.team_plans) == ([], {})


def test_a_service_on_the_next_node_of_an_own_aggressor_is_not_named() -> None:
    hog = "shop/deployment/hog"
    secret = "bank/deployment/secret"
    nodes = NODES | {"n3": "4"}
    unmovable = edited(workload(WEB, ["n1", "n2"]), strategy={"type": "Recreate"})
    cluster = build_cluster(nodes, unmovable, workload(hog, ["n1"]), workload(secret, ["n3"]))
    findings = replace(build_findings(aggressor=hog), latency_metrics={WEB: "seconds", secret: "seconds"})
    plan = repr(add_plan(findings, cluster, for_teams=True).team_plans)
    assert "would move next to a workload of another namespace" in plan
    assert "secret" not in plan


def test_the_plan_does_not_show_the_loss_of_foreign_victims() -> None:
    def plan(shared_cost: float) -> str:
        own = SlowNode(node="n2", victim=WEB, slowdown=0.2, latency_cost_s_per_day=100)
        foreign = replace(own, victim="bank/deployment/ledger", latency_cost_s_per_day=shared_cost)
        [action] = add_plan(Findings(other_causes=[own, foreign]), for_teams=True).team_plans["shop"]
        return repr(action)

    assert plan(10) == plan(1000)


@pytest.mark.slow
def test_a_team_gets_the_values_of_the_cluster_even_if_it_alone_would_have_more_room() -> None:
    other = "bank/deployment/ledger"
    cluster = build_cluster({"n1": "2"}, *(workload(name, ["n1"]) for name in (WEB, other, HOG)))
    planned = add_plan(build_findings([WEB, other]), cluster, for_teams=True)
    alone = add_plan(build_findings([WEB]), cluster).plan[0].changes
    [of_team] = planned.team_plans["shop"]
    assert of_team.changes == planned.plan[0].changes[:1] != alone
    assert of_team.alternatives == planned.plan[0].alternatives == []


@pytest.mark.slow
def test_the_cluster_refers_to_a_team_that_has_a_change_instead_of_finding_none() -> None:
    other = "bank/deployment/ledger"
    second = build_findings([other], "batch/deployment/second")
    findings = build_findings([WEB])
    findings = replace(
        findings.with_causes([*findings.findings, replace(second.findings[0], rank=2, severity=Severity.INFO)]),
        cpu_usage=findings.cpu_usage + second.cpu_usage,
        latency_metrics=findings.latency_metrics | second.latency_metrics,
    )
    cluster = build_cluster({"n1": "1400m"}, *(workload(usage.workload, ["n1"]) for usage in findings.cpu_usage))
    planned = add_plan(findings, cluster, for_teams=True)
    [of_team] = planned.team_plans["bank"]
    assert of_team.changes
    assert "namespace bank" in planned.plan[1].title
    assert planned.plan[1].alternatives == [Alternative(of_team.id, "bank", is_recommended=True)]
