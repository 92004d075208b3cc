"""The state and the action of a kill, after changes, luck and relapses. Each letter of a story is ten minutes."""

from datetime import timedelta

import pyarrow as pa
import pytest
from msgspec.structs import replace

from colocation_advisor.report.render.terminal import render_summary
from diagnosis.findings.ranking import Evidence
from diagnosis.incidents.history.loss import tabulate_loss
from featurestore.records.causes import IncidentCause
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.hourly_loss import HOURLY_LOSS
from featurestore.records.incidents import HarmKind, IncidentVictim
from jobs import assessment
from jobs.assessment import AssessmentOptions, assess
from pipeline.records import Period
from pipeline.schemas import WINDOWS
from testbed.fakes.plan_clusters import HOG, HOSTNAME, WEB, build_cluster, workload
from testbed.sketches.incident_nodes import GIB
from tests.support.services.assessments import NO_API, NO_WINDOWS, complete_findings
from tests.support.services.sample_findings import UNTIL
from tests.support.services.sample_incidents import build_kill

STEP = timedelta(minutes=10)
#: The aggressor's node and GiB. ``K`` kills the victim on n1, ``U`` does so for an unknown reason.
#: ``O`` kills another workload, and in ``f`` the victim happens to use less. In ``E`` the aggressor is evicted.
#: From ``M`` on, the victim runs on n2.
BURSTS = {
    "K": ("n1", 5),
    "U": ("n1", 5),
    "b": ("n1", 5),
    "s": ("n1", 4.4),
    "e": ("n2", 5),
    "O": ("n1", 5),
    "f": ("n1", 5),
    "E": ("n1", 4),
}
#: A new memory request in GiB. The victim uses 3.
REQUESTS = {"V": {WEB: 3.5}, "M": {WEB: 3.5}, "v": {WEB: 0.1}, "A": {HOG: 5.5}, "0": {WEB: 0, HOG: 0}}


def tell(story, first=0, stop=None, read_state=NO_API, **options):
    """Assess a part of a story, all of which ends at `UNTIL`."""
    requests = {WEB: 0, HOG: 0}
    rows = []
    incidents = []
    for position, letter in enumerate(story[:stop]):
        requests |= REQUESTS.get(letter, {})
        if position < first:
            continue
        steps_ago = len(story) - position
        for name, (node, size) in {
            WEB: ("n2" if "M" in story[: position + 1] else "n1", 1 if letter == "f" else 3),
            HOG: BURSTS.get(letter, ("n1", 1)),
        }.items():
            row = {"time": UNTIL - steps_ago * STEP, "seconds": 600, "workload": name, "pod": name, "node": node}
            rows.append(row | {"memory_bytes": size * GIB, "memory_request_bytes": requests[name] * GIB})
        if letter == "K":
            incidents.append(build_kill(10 * steps_ago - 5))
        if letter == "O":
            kill = build_kill(10 * steps_ago - 5)
            incidents.append(replace(kill, victims=[replace(kill.victims[0], workload="shop/deployment/cart")]))
        if letter == "E":
            own = build_kill(10 * steps_ago - 5, cause=IncidentCause.OWN, culprits=[])
            evicted = IncidentVictim(workload=HOG, harm=[HarmKind.EVICTION])
            incidents.append(replace(own, victims=[evicted]))
        if letter == "U":
            incidents.append(build_kill(10 * steps_ago - 5, cause=IncidentCause.UNKNOWN, culprits=[]))
    period = Period(rows[0]["time"], rows[-1]["time"] + STEP)
    evidence = Evidence(incidents=incidents, period=period, loss=tabulate_loss(incidents, period.since))
    return assess(evidence, pa.Table.from_pylist(rows, WINDOWS), AssessmentOptions(read_state=read_state, **options))


def summarize(findings):
    [finding] = findings.findings
    unexplained = [[cause.id] for cause in findings.other_causes]
    actions = [action for action in findings.plan if action.finding_ids not in unexplained]
    assert [action.finding_ids for action in actions] == [[finding.id]] * finding.needs_action
    return finding.state + " plan" * finding.needs_action


STORIES = [
    ("K..", "active plan", "too_early"),
    ("K.b.", "active plan", "too_early"),
    ("K.e.", "active plan", "too_early"),
    ("KV..", "changed", "too_early"),
    ("Kv..", "changed plan", "too_early"),
    ("KVb", "changed", "too_early"),
    ("KVb.", "fixed", "fixed"),
    ("Kvb.", "fixed", "fixed"),
    ("KVs.", "changed", "too_early"),
    ("KVE.", "fixed", "fixed"),
    ("K.E.", "active plan", "too_early"),
    ("KVe.", "changed", "too_early"),
    ("KM..", "changed", "too_early"),
    ("KMb.", "apart", "fixed"),
    ("KAe.", "apart", "fixed"),
    ("KVU.", "changed", "too_early"),
    ("KVUb.", "changed", "too_early"),
    ("KVU.b.", "fixed", "fixed"),
    ("KVb.K.", "active plan", "still_there"),
    ("KVb.0.", "active plan", "too_early"),
    ("KVKAb.", "fixed", "fixed"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("story", "expected", "verdict"), STORIES)
def test_a_kill_is_fixed_if_the_load_returns_after_a_change(story, expected, verdict):
    assert summarize(tell(story)) == expected
    later = tell(story, first=1, baseline=tell(story, stop=1))
    assert summarize(later) == expected
    assert ([outcome.verdict for outcome in later.baseline.outcomes], later.baseline.new_findings) == ([verdict], [])


def test_a_relapse_is_new():
    story = "KVb.K."
    assert tell(story, first=4, baseline=tell(story, stop=4)).baseline.new_findings == [1]


def test_a_fix_stays_proven_in_a_later_scan_without_load():
    story = "KVb..."
    assert summarize(tell(story, first=4, baseline=tell(story, stop=4))) == "fixed"


@pytest.mark.parametrize(("later", "expected"), [(".", "fixed"), ("U", "changed"), ("K", "active plan")])
def test_only_new_harm_withdraws_a_proof_that_the_windows_no_longer_show(later, expected):
    previous = tell(f"KVb.{later}.", stop=4)
    assert summarize(tell(f"KV..{later}.", previous=previous)) == expected


def test_another_victim_withdraws_no_proof():
    later = tell("KVb.O.", previous=tell("KVb.O.", stop=4))
    assert {each.victim: each.state for each in later.findings} == {WEB: "fixed", "shop/deployment/cart": "active"}


def test_a_rollback_fires_no_alert_until_there_is_new_harm():
    silent = tell("KV.0.K.", stop=5, previous=tell("KV.0.K.", stop=3))
    assert (silent.findings[0].state, silent.findings[0].may_alert) == ("active", False)
    assert tell("KV.0.K.", previous=silent).findings[0].may_alert


def test_a_finding_that_loses_its_evidence_is_withdrawn_for_three_days():
    def assess_calm(days, previous):
        evidence = Evidence(period=Period(UNTIL, UNTIL + timedelta(days)))
        return assess(evidence, NO_WINDOWS, AssessmentOptions(read_state=NO_API, previous=previous))

    withdrawn = assess_calm(1, tell("K.."))
    assert summarize(withdrawn) == "withdrawn"
    assert not withdrawn.findings[0].may_alert
    assert "1 withdrawn" in render_summary(withdrawn)
    assert summarize(assess_calm(4, withdrawn)) == "withdrawn"
    assert assess_calm(4.1, withdrawn).findings == []
    assert summarize(assess_calm(30, tell("KVb."))) == "fixed"


def test_a_change_that_came_before_the_harm_is_no_fix():
    """The aggressor gets a request at 16 past, and the hour's only harm is at 25 past."""
    hour = UNTIL - timedelta(hours=1)
    rows = [
        {"time": hour + minute * timedelta(minutes=1), "seconds": 60, "workload": HOG, "pod": HOG, "node": "n1"}
        | {"cpu_cores": 0.1, "cpu_request_cores": 0.15 * (minute >= 16)}
        for minute in range(60)
    ]
    loss = PAIR.subject._asdict() | {"hour": hour, "source": "activations", "resource": "", "is_measured": True}
    loss |= {"last_seen": hour + timedelta(minutes=25)}
    evidence = Evidence(period=Period(hour, UNTIL), loss=pa.Table.from_pylist([loss], HOURLY_LOSS))
    windows = pa.Table.from_pylist(rows, WINDOWS)
    options = AssessmentOptions(read_state=NO_API, functions=(WEB,))
    [finding] = assessment.complete_findings(Findings(findings=[PAIR]), evidence, windows, options).findings
    assert (finding.state, finding.change) == ("active", None)


def separated(steps_ago, edited_steps_ago=None, key=HOSTNAME):
    """Return a cluster in which the aggressor avoids the victim, and whose pods are this old."""
    term = {"labelSelector": {"matchLabels": {"app": "web"}}, "namespaces": ["shop"], "topologyKey": key}
    rule = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    objects = workload(WEB, ["n1"]) + workload(HOG, ["n2"], affinity=rule)
    for item in objects:
        item["metadata"]["creationTimestamp"] = (UNTIL - steps_ago * STEP).isoformat()
        if edited_steps_ago:
            entry = {"time": (UNTIL - edited_steps_ago * STEP).isoformat(), "fieldsV1": {"f:affinity": {}}}
            item["metadata"]["managedFields"] = [entry]
    return lambda: build_cluster({"n1": "4", "n2": "4"}, objects).state


@pytest.mark.parametrize(("story", "expected"), [("K...", "changed"), ("K.e.", "apart"), ("K.K.", "active plan")])
def test_a_separation_is_tested_by_the_next_load(story, expected):
    assert summarize(tell(story, read_state=separated(3))) == expected


def test_a_rule_that_is_older_than_the_kill_is_no_change():
    assert summarize(tell("K.e.", read_state=separated(3, edited_steps_ago=9))) == "active plan"


def test_an_outage_of_the_api_does_not_reopen_a_separation():
    assert summarize(tell("K.e.", previous=tell("K.e.", read_state=separated(3)))) == "apart"


@pytest.mark.slow
def test_a_later_rollout_does_not_reopen_a_separation():
    previous = tell("K.e...", stop=4, read_state=separated(5))
    assert summarize(tell("K.e...", read_state=separated(1), previous=previous)) == "apart"


@pytest.mark.parametrize(("days_ago", "count"), [([3], 1), ([3.1], 0), ([6, 4], 1), ([5.9, 4], 0)])
def test_a_quiet_culprit_leaves_the_plan(days_ago, count):
    incidents = [build_kill(1440 * days) for days in days_ago]
    evidence = Evidence(incidents=incidents, period=Period(UNTIL - timedelta(7), UNTIL))
    findings = assess(evidence, NO_WINDOWS, AssessmentOptions(read_state=NO_API))
    assert (findings.findings[0].state, len(findings.plan)) == ("quiet", count)
    assert all(str(incidents[-1].start.date()) in str(action.notes) for action in findings.plan)


PAIR = NoisyNeighbour(rank=1, victim=WEB, aggressor=HOG, slowdown=0.5)


@pytest.mark.parametrize(("days_ago", "count"), [(1, 1), (4, 0)])
def test_functions_that_no_longer_meet_get_no_action(days_ago, count):
    findings = Findings(findings=[replace(PAIR, last_met=UNTIL - timedelta(days_ago))])
    evidence = Evidence(period=Period(UNTIL - timedelta(1), UNTIL))
    assert len(complete_findings(findings, evidence=evidence, functions=(WEB, HOG)).plan) == count


def test_nothing_is_promised_for_a_cluster_that_is_not_served():
    [action] = complete_findings(Findings(findings=[PAIR]), functions=(WEB, HOG), mode=None).plan
    assert (action.kind, action.changes[0].target) == ("enable_webhook", "serve.cluster")


@pytest.mark.slow
@pytest.mark.parametrize("story", ["KVO.", "KVOb.", "KVb.O.", "Kvf."])
def test_another_victim_or_an_emptier_node_is_no_fix(story):
    assert [each.state for each in tell(story).findings if each.victim == WEB] == ["changed"]


@pytest.mark.slow
def test_a_forged_date_or_a_rule_without_effect_withdraws_no_action():
    assert summarize(tell("K.K.", read_state=separated(3, edited_steps_ago=-(10**8)))) == "active plan"
    assert summarize(tell("K...", read_state=separated(3, key="no-such-label"))) == "active plan"
