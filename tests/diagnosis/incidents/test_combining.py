"""Incidents over time, in the hourly loss, and as evidence."""

import json
from datetime import timedelta

import numpy as np
import pyarrow as pa
import pytest
from msgspec.structs import replace

from diagnosis.facts.circumstances import History
from diagnosis.harm.loss_rows import cut_loss
from diagnosis.incidents.history.loss import tabulate_loss
from diagnosis.incidents.history.occurrences import select_period, update_occurrences
from diagnosis.proofs.obstacles import describe_finished_job
from featurestore.records.causes import IncidentCause
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.hourly_loss import HOUR, Claim, floor_hour
from featurestore.records.incidents import HarmKind, Incident, IncidentConsumer, IncidentVictim, SharedResource
from interference.verdict_rules import PairChecks, check_incidents, decide
from interference.windows.claims import list_claims, mark_windows
from pipeline.objects import parse_node
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import Period
from remedies.known_changes import is_job_finished
from remedies.model.cluster import Cluster
from remedies.plan import build_state
from testbed.fakes.plan_clusters import HOG, WEB
from tests.support.services.assessments import list_incident_findings
from tests.support.services.sample_findings import UNTIL
from tests.support.services.sample_incidents import build_kill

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
    assert tabulate_loss([incident], hour - HOUR)["request_s"].to_pylist() == pytest.approx([20, 10, 60, 30])
    [row] = tabulate_loss([build_kill()], hour - HOUR).to_pylist()
    assert (row["kills"], row["restarts"]) == (1, None)


def test_delay_falls_into_the_minutes_in_which_it_was_measured() -> None:
    """The 120 s of delay were 10 s before the hour, and then 0, 20 and 90 s."""
    hour = floor_hour(UNTIL)
    start_s = int(hour.timestamp())
    victim = replace(SLOWED, delay_by_minute={start_s - 60: 10.0, start_s + 60: 20.0, start_s + 120: 90.0})
    incident = build_kill(start=hour - MINUTE, last_seen=hour + 3 * MINUTE, victims=[victim])
    loss = tabulate_loss([incident], hour - HOUR)
    by_minute = [cut_loss(loss, Period(hour + n * MINUTE, hour + (n + 1) * MINUTE)) for n in range(-1, 3)]
    assert [sum(each["request_s"].to_pylist()) for each in by_minute] == pytest.approx([10, 0, 20, 90], abs=0.2)


BRIEF_BURST = build_kill(start=UNTIL - 5 * MINUTE, last_seen=UNTIL, resource=SharedResource.CPU, victims=[SLOWED])


@pytest.mark.parametrize(
    ("probability", "incidents", "reason"),
    [
        (0.01, [build_kill()], "incident"),
        (0.01, [build_kill(90), build_kill()], "repeated_incidents"),
        (0.99, [build_kill(90), build_kill()], "clear_effect"),
        (0.01, [BRIEF_BURST], "brief_incident"),
        (np.nan, [BRIEF_BURST], "incident"),
        (0.6, [BRIEF_BURST], "incident"),
        (0.01, [replace(BRIEF_BURST, start=UNTIL - HOUR)], "incident"),
        (0.01, [build_kill(culprits=[], crowd=[IncidentConsumer(HOG, 0.2)])], "member_of_crowd"),
        (0.01, [build_kill(culprits=[], not_cleared=[HOG])], "unexplained_incident"),
        (0.01, [build_kill(culprits=[], suspects=[IncidentConsumer(HOG, 1)])], "incident_suspect"),
    ],
)
def test_incidents_are_evidence_for_a_verdict(probability: float, incidents: list[Incident], reason: str) -> None:
    checks = {name: np.array([(WEB, HOG) in pairs]) for name, pairs in check_incidents(incidents).items()}
    assert decide(PairChecks(probability=np.array([probability]), **checks)) == [reason]


@pytest.mark.parametrize(
    ("resource", "of_node"), [(SharedResource.CPU, 0), (SharedResource.MEMORY, Claim.NO_EVIDENCE)]
)
def test_an_incident_claims_the_windows_that_it_overlaps(resource: SharedResource, of_node: int) -> None:
    rows = [
        {"workload": name, "node": node, "time": UNTIL + step * MINUTE, "seconds": 60.0}
        for name, node in ((WEB, "n1"), (HOG, "n1"), (WEB, "n2"))
        for step in range(4)
    ]
    incident = build_kill(-1, last_seen=UNTIL + 2.5 * MINUTE, resource=resource, victims=[SLOWED])
    marked = mark_windows(pa.Table.from_pylist(rows), list_claims([incident], Period(UNTIL, UNTIL + HOUR)))
    of_node |= Claim.INCIDENT
    of_victim = Claim.EXPLAINED | Claim.REQUEST_TIME | of_node
    assert marked["claim"].to_pylist() == [0, of_victim, of_victim, 0, 0, of_node, of_node, 0, 0, 0, 0, 0]


def test_a_cpu_incident_becomes_a_pair_that_waits() -> None:
    culprit = IncidentConsumer(HOG, 1, request=3, pods=2)
    incident = build_kill(resource=SharedResource.CPU, victims=[SLOWED], culprits=[culprit])
    [pair] = list_incident_findings([incident, incident])
    assert (pair.slowdown, pair.disruptions) == (None, 0)
    assert (pair.contention.kind, pair.contention.requests_cores) == ("cpu_wait", (0.1, 1.5))


@pytest.mark.parametrize(
    ("name", "runs", "is_finished"),
    [
        ("a/job/b", "xx----", True),
        ("a/pod/b", "xx----", True),
        ("a/pod/b", "xy----", False),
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
    history = History(pa.Table.from_pylist([row | {"node": "n1"} for row in rows]), [name])
    finding = NoisyNeighbour(victim=WEB, aggressor=name)
    assert bool(describe_finished_job(finding, history, None, None, is_finished=True)) == is_finished
    assert bool(describe_finished_job(finding, history, None, None, is_finished=None)) == (
        is_finished and "/pod/" in name
    )


def test_a_member_of_a_crowd_is_no_equal_of_one_that_uses_far_more() -> None:
    crowd = [IncidentConsumer(WEB, 0.2, after=0.1), IncidentConsumer(HOG, 0.2, after=0.6)]
    assert check_incidents([build_kill(culprits=[], crowd=crowd)])["are_equals"] == {(HOG, WEB)}


@pytest.mark.parametrize(
    ("name", "pod", "conditions", "unreadable", "is_over"),
    [
        ("a/job/b", "b-x7k2p", None, [], True),
        ("a/job/b", "b-x7k2p", [{"type": "Complete", "status": "True"}], [], True),
        ("a/job/b", "b-x7k2p", [{"type": "Suspended", "status": "True"}], [], False),
        ("a/job/b", "b-x7k2p", None, ["jobs"], False),
        ("a/job/b", "b-9dnjj-x7k2p", None, [], False),
        ("a/cronjob/b", "b-x7k2p", None, [], False),
        ("a/workflow/b", "b-x7k2p", None, [], False),
    ],
)
def test_only_the_api_ends_a_job_that_outlasts_the_data(
    name: str, pod: str, conditions: list[dict[str, str]] | None, unreadable: list[str], is_over: bool
) -> None:
    controllers = {name: json.dumps({"status": {"conditions": conditions}}).encode()} if conditions else {}
    nodes = [parse_node(b'{"metadata": {"name": "n1"}}')]
    state = build_state(Findings(), Cluster.load(ClusterState(nodes, controllers=controllers, unreadable=unreadable)))
    row = {"workload": name, "pod": f"a/{pod}", "time": UNTIL, "seconds": 60.0, "node": "n1"}
    history = History(pa.Table.from_pylist([row]), [name])
    finding = NoisyNeighbour(victim=WEB, aggressor=name)
    assert (
        bool(describe_finished_job(finding, history, None, None, is_finished=is_job_finished(state, name))) == is_over
    )
