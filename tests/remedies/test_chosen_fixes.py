"""The service keeps each problem's fix from one plan to the next, while that is safe and enough."""

import pytest
from msgspec.structs import replace

from featurestore.records.findings import Findings
from featurestore.records.proofs import ChangeKind, FixVerdict, KnownChange, Proof
from remedies import plan
from remedies.model.cluster import Cluster
from remedies.options.resources import raise_request
from testbed.fakes.plan_clusters import (
    HOG,
    WEB,
    build_cluster,
    build_findings,
    container,
    edited,
    usage,
    workload,
)
from tests.support.services.assessments import judge_and_plan
from tests.support.services.sample_findings import UNTIL

CART = "shop/deployment/cart"
CRON = "batch/cronjob/report"
TWO = {"n1": "16", "n2": "16"}
SERVER = workload(WEB, ["n1"])
CULPRIT = workload(HOG, ["n1"])
ONE_NODE = build_cluster({"n1": "16"}, SERVER, CULPRIT)
FINDINGS = build_findings()
[PAIR] = FINDINGS.findings


def publish(findings: Findings, cluster: Cluster, previous: Findings | None = None) -> Findings:
    return plan.add_plan(findings, cluster, for_teams=True, chosen_fixes=previous.chosen_fixes if previous else ())


@pytest.fixture(scope="module")
def first() -> Findings:
    return publish(FINDINGS, ONE_NODE)


@pytest.mark.parametrize(
    "objects",
    [
        pytest.param([workload(WEB, ["n1"], container("renamed"))], id="another container"),
        pytest.param([edited(SERVER, strategy={"type": "Recreate"})], id="unsafe"),
        pytest.param([edited(SERVER, {"labels": {"app.kubernetes.io/managed-by": "Helm"}})], id="managed"),
        pytest.param([], id="gone"),
    ],
)
def test_no_command_outlives_its_target(first, objects) -> None:
    [old] = first.plan[0].changes
    second = publish(FINDINGS, build_cluster({"n1": "16"}, *objects, CULPRIT), first)
    assert old.command
    assert old.command not in repr([second.plan, second.team_plans, second.chosen_fixes])


def test_a_fix_stays_although_a_better_one_has_become_possible(first) -> None:
    larger = build_cluster(TWO, SERVER, CULPRIT)
    assert publish(FINDINGS, larger).plan[0].kind == "separate"
    assert publish(FINDINGS, larger, first).plan[0].changes == first.plan[0].changes
    fragile = build_cluster(TWO, edited(SERVER, strategy={"type": "Recreate"}), CULPRIT)
    assert publish(FINDINGS, fragile, first).plan[0].restarts == [HOG]


def test_a_request_keeps_its_value_while_that_is_enough(first) -> None:
    busier = replace(FINDINGS, cpu_usage=[usage(WEB, 0.2), usage(HOG, 0.8)])
    assert publish(busier, ONE_NODE).plan[0].title != first.plan[0].title
    assert publish(busier, ONE_NODE, first).plan[0].title == first.plan[0].title


def test_a_fix_is_replaced_if_it_leaves_out_half_of_the_harm(first) -> None:
    cluster = build_cluster({"n1": "16"}, SERVER, workload(CART, ["n1"]), CULPRIT)
    assert publish(build_findings([WEB, CART]), cluster, first).plan[0].victims == [WEB, CART]


def starve(others: float) -> Findings:
    """A CronJob takes the one core of a node. A third of it must stay idle, and other pods use some."""
    findings = build_findings(aggressor=CRON)
    hog = replace(usage(CRON, 1.0), other_cores={"n1": others})
    return replace(findings, cpu_usage=[findings.cpu_usage[0], hog])


@pytest.mark.parametrize(("others", "fresh", "kept"), [(0.3, "350m", "400m"), (0.45, "200m", "200m")])
def test_a_restraint_stays_first_and_keeps_its_limit_while_that_nearly_fits(others, fresh, kept) -> None:
    fragile = edited(SERVER, strategy={"type": "Recreate"})
    previous = publish(starve(0.2), build_cluster({"n1": "1"}, fragile, workload(CRON, [])))
    assert (
        publish(starve(others), build_cluster({"n1": "1"}, fragile, workload(CRON, [])))
        .plan[0]
        .title.endswith(f"limit of {fresh}.")
    )
    larger = build_cluster({"n1": "1", "n2": "1"}, SERVER, workload(CRON, []))
    assert publish(starve(others), larger).plan[0].kind == "separate"
    restraint, fallback = publish(starve(others), larger, previous).plan
    assert restraint.title.endswith(f"limit of {kept}.")
    assert [edit.new for edit in restraint.list_edits()] == [kept]
    assert fallback.kind == "separate"


def test_no_further_step_follows_before_an_advised_limit_is_tested() -> None:
    cluster = build_cluster({"n1": "1", "n2": "1"}, SERVER, workload(CRON, [], container(limit="500m")))
    result = judge_and_plan(starve(0.15), cluster)
    assert (result.findings[0].state, result.plan) == ("changed", [])


def test_a_victim_that_has_left_with_its_new_request_is_not_asked_for_more() -> None:
    spread = build_cluster(TWO, workload(WEB, ["n2"]), CULPRIT)
    state = plan.build_state(FINDINGS, spread)
    assert raise_request.propose(state, [PAIR]).draft.changes
    assert (
        raise_request.propose(
            state,
            [
                replace(
                    PAIR,
                    proof=Proof(
                        change=KnownChange(kind=ChangeKind.SETTINGS, at=UNTIL),
                        verdict=FixVerdict.NOT_FIXED,
                        reason="",
                    ),
                )
            ],
        )
        is None
    )
