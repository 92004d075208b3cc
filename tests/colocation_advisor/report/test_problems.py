"""The list of problems, with which every format begins."""

import re
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest
from msgspec.structs import replace
from rich.text import Text

from colocation_advisor.report.blocks import Item
from colocation_advisor.report.incidents import outline_incidents, tell_incident
from colocation_advisor.report.plan_outline import format_gain, outline_action_page
from colocation_advisor.report.problems import describe_result, outline_problems
from colocation_advisor.report.render.html import render_report
from colocation_advisor.report.render.markdown import render_markdown
from colocation_advisor.report.render.terminal import render_summary
from diagnosis.findings.ranking import Evidence, build_findings
from diagnosis.incidents.history.loss import tabulate_loss
from diagnosis.problems.grouping import add_problems, list_problems
from diagnosis.problems.published import judge_evidence
from diagnosis.problems.titles import name_cause
from featurestore.records.actions import Action, ActionKind, Change, ComparedOption, Edit
from featurestore.records.causes import Cause, IncidentCause
from featurestore.records.finding_parts import Contention, ContentionKind, FindingState, Harm, Severity, WorstTimes
from featurestore.records.findings import (
    CpuLimit,
    Dependency,
    Findings,
    NoisyNeighbour,
    NotAssessed,
    Unexplained,
    WorkOutsidePods,
)
from featurestore.records.incidents import HarmKind, IncidentConsumer, IncidentVictim, SharedResource
from featurestore.records.proofs import (
    ChangeKind,
    FixVerdict,
    KnownChange,
    Level,
    Promise,
    Proof,
    Receipt,
    Relief,
    write_receipt,
)
from featurestore.records.verdicts import Signal
from featurestore.schemas import NODE_CAUSES
from pipeline.records import Period
from pipeline.times import format_time
from remedies.plan import add_plan
from tests.support.services.sample_findings import UNTIL
from tests.support.services.sample_incidents import build_kill

KILL = NoisyNeighbour(
    victim="db", aggressor="leak", resource="memory", harm=Harm(kills=2), severity=Severity.CRITICAL
)
SLOW = NoisyNeighbour(
    victim="web", aggressor="hog", reason="heavy_load", harm=Harm(request_s=9), severity=Severity.WARNING
)
FIX = Action(
    rank=1,
    kind="correct_requests",
    title="Request memory.",
    reason="",
    victims=["db"],
    finding_ids=[KILL.id],
    changes=[
        Change("db", "", "kubectl a", undo="kubectl undo", edits=[Edit("db", "memory request", "none", "2Gi")]),
        Change("leak", "", "kubectl b", edits=[Edit("leak", "memory request", "64Mi", "3Gi")]),
    ],
)


def report(**fields) -> Findings:
    return add_problems(Findings(**fields))


@pytest.mark.parametrize(
    "render",
    [
        render_summary,
        lambda each: render_markdown(each, 10),
        lambda each: render_report(each, {}, "").split("<main")[1],
    ],
)
def test_problems_are_sorted_by_severity_and_solved_ones_come_last(render: Callable[[Findings], str]) -> None:
    receipt = Receipt(UNTIL, "It held.")
    solved = replace(KILL, aggressor="old", state=FindingState.FIXED, needs_action=False, receipt=receipt)
    pairs = [solved, SLOW, replace(SLOW, aggressor="leak", resource="memory"), KILL]
    text = render(report(findings=pairs, other_causes=[CpuLimit(victim="api", slowdown=0.1)], plan=[FIX]))
    phrases = [
        "4 problems in 24 h: 1 critical, 1 warning, 1 info, 1 solved.",
        "leak took the node's memory, and db was OOM-killed 2 times; 1 more victim.",
        "Not fixed.",
        "Request memory.",
        "hog slowed down web",
        "api was slowed down by its own CPU limit",
        "old took",
        "It held.",
        "Old value",
        "64Mi",
        "What to do",
    ]
    assert sorted(phrases, key=text.index) == phrases


def test_a_hot_cluster_has_its_worst_problem_in_the_first_24_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    pairs = [replace(SLOW, victim=f"web-{number}", aggressor=f"hog-{number % 60}") for number in range(300)]
    small = [replace(SLOW, aggressor=f"hog-{7 + cost}0", request_s=9 - cost, is_background=True) for cost in range(4)]
    findings = report(findings=[*pairs, KILL, *small], plan=[FIX])
    lines = Text.from_ansi(render_summary(findings)).plain.splitlines()
    assert len(lines) <= 47
    assert re.search(
        "CRITICAL leak .* Fix: Request memory.*share of the load", " ".join(" ".join(lines[:24]).split())
    )
    assert "too small to list: some delay from hog-70, hog-80, hog-90." in " ".join(" ".join(lines).split())


def test_ten_critical_problems_are_shown_even_if_they_exceed_the_screen() -> None:
    kills = [replace(KILL, aggressor=f"leak-{number}") for number in range(12)]
    plan = [replace(FIX, rank=rank, title="Long. " * 60, finding_ids=[kill.id]) for rank, kill in enumerate(kills, 1)]
    findings = report(findings=kills, plan=plan)
    page = render_report(findings, {}, "").partition("More problems")[0]
    for text in (render_summary(findings), page):
        assert text.count("took the node's memory, and db was OOM-killed") == 10


@pytest.mark.parametrize("render", [render_summary, lambda each: render_markdown(each, 10)])
def test_advice_names_its_fallback_by_title(render: Callable[[Findings], str]) -> None:
    advice = replace(FIX, kind=ActionKind.RESTRAIN, title="Ask the owner.", changes=[])
    others = [replace(advice, rank=rank, finding_ids=[]) for rank in (2, 3)]
    text = render(report(findings=[KILL], plan=[advice, *others, replace(FIX, rank=4)]))
    assert re.search(r"Advice:\W+Ask the owner\W+Fallback:\W+Request memory", text)
    assert "step 4" not in text.lower()


def test_the_fix_of_a_possibly_related_problem_is_labelled_as_such() -> None:
    joined = Unexplained(victim="web", harm=Harm(request_s=9), part_of=KILL.problem_id, is_consequence=True)
    answer = Findings(other_causes=[joined], plan=[FIX])  # The answer about web has none of db's findings.
    [problem] = list_problems(answer, [joined])
    [card] = outline_problems(answer, {"web": "web"}, [replace(problem, action=0)])
    assert card.remedy == Item("Fix for the possibly related problem", "Request memory.")


def test_a_healthy_cluster_is_told_what_was_checked_and_what_was_not() -> None:
    text = render_summary(report(workloads=3, assessed=2, not_assessed=[NotAssessed("queue", "", "no metric")]))
    assert "Checked 2 of 3 workloads" in text
    assert "Not checked for slowdowns: queue (no metric)" in text


def test_a_short_period_has_no_gain_per_day() -> None:
    action = replace(FIX, gain_s_per_day=7200, gain_share=0.8)
    assert format_gain(action, days=0.1) == "80 % of the slowdown"
    assert "2 h a day" in format_gain(action, days=7)


def test_an_action_begins_with_its_change_and_risk_and_folds_the_rest() -> None:
    options = [ComparedOption(title="Request memory.", restarted_pods=2), ComparedOption(title="Move.", nodes=0)]
    action = replace(FIX, risks=["It may stall."], notes=["Mind the quota."], options=options)
    main, notes, compared, undo = outline_action_page(action, {}, 1)
    edits, risk, commands, _ = main.blocks
    assert edits.rows == [
        ["db", "memory request", "none", "2Gi"],
        ["leak", "memory request", "64Mi", "3Gi"],
    ]
    assert (risk.text, commands.lines) == ("It may stall.", ["kubectl a &&", "kubectl b"])
    assert [section.is_collapsed for section in (main, notes, compared, undo)] == [False, True, True, True]
    assert compared.blocks[0].headers == ["Option", "#Restarts"]
    assert undo.blocks[-1].text == "kubectl undo"


def test_a_solved_slowdown_whose_harm_is_before_the_period_has_only_the_figures_of_its_receipt() -> None:
    receipt = Receipt(UNTIL, "The victim took 26 → 12 ms.")
    levels = [Level(workload=SLOW.victim, signal=Signal.LATENCY, value=each, usual=0.01) for each in (0.027, 0.012)]
    change = KnownChange(kind=ChangeKind.SETTINGS, at=UNTIL)
    proof = Proof(change=change, verdict=FixVerdict.FIXED, reason="", reliefs=[Relief(*levels)])
    harm = Harm()
    solved = replace(
        SLOW, harm=harm, slowdown=1.0, state=FindingState.FIXED, needs_action=False, receipt=receipt, proof=proof
    )
    page = render_report(report(findings=[solved]), {}, "")
    assert ("took 26 → 12 ms" in page, "27 ms" in page) == (True, False)


def test_a_proof_quotes_the_slowed_latency_of_each_finding_and_names_the_new_usual_one() -> None:
    def relieve(workload: str, before_s: float, after_s: float) -> Relief:
        level = Level(workload=workload, signal=Signal.LATENCY, value=before_s, usual=0.01)
        return Relief(level, replace(level, value=after_s, usual=0.02))

    proof = Proof(
        change=KnownChange(kind=ChangeKind.SETTINGS, at=UNTIL),
        verdict=FixVerdict.FIXED,
        reason="",
        promise=Promise("Raise the request.", 0.9),
        reliefs=[relieve("web", 0.092, 0.022), relieve("front", 0.095, 0.02)],
    )
    harm = Harm(request_s=9, usual_latency_s=0.01, latency_s=0.077)
    solved = {"state": FindingState.FIXED, "needs_action": False}
    pair = replace(SLOW, harm=harm, proof=proof, receipt=write_receipt(proof, "web", harm.latency_s), **solved)
    caller = Dependency(
        victim="front", path=["front", "web"], origin_id=pair.id, harm=replace(harm, latency_s=0.081), **solved
    )
    findings = report(findings=[pair], other_causes=[replace(caller, linked_id=pair.id, part_of=pair.problem_id)])
    text = " ".join(render_summary(findings).split())
    assert re.findall(r"took (\d+) ms before", text) == ["77", "81"]
    assert "+10 % remains, against 20 ms" in text


def test_a_warning_for_slow_requests_is_not_called_info() -> None:
    times = WorstTimes(seconds=60, latency_s=None, remark="only info, because its latency did not rise")
    harm = Harm(request_s=0, wait_s=3)
    pair = replace(SLOW, harm=harm, impact=0.5, worst_times=times, slow_request_shares=(0.001, 0.016))
    [card] = outline_problems(report(findings=[pair]), {})
    assert card.consequence == "This is a warning, because slow requests rose: 0.1 → 1.6 %."


def test_calls_to_one_callee_name_their_cause() -> None:
    calls = Dependency(victim="front", path=["front", "db"], origin_id="")
    findings = [calls, replace(calls, origin_cause=Cause.NEIGHBOUR, culprit="hog")]
    findings.append(replace(calls, origin_cause=Cause.CROWDING))
    causes = [name_cause(finding, {"db": "db", "hog": "hog"}) for finding in findings]
    assert causes == ["calls to db", "calls to db (hog)", "calls to db (a busy cluster)"]


@pytest.mark.parametrize(("calm_s", "status"), [(0, "Still going on"), (30, "Not fixed")])
def test_only_harm_in_the_newest_sample_is_still_going_on(calm_s: int, status: str) -> None:
    incident = replace(build_kill(), end=None, last_seen=UNTIL - timedelta(seconds=calm_s))
    findings = report(until=UNTIL, findings=[replace(KILL, incidents=[incident.id])], incidents=[incident])
    assert status in render_summary(findings)


def test_one_cause_on_several_nodes_is_one_problem() -> None:
    harm = Harm(restarts=2)
    causes = [WorkOutsidePods(node=node, resource="cpu", victim=f"web-{node}", harm=harm) for node in ("n1", "n2")]
    causes.append(WorkOutsidePods(node="n3", resource="memory", victim="db", harm=Harm(restarts=1)))
    findings = report(other_causes=causes)
    of_cpu, of_memory = add_problems(findings).problems
    assert all(part in of_cpu.title for part in ("CPU", "n1", "n2", "restarted 4 times"))
    assert " and 1 more were harmed" in of_cpu.title
    assert "n3" in of_memory.title


def test_unknown_harm_is_a_problem_with_its_facts_and_without_a_command() -> None:
    victim = IncidentVictim(workload="web", harm=[HarmKind.ERRORS], failed_requests=500)
    unknown = {"cause": IncidentCause.UNKNOWN, "culprits": [], "suspects": [IncidentConsumer("prober", 1.0)]}
    incident = build_kill(
        resource=SharedResource.CONNTRACK, victims=[victim], not_cleared=["web"], last_seen=UNTIL, **unknown
    )
    period = Period(UNTIL - timedelta(hours=2), UNTIL)
    evidence = Evidence(incidents=[incident], loss=tabulate_loss([incident], period.since), period=period)
    findings = add_plan(judge_evidence(evidence))
    [problem] = add_problems(findings).problems
    assert (problem.severity, findings.plan[problem.action].changes) == ("critical", [])
    assert all(part in problem.title for part in ("web", "conntrack", "unknown", "prober", "500 errors"))


def test_replicas_are_not_called_their_own_neighbour() -> None:
    [problem] = report(findings=[replace(SLOW, aggressor="web")]).problems
    assert problem.title.startswith("The replicas of web slowed each other down")
    [problem] = report(findings=[replace(KILL, aggressor="db")]).problems
    assert problem.title.startswith("The replicas of db together took")


def test_a_kill_names_its_node() -> None:
    incident = build_kill()
    findings = report(findings=[replace(KILL, incidents=[incident.id])], incidents=[incident])
    assert "leak took the memory of n1, and db was OOM-killed" in render_summary(findings)


@pytest.mark.parametrize(("kind", "names_cpu"), [("cpu_wait", True), ("unknown", False), ("other", False)])
def test_the_headline_blames_the_cpu_only_if_the_victim_waited_for_it(kind: str, names_cpu: bool) -> None:
    contention = Contention(kind=ContentionKind(kind), wait_share=0.0, evidence="")
    findings = report(findings=[replace(SLOW, resource="cpu", contention=contention)])
    assert ("through CPU" in render_summary(findings)) == names_cpu


def test_a_long_open_incident_gives_its_length() -> None:
    incident = build_kill(180, end=None, last_seen=UNTIL)
    assert "for at least 3 h" in next(tell_incident(incident, {}))


def test_groups_of_incidents_begin_with_what_sets_them_apart() -> None:
    slowed = [IncidentVictim(workload="web", harm=[HarmKind.LATENCY])]
    incidents = [build_kill(age) for age in (10, 20)] + [build_kill(age, victims=slowed) for age in (30, 40)]
    section = outline_incidents(report(incidents=incidents), {}, 5, is_brief=True)
    assert [story.text.partition(" caused by")[0] for story in section.blocks] == ["OOM kill", "Slowdown"]


def test_a_disk_is_described_by_its_bytes_without_the_weight_of_operations() -> None:
    culprit = IncidentConsumer("backup", 0.96, 0.0, 362 * 2**20, bytes_per_s=124e6)
    story = " ".join(tell_incident(build_kill(resource=SharedResource.DISK, culprits=[culprit]), {}))
    assert re.findall(r"\d+ (?:%|MiB/s)", story) == ["96 %", "118 MiB/s"]


def test_a_slow_replica_names_the_suspect_of_its_incident() -> None:
    victim = IncidentVictim(workload="web", harm=[HarmKind.LATENCY])
    unknown = {"cause": IncidentCause.UNKNOWN, "culprits": [], "suspects": [IncidentConsumer("backfill", 1.0)]}
    incident = build_kill(resource=SharedResource.CPU, victims=[victim], **unknown)
    row = {"cause": "slow_replica", "node": "n1", "victims": ["web"], "periods": [], "detail": "", "slowdown": 9.0}
    findings = build_findings(Evidence(incidents=[incident], node_causes=pa.Table.from_pylist([row], NODE_CAUSES)))
    [problem] = add_problems(findings).problems
    assert "slower on n1 than elsewhere, and backfill is a suspect" in problem.title
    assert add_plan(findings).plan[0].title == "Check whether backfill slows down web on n1."


@pytest.mark.parametrize(("hours_ago", "has_date"), [(23, False), (25, True)])
def test_a_time_has_its_date_after_a_day(hours_ago: int, has_date: bool) -> None:
    at = datetime.now(UTC) - timedelta(hours=hours_ago)
    assert format_time(at, until=at) == f"{at:%Y-%m-%d }" * has_date + f"{at:%H:%M} UTC"


def test_the_advice_does_not_send_a_workload_to_its_own_owner() -> None:
    findings = add_plan(report(findings=[replace(SLOW, aggressor="web", slowdown=0.5)]))
    assert findings.plan[0].title.startswith("Spread the replicas of web over more nodes")


@pytest.mark.parametrize(("others", "count"), [([], "none"), ([SLOW], "1 of them")])
def test_the_heading_says_how_many_problems_did_harm_in_a_range(others: list[NoisyNeighbour], count: str) -> None:
    earlier = replace(KILL, harm=Harm(), last_seen=UNTIL - timedelta(hours=2))
    findings = report(findings=[earlier, *others], since=UNTIL - timedelta(minutes=5), until=UNTIL)
    names = {name: name for name in ("db", "leak", "web", "hog")}
    assert f"5 min, {count} did measurable harm." in describe_result(findings, outline_problems(findings, names))
