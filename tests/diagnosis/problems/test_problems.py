"""The grouping of findings into problems."""

from datetime import datetime, timedelta

import pytest
from msgspec.structs import replace

from diagnosis.problems.grouping import add_problems, join_findings, link_actions
from featurestore.records.actions import Action, ActionKind, Change
from featurestore.records.finding_parts import Fact, FactKind, FindingState, Severity, SlowRevision
from featurestore.records.findings import (
    CpuLimit,
    Crowding,
    Dependency,
    Findings,
    NoisyNeighbour,
    OwnLoad,
    OwnMemory,
    SlowReplica,
    SlowRollout,
    Unexplained,
    UnknownCause,
    WorkOutsidePods,
)
from featurestore.records.incidents import HarmKind, IncidentVictim, SharedResource
from featurestore.records.problems import Problem
from testbed.fakes.plan_clusters import HOG, WEB
from tests.support.services.sample_findings import UNTIL
from tests.support.services.sample_incidents import build_kill

STARVED = IncidentVictim(workload=WEB, harm=[HarmKind.WAITING])
SHORTAGE = build_kill(0, resource=SharedResource.CPU, victims=[STARVED], last_seen=UNTIL + timedelta(minutes=10))
PAIR = NoisyNeighbour(victim=WEB, aggressor=HOG, resource="cpu", incidents=[SHORTAGE.id])


def during(*hours: int) -> list[tuple[datetime, datetime]]:
    """Return ten minutes of each of some hours after the start of `SHORTAGE`."""
    return [(UNTIL + timedelta(hours=hour), UNTIL + timedelta(hours=hour, minutes=10)) for hour in hours]


def group(*causes, shortage=SHORTAGE) -> list[Problem]:
    return add_problems(join_findings(Findings().with_causes(causes), [shortage])).problems


def test_a_culprit_has_one_problem_for_each_kind_of_resource() -> None:
    others = [
        replace(PAIR, victim="db", resource="disk"),
        replace(PAIR, resource="memory"),
        replace(PAIR, aggressor="ci"),
    ]
    problems = group(PAIR, *others, OwnMemory(victim=HOG, resource="memory"))
    assert [(each.culprits, each.victims) for each in problems] == [
        ([HOG], [WEB, "db"]),
        ([HOG], [WEB, HOG]),
        (["ci"], [WEB]),
    ]
    assert problems[0].id == group(PAIR)[0].id


@pytest.mark.parametrize("victims", [["web", "api", "login"], ["api", "web", "login"], ["login", "api", "web"]])
def test_a_problem_keeps_its_first_own_fix_whoever_is_its_worst_victim(victims: list[str]) -> None:
    """The first step was planned for another problem, and happens to help one of the victims."""
    [problem] = group(PAIR)
    problems = [replace(problem, findings=["other"]), replace(problem, findings=victims)]
    fix = Action(kind=ActionKind.RAISE_REQUEST, title="", reason="", victims=[], changes=[Change(WEB, "")])
    plan = [replace(fix, finding_ids=ids) for ids in (["other", "login"], ["web"], ["api"])]
    assert [each.action for each in link_actions(Findings(problems=problems, plan=plan)).problems] == [0, 1]


def test_services_that_slow_down_together_are_one_problem() -> None:
    together = [Unexplained(victim=name, periods=during(1, 2, 3)) for name in "abc"]
    apart = [Unexplained(victim=name, periods=during(5, 6)) for name in "xy"]
    problems = group(*together, *apart)
    assert [each.victims for each in problems] == [["a", "b", "c"], ["x", "y"]]


@pytest.mark.parametrize(
    ("finding", "is_consequence"),
    [
        (Unexplained(victim="caller", periods=during(0)), True),
        (Unexplained(victim="caller", periods=during(0, 3)), False),
        (UnknownCause(node="n2", victim="controller", periods=[(UNTIL, UNTIL)]), True),
        (UnknownCause(node="n2", resource="disk", victim="db", periods=during(0)), False),
        (OwnLoad(victim=HOG, periods=during(0)), True),
        (OwnLoad(victim=WEB, periods=during(0)), False),
    ],
)
def test_harm_only_during_a_shortage_is_its_possible_consequence(finding, is_consequence: bool) -> None:
    first, *others = group(PAIR, finding)
    assert (first.victims, first.consequences, len(others)) == (
        [WEB],
        [finding.id] * is_consequence,
        not is_consequence,
    )


def test_a_shortage_that_lasts_all_day_does_not_explain_ten_slow_minutes() -> None:
    all_day = replace(SHORTAGE, last_seen=UNTIL + timedelta(days=1))
    assert len(group(PAIR, Unexplained(victim="caller", periods=during(3)), shortage=all_day)) == 2


def test_titles_keep_the_system_service_and_the_node_type() -> None:
    service = WorkOutsidePods(node="n1", resource="cpu", victim=WEB, origin="the system service backup")
    replicas = [SlowReplica(victim=name, node=name, origin="the node type is m4") for name in "ab"]
    first, second = group(service, *replicas)
    assert "backup" in first.title
    assert "m4" in second.title


def test_harm_between_or_within_frequent_bursts_is_no_consequence() -> None:
    starts = [UNTIL + timedelta(minutes=minutes) for minutes in range(-180, 1, 10)]
    bursts = [replace(SHORTAGE, start=at, last_seen=at + timedelta(minutes=2)) for at in starts]
    crashes = [UNTIL - timedelta(minutes=minutes) for minutes in (4, 9)]
    causes = [UnknownCause(node=f"n{at.minute}", victim="db", periods=[(at, at)]) for at in crashes]
    pair = replace(PAIR, incidents=[burst.id for burst in bursts])
    joined = join_findings(Findings().with_causes([pair, *causes]), bursts)
    assert [each.is_consequence for each in joined.other_causes] == [False, False]


def test_a_consequence_does_not_raise_the_severity() -> None:
    crash = UnknownCause(node="n2", victim="db", periods=[(UNTIL, UNTIL)], severity=Severity.CRITICAL)
    [problem] = group(replace(PAIR, severity=Severity.WARNING), crash)
    assert (problem.severity, problem.consequences) == ("warning", [crash.id])


def test_a_caller_that_waited_since_a_confirmed_rollout_is_linked_to_it() -> None:
    [(start, end)] = during(3)
    rollout = SlowRollout(victim=WEB, revisions=[SlowRevision(WEB, "5c6b7f9d88", start, end, 0.02, 0.04)])
    front = "shop/deployment/front"
    waiting = Dependency(
        victim=front, path=[front, WEB], origin_id="", periods=during(3), fact=Fact(FactKind.ROLLOUT, "")
    )
    _, joined = join_findings(Findings().with_causes([rollout, waiting]), []).other_causes
    assert (joined.linked_id, joined.origin_cause, joined.problem_id) == (rollout.id, "rollout", rollout.problem_id)


@pytest.mark.parametrize(("hour", "causes"), [(3, {"rollout"}), (6, {"rollout", "cpu_limit"})])
def test_throttling_that_came_only_with_a_slow_revision_belongs_to_its_rollout(hour: int, causes: set[str]) -> None:
    [(start, end)] = during(3)
    rollout = SlowRollout(victim=WEB, revisions=[SlowRevision(WEB, "5c6b7f9d88", start, end, 0.02, 0.04)])
    assert {each.cause for each in group(CpuLimit(victim=WEB, periods=during(hour)), rollout)} == causes


def test_a_culprit_that_is_slow_only_in_its_own_incidents_has_one_problem() -> None:
    """The victims only slowed down, so their callers' unexplained delay would not be a consequence."""
    shortage = replace(SHORTAGE, victims=[IncidentVictim(workload=WEB, harm=[HarmKind.LATENCY])])
    own = Unexplained(victim=HOG, periods=during(0))
    [problem] = group(PAIR, own, shortage=shortage)
    assert problem.consequences == [own.id]


@pytest.mark.parametrize(("hours", "count"), [((3,), 1), ((6,), 2)])
def test_load_that_hurts_only_at_a_cpu_limit_belongs_to_that_problem(hours: tuple[int], count: int) -> None:
    followers = [kind(victim=WEB, periods=during(*hours)) for kind in (OwnLoad, Crowding)]
    problems = group(*followers, CpuLimit(victim=WEB, periods=during(3)))
    assert "cpu_limit" in [each.cause for each in problems]
    assert len(problems) == count  # Without the limit, the busy cluster joins the own load.


def test_a_problem_with_one_victim_fixed_and_another_harmed_is_partly_fixed() -> None:
    [problem] = group(replace(PAIR, state=FindingState.FIXED, needs_action=False), replace(PAIR, victim="db"))
    assert problem.state is FindingState.PARTLY_FIXED


def test_a_caller_follows_the_load_that_joins_the_problem_of_a_limit() -> None:
    limit = CpuLimit(victim=WEB, periods=during(1))
    load = Crowding(victim=WEB, periods=during(1))
    caller = Dependency(victim="front", path=["front", WEB], origin_id=load.id, linked_id=load.id)
    [problem] = group(limit, load, caller)
    assert set(problem.findings) == {limit.id, load.id, caller.id}


@pytest.mark.parametrize(
    ("path", "hours", "count"), [([WEB], (0,), 1), ([WEB, "db"], (0,), 1), ([WEB], (3,), 2), (["db"], (0,), 2)]
)
def test_unexplained_delay_joins_the_explained_delay_of_the_same_callee_and_minutes(path, hours, count) -> None:
    link = {"origin_id": PAIR.id, "linked_id": PAIR.id, "origin_cause": PAIR.cause, "culprit": HOG}
    explained = Dependency(victim="front", path=["front", WEB], periods=during(0), **link)
    unexplained = Dependency(victim="front", path=["front", *path], origin_id="other", periods=during(*hours))
    assert len(group(PAIR, explained, unexplained)) == count
