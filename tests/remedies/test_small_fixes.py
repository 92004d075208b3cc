"""One problem gets one small fix. The culprit uses 12 of 16 cores, and the other pods use 4."""

import pytest
from msgspec.structs import replace

from diagnosis.problems.grouping import add_problems
from featurestore.records.actions import Action, Edit
from featurestore.records.findings import Findings, OwnLoad
from remedies.model import errors
from remedies.model.schedules import read_interval
from remedies.options.resources import raise_request
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import (
    HOG,
    WEB,
    Json,
    autoscaler,
    build_cluster,
    build_findings,
    container,
    edited,
    find_hog,
    guaranteed,
    vertical_autoscaler,
    workload,
)
from tests.support.services.assessments import judge_and_plan

CRON = "batch/cronjob/report"
MANY = [f"shop/deployment/web{number}" for number in range(7)]
TWO = {"n1": "16", "n2": "16"}


def plan_without_restarts(findings: Findings, *culprit: list[Json], cores: str = "16") -> list[Action]:
    """Plan on one node for a victim whose only replica may not restart."""
    web = edited(workload(WEB, ["n1"]), strategy={"type": "Recreate"})
    return add_plan(findings, build_cluster({"n1": cores}, web, *culprit)).plan


def test_many_equal_victims_get_advice_first_and_then_a_command() -> None:
    hog = workload(HOG, ["n1"], container(env=[{"name": "GOMAXPROCS", "value": "16"}]))
    cluster = build_cluster({"n1": "16"}, hog, *(workload(name, ["n1"]) for name in MANY))
    planned = add_problems(add_plan(find_hog(MANY), cluster))
    advice, change = planned.plan
    assert advice.title.endswith("at most 10 parallel threads in each pod (GOMAXPROCS=10).")  # 2 cores stay idle.
    assert "1.2 times as long" in advice.cost
    assert (advice.changes, advice.try_first, planned.problems[0].action) == ([], None, 0)
    assert change.changes[0].command
    assert change.requires == []
    assert advice.list_edits() == [Edit(HOG, "GOMAXPROCS", "16", "10")]


def test_a_function_gets_a_limit_that_its_operator_can_set() -> None:
    function = "guest/resize"
    web = edited(workload(WEB, ["n1"]), strategy={"type": "Recreate"})
    cluster = build_cluster({"n1": "16"}, web)
    [action] = add_plan(find_hog(culprit=function), cluster, function_teams={function: ""}).plan
    assert "LimitRange" in action.title
    assert action.title.endswith("CPU limit of 5.")  # less than half of its 12 cores
    assert action.gain_share == pytest.approx(7 / 12)
    assert action.changes == []


def test_three_victims_with_most_of_the_harm_are_enough() -> None:
    findings = build_findings(MANY[:5], kind="other")
    pinned = workload(HOG, ["n1"], nodeSelector={"kubernetes.io/hostname": "n1"})
    [action] = add_plan(findings, build_cluster(TWO, pinned, *(workload(name, ["n1"]) for name in MANY[:5]))).plan
    assert action.restarts == MANY[:3]
    assert action.gain_share == pytest.approx(3 / 5)
    assert "Still exposed afterwards: shop/web3 and shop/web4." in action.notes


def test_a_victim_counts_with_the_delay_of_its_callers() -> None:
    findings = build_findings(MANY[:5], kind="other")
    *bystanders, database = findings.findings
    findings = replace(findings, findings=[*bystanders, replace(database, callers_cost_s_per_day=3000.0)])
    pinned = workload(HOG, ["n1"], nodeSelector={"kubernetes.io/hostname": "n1"})
    [action] = add_plan(findings, build_cluster(TWO, pinned, *(workload(name, ["n1"]) for name in MANY[:5]))).plan
    assert action.restarts[0] == database.victim
    assert action.gain_s_per_day == pytest.approx(3 * 1000 + 3000)


def test_a_daemon_set_among_the_victims_does_not_keep_the_culprit_in_place() -> None:
    agent = "logs/daemonset/agent"
    cluster = build_cluster(TWO, workload(agent, TWO), *(workload(name, ["n1"]) for name in (HOG, *MANY[:2])))
    [action] = add_plan(build_findings([*MANY[:2], agent], kind="other"), cluster).plan
    assert action.restarts == [HOG]
    assert action.gain_share == pytest.approx(2 / 3)


def test_a_job_gets_fewer_pods_and_its_own_field() -> None:
    job = workload(CRON, ["n1"] * 6)
    job[0]["spec"]["jobTemplate"]["spec"]["parallelism"] = 6
    action, *_ = plan_without_restarts(find_hog(culprit=CRON, cores=2), job)
    assert action.title.endswith("at most 5 parallel pods on a node, instead of 6 (parallelism: 5).")
    job[0]["spec"]["jobTemplate"]["spec"]["completions"] = 6
    [action] = plan_without_restarts(find_hog(culprit=CRON, cores=2), edited(job, schedule="*/15 * * * *"))
    assert "would run for 18 min" in action.rejected[-1]  # Two rounds of 9 minutes


@pytest.mark.parametrize(("threads", "state"), [("10", "changed"), ("16", "active")])
def test_the_advice_ends_once_the_manifest_follows_it(threads: str, state: str) -> None:
    hog = workload(HOG, ["n1"], container(env=[{"name": "GOMAXPROCS", "value": threads}]))
    planned = judge_and_plan(find_hog(), build_cluster({"n1": "16"}, workload(WEB, ["n1"]), hog))
    assert planned.findings[0].state == state
    assert bool(planned.plan) == (state == "active")


@pytest.mark.parametrize(("request_", "limit", "gain"), [("100m", "400m", 0.56), ("600m", "600m", 0.33)])
def test_a_limit_gains_only_the_time_for_which_it_throttles(request_: str, limit: str, gain: float) -> None:
    hog = edited(workload(HOG, ["n1"], container(request=request_)), strategy={"type": "Recreate"})
    [action] = plan_without_restarts(find_hog(cores=0.9, others=0.2), hog, cores="1")
    assert action.title.endswith(f"CPU limit of {limit}.")
    assert action.gain_share == pytest.approx(gain, abs=0.01)


def test_a_culprit_is_held_to_its_request_where_the_other_pods_leave_no_room() -> None:
    hog = edited(workload(HOG, ["n1"], container(request="500m")), strategy={"type": "Recreate"})
    [action] = plan_without_restarts(find_hog(cores=5, others=15), hog)
    assert action.title.endswith("CPU limit of 500m.")
    assert action.gain_share == pytest.approx(0.9)
    assert "10 times as long" in action.cost


@pytest.mark.parametrize(
    ("name", "objects", "reason"),
    [
        (HOG, workload(HOG, ["n1"], priorityClassName="system-node-critical"), "is a system component"),
        (HOG, workload(HOG, ["n1"]) + autoscaler(HOG), "is autoscaled"),
        (HOG, workload(HOG, ["n1"]) + vertical_autoscaler(HOG), "a VerticalPodAutoscaler"),
        (HOG, workload(HOG, ["n1"], guaranteed("900m")), "uses no more CPU than it requests"),
        (HOG, workload(HOG, ["n1"], container(ports=[{"containerPort": 80}])), "may serve requests"),
        (CRON, edited(workload(CRON, ["n1"]), schedule="*/10 * * * *"), "20 min, but its interval is 10 min"),
    ],
)
def test_a_harmful_restraint_is_declined_with_its_reason(name: str, objects: list[Json], reason: str) -> None:
    [action] = plan_without_restarts(find_hog(culprit=name, cores=0.9, others=0.2), objects, cores="1")
    assert action.kind != "restrain"
    assert reason in action.rejected[-1]


@pytest.mark.parametrize(
    ("schedule", "minutes"),
    [
        ("@hourly", 60),
        ("5,50 * * * 7", 15),
        ("0 1,23 * * *", 120),
        ("@weekly", 7 * 1440),
        ("0 2 * * 0", 7 * 1440),
        ("0 2 * * MON,thu", 3 * 1440),
        ("0 1,23 * * 1", 22 * 60),
        ("0 0 1 * ?", 28 * 1440),
        ("0 0 1 * 1", 1440),
        ("*/60 */24 * * *", 1440),
        ("0 0 30 2 *", 0),
        ("*/0 * * * *", 0),
        ("", 0),
    ],
)
def test_the_shortest_interval_of_a_schedule(schedule: str, minutes: int) -> None:
    assert read_interval(schedule) == (60 * minutes or None)


def test_the_advisor_names_its_own_settings_and_gets_no_node() -> None:
    advisor = "tools/deployment/colocation-advisor"
    [action] = plan_without_restarts(find_hog(culprit=advisor), workload(advisor, ["n1"]))
    assert "settings.schedule.learn" in action.title


def test_a_name_that_only_contains_that_of_the_advisor_gets_the_usual_fix() -> None:
    tenant = "team/deployment/colocation-advisor-load-test"
    action = plan_without_restarts(find_hog(culprit=tenant), workload(tenant, ["n1"]))[0]
    assert "settings.schedule" not in action.title


def test_the_advisor_gets_no_second_limit() -> None:
    advisor = "tools/deployment/colocation-advisor"
    cluster = build_cluster({"n1": "16"}, workload(advisor, ["n1"], container(limit="12")))
    action = add_plan(find_hog(culprit=advisor), cluster).plan[0]
    assert "settings.schedule.collect" in action.title
    assert "limits.cpu" not in action.title


def test_uneven_traffic_is_balanced_and_spread_replicas_stay() -> None:
    uneven = Findings(other_causes=[OwnLoad(victim=WEB, slowdown=1.0, origin="uneven traffic")])
    assert add_plan(uneven).plan[0].kind == "balance_traffic"
    [action] = add_plan(build_findings([WEB], WEB, "other"), build_cluster(TWO, workload(WEB, TWO))).plan
    assert "Spread" not in action.title


def test_a_bug_in_a_remedy_is_reported_as_ours(monkeypatch: pytest.MonkeyPatch) -> None:
    bugs: list[Exception] = []
    monkeypatch.setattr(errors, "report_bug", bugs.append)
    monkeypatch.setattr(raise_request, "Option", None)
    [action] = add_plan(build_findings(), build_cluster(TWO, workload(WEB, TWO), workload(HOG, ["n1"]))).plan
    assert isinstance(bugs[0], TypeError)
    assert any("the advisor has a bug (TypeError)" in reason for reason in action.rejected)
