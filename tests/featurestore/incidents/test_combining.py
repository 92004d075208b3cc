"""Incidents over time, in the hourly loss, in the pair table and against a baseline."""

from datetime import timedelta

import pyarrow as pa
import pytest
from featurestore.findings.incident_pairs import (
    compare_incidents,
    list_finished_jobs,
    list_incident_pairs,
    list_planned_pairs,
)
from featurestore.incidents.pair_revision import revise_pairs

from featurestore.incidents.loss import tabulate_loss
from featurestore.incidents.occurrences import select_period, update_occurrences
from featurestore.records.finding_parts import BaselineCheck
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import floor_hour
from featurestore.records.incidents import (
    HarmKind,
    Incident,
    IncidentCause,
    IncidentConsumer,
    IncidentVictim,
    SharedResource,
)
from featurestore.records.verdicts import Reason
from featurestore.schemas import WINDOW_ESTIMATES
from tests.support.incident_nodes import GIB
from tests.support.plan_clusters import HOG, WEB
from tests.support.sample_findings import UNTIL
from tests.support.sample_incidents import build_kill

MINUTE = timedelta(minutes=1)
SLOWED = IncidentVictim(workload=WEB, harm=[HarmKind.LATENCY], latency_s=(0.1, 0.4), slow_requests=400, request=0.1)


def test_overlapping_searches_count_each_exit_of_a_crash_loop_once() -> None:
    crashes = [build_kill(minutes, cause=IncidentCause.OWN, culprits=[]) for minutes in (90, 40, 30, 20, 10)]
    stored = update_occurrences([], crashes[:4], UNTIL - 100 * MINUTE)
    for _ in range(2):
        stored = update_occurrences(stored, crashes[1:], UNTIL - 25 * MINUTE)
        assert [len(each.victims[0].disruptions) for each in stored] == [1, 4]
    assert [each.start for each in select_period(stored, UNTIL - 25 * MINUTE)] == [crashes[3].start]


def test_a_lasting_incident_is_replaced_by_its_next_reading() -> None:
    first = build_kill(end=None, last_seen=UNTIL - 10 * MINUTE)
    second = build_kill(end=UNTIL, last_seen=UNTIL)
    assert update_occurrences([first], [second], UNTIL - 20 * MINUTE) == [second]


def test_loss_is_split_by_hour_and_culprit() -> None:
    hour = floor_hour(UNTIL)
    culprits = [IncidentConsumer("a", 0.6), IncidentConsumer("b", 0.3)]
    incident = build_kill(start=hour - MINUTE, last_seen=hour + 3 * MINUTE, victims=[SLOWED], culprits=culprits)
    assert tabulate_loss([incident])["request_s"].to_pylist() == pytest.approx([20, 10, 60, 30])
    [row] = tabulate_loss([build_kill()]).to_pylist()
    assert (row["kills"], row["restarts"]) == (1, None)


@pytest.mark.parametrize(
    ("before", "incidents", "after", "slowdown"),
    [
        ("no_effect", [build_kill()], "incident", None),
        ("no_effect", [build_kill(90), build_kill()], "repeated_incidents", 1),
        ("clear_effect", [build_kill(90), build_kill()], "clear_effect", 0.5),
        ("clear_effect", [build_kill(culprits=[], excused=[HOG])], "symptom", None),
        ("no_effect", [build_kill(culprits=[], not_cleared=[HOG])], "unexplained_incident", None),
        ("no_effect", [build_kill(culprits=[], suspects=[IncidentConsumer(HOG, 1)])], "incident_suspect", None),
    ],
)
def test_incidents_revise_a_verdict(
    before: str, incidents: list[Incident], after: str, slowdown: float | None
) -> None:
    row = {"victim": WEB, "aggressor": HOG, "reason": before, "verdict": Reason(before).verdict, "slowdown": 0.5}
    pairs = pa.Table.from_pylist([row | {"resource": "disk", "status": "observed"}], WINDOW_ESTIMATES)
    [revised] = revise_pairs(pairs, incidents).to_pylist()
    assert (revised["reason"], revised["slowdown"]) == (after, slowdown)


def test_a_cpu_incident_becomes_a_pair_that_waits() -> None:
    culprit = IncidentConsumer(HOG, 1, request=3, pods=2)
    incident = build_kill(resource=SharedResource.CPU, victims=[SLOWED], culprits=[culprit])
    [pair] = list_incident_pairs([incident, incident], days=4)
    assert (pair.slowdown, pair.latency_cost_s_per_day, pair.disruptions) == pytest.approx((3, 60, 0))
    assert (pair.contention.kind, pair.contention.requests_cores) == ("cpu_wait", (0.1, 1.5))


@pytest.mark.parametrize(("days_ago", "count"), [([3], 1), ([3.1], 0), ([6, 4], 1), ([5.9, 4], 0)])
def test_a_quiet_culprit_leaves_the_plan(days_ago: list[float], count: int) -> None:
    findings = Findings(
        since=UNTIL - timedelta(7), until=UNTIL, incidents=[build_kill(1440 * days) for days in days_ago]
    )
    assert len(list_planned_pairs(findings, ())) == count
    assert list_planned_pairs(findings, [HOG]) == []


@pytest.mark.parametrize(
    ("name", "runs", "is_finished"),
    [
        ("a/job/b", "xx----", True),
        ("a/cronjob/b", "xx----", False),
        ("a/job/b", "xy----", False),
        ("a/job/b", "x---x----", False),
        ("a/job/b", "--xx--", False),
    ],
)
def test_only_a_single_run_that_has_ended_is_finished(name: str, runs: str, is_finished: bool) -> None:
    rows = [
        {"workload": WEB if pod == "-" else name, "pod": pod, "time": UNTIL + step * MINUTE, "seconds": 60.0}
        for step, pod in enumerate(runs)
    ]
    findings = Findings(incidents=[build_kill(culprits=[IncidentConsumer(name, 1)])])
    assert list_finished_jobs(findings, pa.Table.from_pylist(rows)) == [name] * is_finished


@pytest.mark.parametrize(
    ("later", "gibibytes", "verdict", "new"),
    [
        ([], 4, "fixed", []),
        ([build_kill(end=UNTIL, last_seen=UNTIL)], 4, "fixed", []),
        ([build_kill(end=None, last_seen=UNTIL)], 4, "still_there", []),
        ([], 3.9, "too_early", []),
        ([build_kill(5)], 5, "still_there", []),
        ([build_kill(5, culprits=[IncidentConsumer("other", 1)])], 5, "too_early", [(WEB, "other")]),
    ],
)
def test_a_fix_counts_once_the_load_was_repeated(
    later: list[Incident], gibibytes: float, verdict: str, new: list
) -> None:
    windows = pa.table({"time": [UNTIL] * 2, "workload": [WEB, HOG], "memory_bytes": [GIB, float(gibibytes * GIB)]})
    before = Findings(incidents=[build_kill()])
    after = Findings(until=UNTIL, incidents=[build_kill(), *later])
    check = compare_incidents(BaselineCheck(UNTIL - 10 * MINUTE, [], []), before, after, windows)
    assert ([outcome.verdict for outcome in check.outcomes], check.new_incidents) == ([verdict], new)
    assert bool(check.new_findings or check.new_incidents) == bool(new)
