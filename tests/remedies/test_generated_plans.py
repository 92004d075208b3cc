"""No plan for a random combination of hard traits breaks a rule, according to an independent judge."""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from diagnosis.harm.impact import Rating
from featurestore.records.actions import Action, ActionKind, Change
from featurestore.records.finding_parts import Severity
from featurestore.records.findings import CpuLimit, Findings, NoisyNeighbour, SlowNode
from pipeline.records import KubeContext
from testbed.fakes.plan_clusters import read_state
from tests.support.real_cluster.plan_judge import judge_plan
from tests.support.real_cluster.plan_scenarios import (
    CONTEXT,
    App,
    Json,
    Scenario,
    build_objects,
    draw_scenario,
    measure_throttling,
    simulate_windows,
    web,
    worker,
)
from tests.support.services.assessments import complete_findings

KUBECTL = f'kubectl --kubeconfig /k --context "{CONTEXT}"'


def make_plan(scenario: Scenario, objects: Sequence[Json]) -> list[Action]:
    """Name the true culprit, and leave the diagnosis and the remedy to the product."""
    victims = [app.key for app in scenario.victims]
    loss: Json = {"slowdown": 0.6, "latency_cost_s_per_day": 1000.0, "severity": Severity.WARNING}
    if scenario.throttled_container:
        findings = Findings(other_causes=[CpuLimit(victim=victims[0], **loss)])
    elif scenario.cause == "slow-node":
        findings = Findings(other_causes=[SlowNode(node="n0", victim=victim, **loss) for victim in victims])
    else:
        loss |= {"aggressor": scenario.aggressor.key, "resource": "disk" if scenario.cause == "disk" else "cpu"}
        pairs = [NoisyNeighbour(rank=rank, victim=victim, **loss) for rank, victim in enumerate(victims, 1)]
        findings = Findings(findings=pairs)
    findings = replace(findings, latency_metrics=dict.fromkeys(victims, "seconds"))
    read = partial(read_state, objects, KubeContext(CONTEXT, ("/k",)), scenario.unreadable)
    windows = simulate_windows(scenario, objects)
    ratings = {finding.id: Rating(0.6, Severity.WARNING) for finding in findings.all_causes}
    with mock.patch("jobs.assessment.rate_harm", return_value=ratings):
        return complete_findings(findings, windows, read, partial(measure_throttling, scenario)).plan


@pytest.mark.extended
def test_no_action_breaks_a_rule() -> None:
    faults = []
    usable = Counter()
    for seed in range(100):
        scenario = draw_scenario(seed)
        objects = build_objects(scenario)
        plan = make_plan(scenario, objects)
        faults += (f"seed {seed}: {fault}" for fault in judge_plan(scenario, objects, plan))
        if any(change.command or change.patch for change in plan[0].changes):
            usable[plan[0].kind] += 1
    assert faults == []
    # A planner that proposes nothing would pass the judge.
    assert usable.total() > 50
    assert usable.keys() >= {"separate", "raise_request", "dedicate_nodes", "raise_limit", "drain_node"}


def set_cpu(app: App, container: str = "main", **amounts: str) -> Change:
    resources = {field: {"cpu": cores} for field, cores in amounts.items()}
    patch = {"spec": {"template": {"spec": {"containers": [{"name": container, "resources": resources}]}}}}
    return Change(app.key, "", f"{KUBECTL} patch", patch, undo="undo")


RAISE = set_cpu(web(), requests="2")
CUT = set_cpu(worker(), requests="10m")


def case(rules: str, change: Change, victim: App | None = None, **traits: Any) -> Any:
    return pytest.param(Scenario(victim or web(), **traits), change, set(rules.split()), id=rules or "safe")


@pytest.mark.parametrize(
    ("scenario", "change", "rules"),
    [
        case("", RAISE),
        case("", CUT, aggressor=worker(priority="expendable")),
        case("consent", CUT),
        case("consent", CUT, aggressor=worker(consents=True, reads_request=True)),
        case("consent", CUT, aggressor=worker(consents=True, scaler="keda-queue")),
        case("limit", set_cpu(worker(), limits="4")),
        case("order", set_cpu(worker(), requests="12"), web(request=0.25)),
        case("overfull", set_cpu(web(), requests="15")),
        case("evidence", RAISE, cause="caches"),
        case("evidence", RAISE, node_cores=64, idle_cores=19),
        case("percentage", RAISE, aggressor=worker(is_guaranteed=True)),
        case("qos", set_cpu(web(), limits="6"), web(is_guaranteed=True), cause="limit"),
        case("exclusive", set_cpu(web(), requests="1.5", limits="1.5"), web(is_guaranteed=True), cause="limit"),
        case("threshold", RAISE, web(scaler="container-cpu")),
        case("invalid", RAISE, web(limit=1.5)),
        case("downtime", RAISE, web(recreates=True)),
        case("budget", RAISE, web(budget=0)),
        case("budget", Change("n0", "", f"{KUBECTL} drain n0", undo="undo"), aggressor=worker(budget=0)),
        case("undone", RAISE, web(manager="helm")),
        case("undone", RAISE, web(admitted_request=1, has_vpa=True)),
        case("manager", replace(RAISE, command=""), web(manager="flux")),
        case("container", set_cpu(web(), limits="4"), web(limit=2, sidecar="native"), cause="sidecar-limit"),
        case("context undo", replace(RAISE, command="kubectl patch", undo="")),
        case("unchecked", RAISE, unreadable="nodes"),
    ],
)
def test_judge_names_the_broken_rule(scenario: Scenario, change: Change, rules: set[str]) -> None:
    action = Action(
        kind=ActionKind.RAISE_REQUEST, title="", reason="", victims=[web().key], gain_share=0.9, changes=[change]
    )
    faults = judge_plan(scenario, build_objects(scenario), [action])
    assert {fault.partition(":")[0] for fault in faults} == rules
