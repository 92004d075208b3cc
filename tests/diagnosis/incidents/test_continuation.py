"""Incidents that outlast a search, on a timeline of ten hours in steps of 30 s."""

from dataclasses import replace
from datetime import UTC, datetime

import numpy as np
import pytest

from colocation_advisor.report.incidents import tell_incident
from diagnosis.incidents.continuation import continue_incidents
from diagnosis.incidents.history.occurrences import update_occurrences
from diagnosis.incidents.procedure import find_incidents
from featurestore.records.incidents import Incident
from pipeline.monitoring.counted_resources import CONNTRACK
from pipeline.node_timeline import NodeTimeline, PodResize, ReportedStatus
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.incident_nodes import GIB, START, SketchedNode

WEB = "a/deployment/web"
HOG = "b/deployment/hog"
HOUR = 120
OUTAGE = slice(HOUR, 9 * HOUR)


def sketch(resource: str) -> SketchedNode:
    """For eight hours, web fails 5 requests a second, and its other 20 take 120 ms instead of 40."""
    node = SketchedNode(n_steps=10 * HOUR)
    web = node.add(WEB)
    hog = node.add(HOG, is_service=False)
    web[P.REQUEST_TIME][OUTAGE] *= 3
    web[P.FAILED_REQUESTS][OUTAGE] = 5
    if resource == "cpu":
        hog[P.CPU][OUTAGE] = 7.7
        web[P.CPU_WAIT][OUTAGE] = 0.4
    elif resource == "conntrack":
        hog[CONNTRACK.of_pods] = np.full(node.n_steps, 10.0)
        hog[CONNTRACK.of_pods][OUTAGE] = 99_000
        node.series[CONNTRACK.used][OUTAGE] = 100_000
    else:
        hog[P.RSS][OUTAGE] = 30.5 * GIB
        web[P.CACHE][:] = 2 * GIB
        web[P.CACHE][OUTAGE] = 0.05 * GIB
        web[P.READ_BYTES][OUTAGE] = 20e6
    return node


def cut(whole: NodeTimeline, first: int, stop: int) -> NodeTimeline:
    return replace(
        whole,
        start=START + 30 * first,
        n_steps=stop - first,
        pod_series={name: values[:, first:stop] for name, values in whole.pod_series.items()},
        node_series={name: values[first:stop] for name, values in whole.node_series.items()},
        exits=[each for each in whole.exits if first <= whole.find_step(each.at) < stop],
    )


def search(node: SketchedNode, hours: int, interval: int = HOUR) -> list[Incident]:
    """Search each interval of steps twice, with ten minutes of overlap and two hours of context."""
    incidents: list[Incident] = []
    for start in sorted(2 * list(range(HOUR, hours * HOUR, interval))):
        first = start - 20
        since = datetime.fromtimestamp(START + 30 * first, UTC)
        timeline = cut(node.build(), max(first - 2 * HOUR, 0), start + interval)
        begun = [each for each in incidents if each.start < since]
        found = continue_incidents(begun, find_incidents(timeline), timeline)
        incidents = update_occurrences(incidents, found, since)
    return incidents


@pytest.mark.slow
@pytest.mark.parametrize("resource", ["cpu", "conntrack", "memory"])
@pytest.mark.parametrize(("hours", "harm_s", "is_open"), [(7, 6 * 3600, True), (10, 8 * 3600, False)])
def test_harm_is_counted_once_for_its_whole_length(resource: str, hours: int, harm_s: int, is_open: bool) -> None:
    [incident] = search(sketch(resource), hours)
    [victim] = incident.victims
    assert [each.workload for each in incident.culprits] == [HOG]
    assert (incident.end is None, (incident.last_seen - incident.start).total_seconds()) == (is_open, harm_s)
    assert victim.failed_requests == 5 * harm_s
    assert victim.request_s == pytest.approx(20 * 0.08 * harm_s)


def test_an_incident_ends_with_its_harm_although_the_shortage_lasts() -> None:
    node = sketch("conntrack")
    web = node.pods[0]
    web[P.FAILED_REQUESTS][5 * HOUR :] = 0
    web[P.REQUEST_TIME][5 * HOUR :] = 0.8
    [incident] = search(node, 9)
    assert incident.end.timestamp() == START + 5 * 3600


@pytest.mark.slow
def test_a_culprit_is_not_charged_for_the_workload_that_takes_its_place() -> None:
    node = sketch("cpu")
    node.pods[1][P.CPU][4 * HOUR :] = 0.1
    node.add("c/deployment/next", is_service=False)[P.CPU][4 * HOUR : 9 * HOUR] = 7.6
    first, second = search(node, 10)
    assert first.victims[0].failed_requests == pytest.approx(5 * 3 * 3600, abs=5 * 90)
    assert [user.workload for user in second.culprits] == ["c/deployment/next"]
    # It begins with the first search that no longer shows the first incident, so up to an hour is not counted.
    assert 5 * 4 * 3600 <= second.victims[0].failed_requests <= 5 * 5 * 3600


@pytest.mark.slow
def test_two_incidents_of_one_shortage_keep_their_victims_and_exits() -> None:
    node = sketch("cpu")
    node.pods[1][P.CPU][OUTAGE] = 4.5
    filler = node.add("c/deployment/filler", is_service=False)
    filler[P.CPU][OUTAGE] = 3.0
    weak = node.add("d/deployment/weak")
    weak[P.CPU_WAIT][OUTAGE] = 0.4
    weak[P.FAILED_REQUESTS][OUTAGE] = 2
    weak[P.FAILED_LIVENESS][6 * HOUR + 57 : 6 * HOUR + 60] = 0.1
    node.end(weak, 6 * HOUR + 60, ReportedStatus.RESTARTED)
    for pod in (filler, weak):
        pod.record = pod.record._replace(cpu_request=0.0)
    harm = [
        (victim.workload, len(incident.culprits), victim.failed_requests, len(victim.disruptions))
        for incident in search(node, 10)
        for victim in incident.victims
    ]
    assert sorted(harm) == [(WEB, 1, 5 * 8 * 3600, 0), ("d/deployment/weak", 2, 2 * 8 * 3600, 1)]


def test_a_gap_does_not_start_a_second_incident() -> None:
    node = sketch("cpu")
    for pod in node.pods:
        pod.remove(slice(5 * HOUR + 10, 5 * HOUR + 30))
    [incident] = search(node, 6)
    assert incident.victims[0].failed_requests == 5 * (5 * 3600 - 600)


def test_a_late_restart_belongs_to_the_incident() -> None:
    node = sketch("cpu")
    node.pods[0][P.FAILED_LIVENESS][6 * HOUR + 57 : 6 * HOUR + 60] = 0.1
    node.end(node.pods[0], 6 * HOUR + 60, ReportedStatus.RESTARTED)
    [incident] = search(node, 10)
    assert [each.harm for each in incident.victims[0].disruptions] == ["restart"]


@pytest.mark.parametrize(
    ("resource", "usage"), [("cpu", "7.7 cores on average"), ("conntrack", "99,000 connections")]
)
def test_without_the_start_the_largest_user_is_a_suspect(resource: str, usage: str) -> None:
    node = sketch(resource)
    node.pods[1].record = node.pods[1].record._replace(cpu_request=7.7)
    [incident] = find_incidents(cut(node.build(), 4 * HOUR, 6 * HOUR))
    assert (incident.resource, incident.cause, incident.end) == (resource, "unknown", None)
    assert [(each.failed_requests, each.latency_s) for each in incident.victims] == [(5 * 7200, None)]
    assert f"Suspect: {HOG} used {usage}." in tell_incident(incident, {})


def test_without_the_start_a_throttled_pod_is_no_victim() -> None:
    node = sketch("cpu")
    node.pods[0][P.THROTTLED][:] = 0.5
    assert find_incidents(cut(node.build(), 4 * HOUR, 6 * HOUR)) == []


def test_a_victim_has_the_request_of_that_moment() -> None:
    timeline = sketch("cpu").build()
    web = timeline.pods[0]
    resizes = [PodResize(START + at, 0, web._replace(cpu_request=cores)) for at, cores in ((600, 0.3), (32_400, 2))]
    [incident] = find_incidents(replace(timeline, resizes=resizes))
    assert incident.victims[0].request == 0.3


@pytest.mark.parametrize("remaining_cores", [0, 2])
def test_a_hog_that_takes_over_from_another_gets_its_own_incident(remaining_cores: int) -> None:
    node = SketchedNode(n_steps=6 * HOUR)
    node.add(WEB)[P.CPU_WAIT][:] = 0.4
    first = node.add(HOG, is_service=False)
    first[P.CPU][:] = 7.5
    first[P.CPU][3 * HOUR :] = remaining_cores
    node.add("b/deployment/next", is_service=False)[P.CPU][3 * HOUR :] = 7.5 - remaining_cores
    incidents = search(node, 6)
    assert [culprit.workload for each in incidents for culprit in each.culprits] == [HOG, "b/deployment/next"]
    hours = [(time.timestamp() - START) / 3600 for each in incidents for time in (each.start, each.last_seen)]
    assert hours == pytest.approx([0, 3, 3, 6], abs=0.05)


@pytest.mark.parametrize("interval", [2 * HOUR, 10])
def test_a_hog_is_the_culprit_of_its_part_of_a_longer_shortage(interval: int) -> None:
    """Six workloads fill the node from minute 65 to 170. The hog takes 3 cores of it from minute 92 to 122."""
    node = SketchedNode(n_steps=3 * HOUR)
    node.add(WEB)[P.CPU_WAIT][130:340] = 0.4
    for number in range(6):
        usage = node.add(f"c/deployment/crowd{number}", is_service=False)[P.CPU]
        usage[:] = 0.7
        usage[130:340] = 1.27
        usage[184:244] = 0.77
    node.add(HOG, is_service=False)[P.CPU][184:244] += 3
    incidents = search(node, 3, interval)
    assert [[culprit.workload for culprit in each.culprits] for each in incidents] == [[], [HOG], []]
    minutes = [(time.timestamp() - START) / 60 for each in incidents for time in (each.start, each.last_seen)]
    assert minutes == pytest.approx([65, 92, 92, 122, 122, 170], abs=0.5)


@pytest.mark.slow
def test_the_parts_of_a_shortage_keep_their_harm_when_its_start_is_no_longer_read() -> None:
    """For four hours, web's 20 requests a second take 120 ms instead of 40. The hog runs for 30 minutes of them."""
    node = SketchedNode(n_steps=5 * HOUR)
    web = node.add(WEB)
    web[P.CPU_WAIT][HOUR:] = 0.4
    web[P.REQUEST_TIME][HOUR:] *= 3
    for number in range(6):
        usage = node.add(f"c/deployment/crowd{number}", is_service=False)[P.CPU]
        usage[:HOUR] = 0.7
        usage[HOUR:] = 1.27
        usage[184:244] = 0.77
    node.add(HOG, is_service=False)[P.CPU][184:244] += 3
    lost_s = [incident.victims[0].request_s for incident in search(node, 5, 10)]
    assert lost_s == pytest.approx([20 * 0.08 * 60 * minutes for minutes in (32, 30, 178)])


def test_a_small_job_does_not_divide_the_incident_of_a_hog() -> None:
    node = sketch("cpu")
    node.pods[1][P.CPU][2 * HOUR : 3 * HOUR] -= 2
    node.add("c/job/build", is_service=False)[P.CPU][2 * HOUR : 3 * HOUR] += 2
    [incident] = find_incidents(node.build())
    assert [each.workload for each in incident.culprits] == [HOG]
