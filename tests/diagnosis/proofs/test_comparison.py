"""A culprit takes 1 core from minute 5 to 12, gets a limit of 500m at minute 20, and is busy again from minute 30."""

from datetime import timedelta

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from msgspec.structs import replace

from colocation_advisor.report.problems import outline_problems
from diagnosis.findings.acceptance import list_news
from diagnosis.findings.ranking import Evidence, shorten_names
from diagnosis.findings.status import Case
from diagnosis.harm.course import Course
from diagnosis.harm.impact import Rating
from diagnosis.harm.traffic import Measurements
from diagnosis.problems.grouping import add_problems, list_problems
from diagnosis.proofs.changes import find_changes, select_changes
from diagnosis.proofs.selection import FixTests
from featurestore.records.actions import Action, ActionKind, Change
from featurestore.records.finding_parts import FindingState, Harm, Severity
from featurestore.records.findings import CpuLimit, Dependency, Findings, NoisyNeighbour
from featurestore.records.hourly_loss import HOURLY_LOSS
from featurestore.records.incidents import HarmKind, Incident, IncidentConsumer, IncidentVictim, SharedResource
from featurestore.records.proofs import ChangeKind, FixVerdict, KnownChange, Proof
from jobs.assessment import AssessmentOptions, assess
from pipeline.records import Period
from remedies.known_changes import find_remedy
from remedies.plan import build_state
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, build_findings, container, workload
from tests.support.functions.history import BEGIN
from tests.support.services.assessments import NO_API, judge_all, list_incident_findings
from tests.support.services.sample_incidents import build_kill

MINUTE = timedelta(minutes=1)
FRONT = "shop/deployment/front"
BURST = build_kill(
    resource=SharedResource.CPU,
    start=BEGIN + 5 * MINUTE,
    end=BEGIN + 12 * MINUTE,
    last_seen=BEGIN + 12 * MINUTE,
    culprits=[IncidentConsumer(HOG, 1.0, 0.0, 1.0, 0.1)],
    victims=[IncidentVictim(workload=WEB, harm=[HarmKind.LATENCY], latency_s=(0.04, 0.1), slow_requests=4200)],
)


def record(minutes: int, web_ms: float, front_ms: float = 40) -> pa.Table:
    """Both services take 40 ms, 100 ms in the first burst, and the given time in the second."""
    minute = np.arange(minutes)
    bursts = [(minute >= 5) & (minute < 12), minute >= 30]
    common = {"time": [BEGIN + each * MINUTE for each in minute], "seconds": 60.0, "cpu_request_cores": 0.1}
    usage = {"cpu_cores": np.select(bursts, [1.0, 0.5]), "cpu_limit_cores": np.where(minute >= 20, 0.5, np.nan)}
    pods = [pd.DataFrame(common | usage | {"workload": HOG, "pod": HOG, "node": "n1"})]
    for name, node, latency_ms in ((WEB, "n1", web_ms), (FRONT, "n2", front_ms)):
        traffic = {"requests": 600.0, "latency_sum_s": 0.6 * np.select(bursts, [100, latency_ms], 40)}
        pods.append(pd.DataFrame(common | traffic | {"workload": name, "pod": name, "node": node, "cpu_cores": 0.1}))
    return pa.Table.from_pandas(pd.concat(pods), preserve_index=False)


def assess_until(minutes: int, web_ms: float, previous: Findings | None = None, *later: Incident) -> Findings:
    evidence = Evidence(incidents=[BURST, *later], period=Period(BEGIN, BEGIN + minutes * MINUTE))
    return assess(evidence, record(minutes, web_ms), AssessmentOptions(read_state=NO_API, previous=previous))


@pytest.mark.parametrize(
    ("minutes", "web_ms", "state"),
    [(32, 45, "changed"), (35, 45, "fixed"), (35, 85, "partly_fixed"), (35, 98, "active")],
)
def test_a_proof_needs_enough_of_the_load_and_at_most_a_third_of_the_delay(minutes, web_ms, state) -> None:
    [finding] = assess_until(minutes, web_ms).findings
    assert (finding.state, finding.may_alert) == (state, state != "fixed")


@pytest.mark.parametrize(("calm_ms", "state"), [(42, "fixed"), (56, "changed"), (65, "changed")])
def test_a_higher_usual_latency_does_not_pass_for_a_fix(calm_ms: float, state: str) -> None:
    windows = record(40, calm_ms).to_pandas()
    windows["latency_sum_s"] = windows["latency_sum_s"].clip(upper=0.6 * 62)
    is_later = (windows["workload"] == WEB) & (windows["time"] >= BEGIN + 20 * MINUTE)
    windows.loc[is_later, "latency_sum_s"] = 0.6 * calm_ms
    evidence = Evidence(incidents=[BURST], period=Period(BEGIN, BEGIN + 40 * MINUTE))
    findings = assess(evidence, pa.Table.from_pandas(windows), AssessmentOptions(read_state=NO_API))
    assert findings.findings[0].state == state


@pytest.mark.parametrize(("kind", "is_new"), [(ChangeKind.SEPARATION, False), (ChangeKind.MOVE, True)])
def test_a_separation_passes_the_gate_unless_the_next_rollout_can_undo_it(kind: ChangeKind, is_new: bool) -> None:
    proof = Proof(change=KnownChange(kind=kind, at=BEGIN), verdict=FixVerdict.FIXED, reason="", is_apart=True)
    pair = NoisyNeighbour(rank=1, victim=WEB, aggressor=HOG, slowdown=1.0)
    findings = judge_all([Case(finding=pair, proof=proof, rating=Rating(0.5, Severity.WARNING))])
    assert bool(list_news(findings)) is is_new


@pytest.mark.parametrize(
    ("slowdown", "is_confirmed", "expected"),
    [(1.5, True, (FRONT, 0.75)), (0.5, True, (WEB, 0.25)), (1.5, False, (WEB, 0.25))],
)
def test_a_confirmed_caller_counts_if_it_inherited_most_of_its_delay(slowdown, is_confirmed, expected) -> None:
    [finding] = list_incident_findings([BURST])
    link = {"origin_id": finding.id, "linked_id": finding.id, "is_confirmed": is_confirmed}
    caller = Dependency(victim=FRONT, path=[FRONT, WEB], harm=Harm(slowdown=slowdown), **link)
    findings = Findings(findings=[finding], other_causes=[caller])
    courses = {finding.id: Course(occurrences=[BURST])}
    tests = FixTests(findings, courses, HOURLY_LOSS.empty_table(), [BURST], Measurements(record(35, 55, 85)))
    test = tests.build(finding)
    change = KnownChange(kind=ChangeKind.SETTINGS, at=BEGIN + 20 * MINUTE)
    relief = test.run(change, test.measure_before(None, change.at), has_moved=False, earlier=None).reliefs[0]
    assert (relief.before.workload, relief.remaining) == pytest.approx(expected)


def test_the_promise_and_the_result_outlive_a_change_that_has_left_most_of_the_harm() -> None:
    before = assess_until(15, 85)
    title = "Set a CPU limit of 500m."
    ids = [before.findings[0].id]
    advice = Action(kind=ActionKind.RESTRAIN, title=title, reason="", victims=[WEB], finding_ids=ids, gain_share=0.5)
    changed = assess_until(32, 85, replace(before, plan=[advice]))
    again = replace(BURST, start=BEGIN + 30 * MINUTE, end=None, last_seen=BEGIN + 36 * MINUTE)
    failed = assess_until(36, 85, changed, again)
    assert failed.findings[0].state == "partly_fixed"
    [card] = outline_problems(failed, shorten_names(failed), list_problems(failed, failed.findings))
    assert 'Promised: 50 % less harm, for "Set a CPU limit of 500m".' in card.status
    assert "25 % less delay; shop/web took 85 ms under the same load" in card.status

    worse = replace(
        failed.findings[0], victim="shop/deployment/cart", proof=None, impact=9.0, severity=Severity.CRITICAL
    )
    both = failed.with_causes([worse, *failed.findings])
    [card] = outline_problems(both, shorten_names(both), list_problems(both, both.findings))
    assert "Promised with the fix for shop/web: 50 %" in card.status


@pytest.mark.parametrize("kind", [ChangeKind.NEW_NODE, ChangeKind.MOVE])
def test_other_nodes_can_end_the_harm_of_a_neighbour_but_not_that_of_a_limit(kind: ChangeKind) -> None:
    [pair] = list_incident_findings([BURST])
    change = KnownChange(kind=kind, target=WEB if kind is ChangeKind.MOVE else "n3", at=BEGIN + 20 * MINUTE)
    assert [each.kind for each in select_changes(pair, [change], BEGIN)] == [kind]
    assert select_changes(CpuLimit(victim=WEB), [change], BEGIN) == []


@pytest.mark.parametrize(("kind", "changes"), [("deployment", [ChangeKind.MOVE]), ("daemonset", [])])
def test_a_daemonset_does_not_move_when_a_node_is_replaced(kind: str, changes: list[ChangeKind]) -> None:
    name = f"shop/{kind}/agent"
    rows = {"time": [BEGIN + each * MINUTE for each in range(12)], "node": 6 * ["n1"] + 6 * ["n2"]}
    windows = pa.Table.from_pandas(pd.DataFrame(rows | {"seconds": 60.0, "workload": name, "pod": "agent"}))
    found, _ = find_changes(Measurements(windows), [name], {})
    assert [change.kind for change in found] == changes


@pytest.mark.parametrize(("request_s", "state"), [(90, "active"), (110, "changed")])
def test_a_problem_is_changed_only_if_most_of_its_harm_is(request_s, state) -> None:
    [pair] = list_incident_findings([BURST])
    changed = replace(pair, state=FindingState.CHANGED, severity=Severity.CRITICAL, harm=Harm(request_s=request_s))
    untouched = replace(pair, victim=FRONT, harm=Harm(request_s=100))
    [problem] = add_problems(Findings(findings=[changed, untouched])).problems
    assert (problem.findings[0], problem.state) == (changed.id, state)


@pytest.mark.parametrize(
    ("target", "resources", "is_promised"),
    [
        (HOG, {"cpu_limit": 0.4}, True),
        (HOG, {"cpu_request": 0.05}, False),
        (WEB, {"cpu_request": 0.5}, False),
    ],
)
def test_only_the_advised_setting_gets_the_promise(target: str, resources: dict, is_promised: bool) -> None:
    before = assess_until(15, 45)
    ids = [before.findings[0].id]
    advice = Action(kind=ActionKind.RAISE_REQUEST, title="", reason="", victims=[], finding_ids=ids, gain_share=0.8)
    advice = replace(advice, changes=[Change(target, "", pod_resources=resources)])
    [finding] = assess_until(32, 45, replace(before, plan=[advice])).findings
    assert (finding.proof.promise is not None) == is_promised


def test_a_remedy_that_only_the_api_shows_names_a_new_limit() -> None:
    findings = build_findings()
    hog = workload(HOG, ["n2"], container(limit="700m"))
    state = build_state(findings, build_cluster({"n1": "2", "n2": "2"}, workload(WEB, ["n1"]), hog))
    at_harm = {"victim_request": 0.1, "aggressor_request": 0.1, "aggressor_limit": 0.0}
    remedy = find_remedy(state, findings.findings[0], at_harm, at_harm | {"aggressor_limit": 0.7})
    assert remedy.values == {"aggressor_limit": (0.0, 0.7)}
    assert "700m" in remedy.description


@pytest.mark.parametrize(("minute", "is_joint"), [(16, True), (37, False)])
def test_a_proof_names_all_changes_that_came_before_its_test(minute: int, is_joint: bool) -> None:
    windows = record(45, 45).to_pandas()
    is_raised = (windows["workload"] == WEB) & (windows["time"] >= BEGIN + minute * MINUTE)
    windows.loc[is_raised, "cpu_request_cores"] = 0.2
    evidence = Evidence(incidents=[BURST], period=Period(BEGIN, BEGIN + 45 * MINUTE))
    [finding] = assess(evidence, pa.Table.from_pandas(windows), AssessmentOptions(read_state=NO_API)).findings
    assert "CPU limit: none → 500m" in finding.receipt.description
    assert ("CPU request: 100m → 200m" in finding.receipt.description) == is_joint


@pytest.mark.parametrize(
    ("rest", "state", "needs_action"), [(Severity.INFO, "fixed", False), (Severity.WARNING, "partly_fixed", True)]
)
def test_a_small_rest_does_not_keep_a_fixed_problem_open(rest: Severity, state: str, needs_action: bool) -> None:
    proof = Proof(change=KnownChange(kind=ChangeKind.SETTINGS, at=BEGIN), verdict=FixVerdict.FIXED, reason="")
    pair = NoisyNeighbour(victim=WEB, aggressor=HOG, slowdown=1.0)
    fixed = Case(finding=pair, proof=proof, rating=Rating(0.5, Severity.WARNING))
    other = Case(finding=replace(pair, victim=FRONT), rating=Rating(0.06, rest), course=Course(last_seen=BEGIN))
    [problem] = add_problems(judge_all([other, fixed])).problems
    assert (problem.state, problem.needs_action) == (state, needs_action)
    assert problem.victims[0] == (FRONT if needs_action else WEB)
