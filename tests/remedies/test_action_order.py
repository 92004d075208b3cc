"""The order of the actions, their ids and their prerequisites."""

import pytest
from msgspec.structs import replace

from diagnosis.problems.grouping import add_problems
from diagnosis.problems.steps import insert_steps, select_steps
from featurestore.records.actions import Action, ActionKind
from featurestore.records.finding_parts import Harm, Severity
from featurestore.records.findings import CpuLimit, Findings, NoisyNeighbour, Unexplained
from remedies import functions
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, build_findings, container, usage, workload

CART = "store/deployment/cart"
ETL = "data/deployment/etl"
NODES = dict.fromkeys(["n1", "n2", "n3", "n4"], "4")


def pair(victim: str, aggressor: str, lost_s: float) -> NoisyNeighbour:
    [finding] = build_findings([victim], aggressor, "other").findings
    return replace(finding, latency_cost_s_per_day=lost_s)


def plan(*pairs: NoisyNeighbour, **fields) -> list[Action]:
    web = workload(WEB, ["n1"], container(limit="200m"))
    cluster = build_cluster(NODES, web, workload(HOG, ["n1"]), workload(CART, ["n2"]), workload(ETL, ["n2"]))
    return add_plan(Findings(findings=list(pairs), cpu_usage=[usage(WEB, 0.2)], **fields), cluster).plan


def test_independent_actions_swap_their_ranks_and_keep_their_ids() -> None:
    first, second = plan(pair(WEB, HOG, 900), pair(CART, ETL, 100))
    later = plan(pair(WEB, HOG, 100), pair(CART, ETL, 900))
    assert first.victims == [WEB]
    assert first.id != second.id
    assert [(action.rank, action.id, action.requires) for action in later] == [(1, second.id, []), (2, first.id, [])]


@pytest.mark.slow
def test_second_change_of_a_workload_requires_only_the_first() -> None:
    limit = CpuLimit(victim=WEB, slowdown=0.5, latency_cost_s_per_day=10)
    actions = plan(pair(WEB, HOG, 900), pair(CART, ETL, 100), other_causes=[limit])
    assert [(action.restarts, action.requires) for action in actions] == [([WEB], []), ([CART], []), ([WEB], [1])]


def test_the_steps_follow_the_list_even_if_the_first_is_only_advice() -> None:
    backend = Unexplained(victim=ETL, severity=Severity.CRITICAL, harm=Harm(request_s=5))
    # The list ranks by the worst hour, in which the victim with the smaller total lost more.
    pairs = [replace(pair(WEB, HOG, 900), impact=0.2), replace(pair(CART, ETL, 100), impact=0.9)]
    findings = add_problems(Findings(findings=pairs, other_causes=[backend]))
    actions = plan(*pairs, other_causes=[backend], problems=findings.problems)
    assert [(action.rank, action.victims) for action in actions] == [(1, [ETL]), (2, [CART]), (3, [WEB])]
    assert "database" not in actions[0].title


def test_an_answer_renumbers_its_steps_and_keeps_their_prerequisites() -> None:
    advice = Action(kind=ActionKind.REDUCE_USAGE, title="", reason="", victims=[])
    steps = [replace(advice, rank=rank, id=name) for rank, name in enumerate("abcd", 1)]
    steps[3] = replace(steps[3], requires=[2])
    selected = select_steps(steps, [steps[3], steps[0]])
    assert [(each.rank, each.id, each.requires) for each in selected] == [(1, "b", []), (2, "d", [1]), (3, "a", [])]


def test_the_step_for_a_function_comes_at_the_turn_of_its_problem() -> None:
    pairs = [replace(pair(WEB, HOG, 9), impact=0.2), replace(pair("guest/lookup", ETL, 9), impact=0.9)]
    findings = add_problems(Findings(findings=pairs, plan=plan(pairs[0])))
    steps = insert_steps(findings, functions.propose(pairs[1:], "observe"))
    assert [(each.rank, each.victims) for each in steps] == [(1, ["guest/lookup"]), (2, [WEB])]


@pytest.mark.slow
def test_id_in_a_team_plan_is_not_reused_for_another_aggressor() -> None:
    def identify(aggressor: str) -> str:
        cluster = build_cluster(NODES, workload(WEB, ["n1"]), workload(aggressor, ["n1"]))
        return add_plan(build_findings(aggressor=aggressor), cluster, for_teams=True).team_plans["shop"][0].id

    assert identify(HOG) != identify(ETL)
