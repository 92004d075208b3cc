"""Pods that start are a cause of a shortage if they used the resource first, and the fix is about their starts."""

import pytest
from msgspec.structs import replace

from diagnosis.incidents.procedure import find_incidents
from featurestore.records.actions import Action
from featurestore.records.findings import Findings
from featurestore.records.incidents import CRASH_LOOP, STARTING, Incident
from pipeline.node_timeline import PodSeries as P
from pipeline.node_timeline import ReportedStatus
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, build_findings, usage, workload
from testbed.sketches.incident_nodes import SketchedNode, SketchedPod
from tests.support.services.assessments import list_incident_findings

NODES = {"n1": "8", "n2": "8", "n3": "8"}
LOADS = [(P.CPU, 7.6, P.CPU_WAIT), (P.READ_BYTES, 120e6, P.IO_WAIT)]


def slow_down(pod: SketchedPod, steps: slice, wait: P = P.CPU_WAIT) -> None:
    pod[P.REQUEST_TIME][steps] *= 3
    pod[wait][steps] = 0.4


def explain(node: SketchedNode) -> list[Incident]:
    return [each for each in find_incidents(node.build()) if each.involves(WEB)]


def plan(incidents: list[Incident]) -> list[Action]:
    cluster = build_cluster(NODES, workload(WEB, ["n1"]), workload(HOG, ["n1"]))
    return add_plan(Findings(findings=list_incident_findings(incidents)), cluster).plan


def roll_out(busy: slice, *, first_step: int = 80, culprit: str = HOG) -> SketchedNode:
    """Return a node on which four new pods replace an old one, and fill the CPU in some steps."""
    node = SketchedNode()
    slow_down(node.add(WEB), busy)
    node.add(culprit, is_service=False).remove(slice(first_step + 6, None))
    for _ in range(4):
        pod = node.add(culprit, is_service=False)
        pod[P.CPU][busy] = 1.85
        pod.remove(slice(first_step))
    return node


@pytest.mark.parametrize(("series", "level", "wait"), LOADS)
def test_the_fix_for_a_crash_loop_that_loads_its_node_ends_the_crashes(series: P, level: float, wait: P) -> None:
    node = SketchedNode()
    web = node.add(WEB)
    looping = node.add(HOG, is_service=False)
    for step in (60, 74, 88, 102):
        node.end(looping, step, ReportedStatus.RESTARTED, 1)
        looping[series][step : step + 4] = level
        slow_down(web, slice(step, step + 4), wait)
    incidents = explain(node)
    assert [(each.culprits[0].workload, each.origin) for each in incidents] == [(HOG, CRASH_LOOP)] * 4
    assert "batch/hog to end its crash loop" in plan(incidents)[0].title


def test_the_fix_for_a_rollout_of_slow_starting_pods_starts_fewer_at_once() -> None:
    [incident] = explain(roll_out(slice(80, 86)))
    assert (incident.culprits[0].workload, incident.origin) == (HOG, STARTING)
    assert "start fewer pods at once: lower maxSurge" in plan([incident])[0].title


@pytest.mark.parametrize(
    "node",
    [
        pytest.param(roll_out(slice(80, None)), id="stays busy"),
        pytest.param(roll_out(slice(80, 86), first_step=40), id="started long before"),
        pytest.param(roll_out(slice(80, 86), culprit="batch/job/hog"), id="batch work"),
    ],
)
def test_other_usage_of_new_pods_is_no_start(node: SketchedNode) -> None:
    [incident] = explain(node)
    assert (incident.cause, incident.origin) == ("neighbour", "")


def test_restarts_that_follow_the_shortage_are_not_its_cause() -> None:
    node = SketchedNode()
    slow_down(node.add(WEB), slice(80, 100))
    hog = node.add(HOG, is_service=False)
    hog[P.CPU][80:100] = 7.6
    for step in (84, 88, 92):
        node.end(hog, step, ReportedStatus.RESTARTED, 137)
    [incident] = explain(node)
    assert (incident.culprits[0].workload, incident.origin) == (HOG, "")


@pytest.mark.parametrize("has_api", [False, True])
@pytest.mark.parametrize("pods", [1, 12])
def test_nobody_is_separated_from_pods_that_come_and_go_on_every_node(pods: int, has_api: bool) -> None:
    culprit = replace(usage(HOG, 0.8, pods=pods), other_cores=dict.fromkeys(NODES, 1.0))
    findings = replace(build_findings(kind="other"), cpu_usage=[usage(WEB, 0.16), culprit], nodes=list(NODES))
    cluster = build_cluster(NODES, workload(WEB, ["n1"]), workload(HOG, [])) if has_api else None
    titles = [action.title for action in add_plan(findings, cluster).plan]
    assert any("off the nodes of batch/hog" in title for title in titles) == (pods == 1)
