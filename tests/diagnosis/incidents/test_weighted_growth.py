"""CPU weights in incidents."""

import math
from dataclasses import replace

import pytest

from diagnosis.incidents.procedure import find_incidents
from pipeline.node_timeline import PodResize, PodSeries
from testbed.sketches.incident_nodes import PRESSURES, SketchedNode

BURST = slice(80, 100)


@pytest.mark.parametrize(
    ("request_cores", "victim_has_limit", "cores", "expected"),
    [
        (0.0, False, 3.5, {"hog"}),
        (0.0, True, 3.5, {"hog"}),
        (0.01, False, 3.5, {"hog"}),
        (0.01, True, 3.5, {"hog", "filler"}),
        (math.nan, False, 3.5, {"hog", "filler"}),
        (0.0, False, 7.5, {"filler"}),
        (0.0, False, 6.0, set()),
    ],
)
def test_growth_counts_by_the_time_that_it_can_win(request_cores, victim_has_limit, cores, expected):
    node = SketchedNode(n_steps=120)
    web = node.add("a/deployment/web")
    web.record = web.record._replace(cpu_request=1.0, has_cpu_limit=victim_has_limit)
    web[PodSeries.CPU_WAIT][BURST] = 0.4
    web[PodSeries.REQUEST_TIME][BURST] *= 3
    for name, request, growth in (("hog", 1.0, 7.5 - cores), ("filler", request_cores, cores)):
        pod = node.add(f"b/deployment/{name}", is_service=False)
        pod.record = pod.record._replace(cpu_request=request, memory_request=0.0)
        pod[PodSeries.CPU][BURST] += growth
    for name in ("idle", "calm"):
        node.add(f"b/deployment/{name}", is_service=False)
    [incident] = find_incidents(node.build())
    assert {culprit.workload.rpartition("/")[2] for culprit in incident.culprits} == expected


@pytest.mark.parametrize(("request_time", "incidents"), [(0.8, 1), (20.0, 0)])
def test_waiting_at_constant_latency_counts_only_if_it_is_long_next_to_the_requests(request_time, incidents):
    node = SketchedNode(n_steps=120)
    web = node.add("a/deployment/web")
    web[PodSeries.CPU_WAIT][BURST] = 0.4
    web[PodSeries.REQUEST_TIME][:] = request_time
    node.add("b/deployment/hog", is_service=False)[PodSeries.CPU][BURST] = 7.5
    assert len(find_incidents(node.build())) == incidents


def list_culprits(node):
    incidents = find_incidents(node.build())
    assert len({incident.id for incident in incidents}) == len(incidents)
    return {
        victim.workload: [culprit.workload for culprit in incident.culprits]
        for incident in incidents
        for victim in incident.victims
    }


def add_idle_replica(node, _number):
    pod = node.add("b/deployment/hog", is_service=False)
    pod.record = pod.record._replace(cpu_request=0.0)
    pod[PodSeries.CPU][:] = 1e-4


def add_tiny_grower(node, number):
    pod = node.add(f"b/deployment/tiny{number}", is_service=False)
    pod[PodSeries.CPU][:] = 1e-4
    pod[PodSeries.CPU][BURST] = 5e-3


def add_victim(node, _number, workload="b/deployment/worker", request=2.0):
    pod = node.add(workload)
    pod.record = pod.record._replace(cpu_request=request, has_cpu_limit=False)
    pod[PodSeries.CPU][:] = 0.02
    pod[PodSeries.CPU_WAIT][BURST] = 0.4
    pod[PodSeries.REQUEST_TIME][BURST] *= 3


@pytest.mark.parametrize("add_small_pod", [add_idle_replica, add_tiny_grower, add_victim])
def test_many_small_pods_do_not_excuse_a_culprit(add_small_pod):
    node = SketchedNode(n_steps=120)
    add_victim(node, 0, "a/deployment/web", request=0.1)
    for workload, request, growth in (("b/deployment/hog", 0.1, 5.2), ("c/deployment/other", 2.0, 2.2)):
        pod = node.add(workload, is_service=False)
        pod.record = pod.record._replace(cpu_request=request, has_cpu_limit=False)
        pod[PodSeries.CPU][BURST] += growth
    for name in ("idle", "calm"):
        node.add(f"c/deployment/{name}", is_service=False)
    for number in range(20):
        add_small_pod(node, number)
    assert "b/deployment/hog" in list_culprits(node)["a/deployment/web"]


def test_an_earlier_pod_with_the_same_name_is_no_baseline():
    node = SketchedNode(n_steps=120)
    add_victim(node, 0, "a/deployment/web")
    hog = node.add("b/statefulset/hog", is_service=False)
    hog[PodSeries.CPU][:] = 7.9
    for absence in (slice(40), slice(43, BURST.start), slice(BURST.stop, None)):
        hog.remove(absence)
    [incident] = find_incidents(node.build())
    assert [culprit.workload for culprit in incident.culprits] == ["b/statefulset/hog"]


def test_a_victim_of_low_weight_adds_no_culprit_to_other_victims():
    node = SketchedNode(n_steps=120)
    add_victim(node, 0, "a/deployment/web", request=1.0)
    add_victim(node, 0, request=0.0)
    for workload, request, cores in (("b/deployment/hog", 1.0, 4.5), ("c/deployment/filler", 0.0, 3.0)):
        pod = node.add(workload, is_service=False)
        pod.record = pod.record._replace(cpu_request=request, has_cpu_limit=False)
        pod[PodSeries.CPU][BURST] += cores
    assert list_culprits(node) == {
        "a/deployment/web": ["b/deployment/hog"],
        "b/deployment/worker": ["b/deployment/hog", "c/deployment/filler"],
    }


def test_brief_pauses_between_pods_of_one_name_are_no_usage():
    node = SketchedNode(n_steps=120)
    add_victim(node, 0, "a/deployment/web")
    hog = node.add("b/statefulset/hog", is_service=False)
    hog[PodSeries.CPU][:] = 6.0
    hog[PodSeries.CPU][BURST] = 7.9
    for step in range(0, BURST.start, 4):
        hog.remove(slice(step, step + 3))
    assert list_culprits(node) == {"a/deployment/web": ["b/statefulset/hog"]}


@pytest.mark.parametrize(("later", "missing"), [(slice(100, 400), ()), (slice(100, 103), PRESSURES)])
def test_a_pod_that_runs_after_the_harm_does_not_lower_the_weight_of_its_workload(later, missing):
    node = SketchedNode(n_steps=420)
    for name in ("web", "api"):
        add_victim(node, 0, f"a/deployment/{name}", request=1.0)
    loads = [("b/job/hog", 1.0, BURST, 5.5), ("b/job/hog", 0.0, later, 7.5), ("c/job/other", 1.0, BURST, 1.5)]
    for workload, request, steps, cores in loads:
        pod = node.add(workload, is_service=False)
        pod.record = pod.record._replace(cpu_request=request, has_cpu_limit=False)
        pod[PodSeries.CPU][:] = cores
        pod.remove(slice(steps.start))
        pod.remove(slice(steps.stop, None))
    [incident] = find_incidents(node.build(missing))
    assert [(culprit.workload, culprit.request) for culprit in incident.culprits] == [("b/job/hog", 1.0)]


def test_the_plot_shows_harm_to_each_namespace():
    node = SketchedNode(n_steps=120)
    for number in range(6):
        add_victim(node, 0, f"b/deployment/worker{number}")
    add_victim(node, 0, "c/deployment/web")
    node.add("b/deployment/hog", is_service=False)[PodSeries.CPU][BURST] = 7.5
    [incident] = find_incidents(node.build())
    assert [line.workload[0] for line in incident.plot.harm] == list("bbbbc")


def add_load(node, workload, request, steps, cores):
    pod = node.add(workload, is_service=False)
    pod.record = pod.record._replace(cpu_request=request, has_cpu_limit=False)
    pod[PodSeries.CPU][:] = 0.0
    pod[PodSeries.CPU][steps] = cores


def test_a_replaced_pod_does_not_lower_the_weight_of_its_workload():
    node = SketchedNode(n_steps=120)
    add_victim(node, 0, "a/deployment/web", request=1.0)
    add_load(node, "b/job/hog", 0.0, slice(BURST.start), 3.3)
    add_load(node, "b/job/hog", 0.0, BURST, 3.3)
    add_load(node, "b/job/hog", 1.0, BURST, 2.4)
    add_load(node, "c/job/other", 1.0, BURST, 2.0)
    assert list_culprits(node) == {"a/deployment/web": ["b/job/hog", "c/job/other"]}


@pytest.mark.parametrize(("other_cores", "missing"), [(2.5, ()), (0.0, PRESSURES)])
def test_a_request_that_is_raised_during_the_harm_counts(other_cores, missing):
    node = SketchedNode(n_steps=120)
    add_load(node, "b/job/hog", 0.0, BURST, 7.5 - other_cores)
    add_load(node, "c/job/other", 1.0, BURST, other_cores)
    for name in ("web", "api"):
        add_victim(node, 0, f"a/deployment/{name}", request=1.0)
    timeline = node.build(missing)
    resize = PodResize(timeline.times[BURST.start + 2], 0, timeline.pods[0]._replace(cpu_request=2.0))
    [incident] = find_incidents(replace(timeline, resizes=[resize]))
    assert incident.culprits[0].workload == "b/job/hog"


def test_victims_are_not_joined_if_that_changes_their_culprit():
    node = SketchedNode(n_steps=120)
    add_victim(node, 0, "a/deployment/web", request=0.03)
    add_load(node, "b/job/hog", 0.03, BURST, [7.5] * 4 + [5.5] * 16)
    add_load(node, "c/job/other", 2.0, slice(84, 100), 2.0)
    for number in range(3):
        pod = node.add(f"b/deployment/worker{number}")
        pod.record = pod.record._replace(cpu_request=1.8, has_cpu_limit=False)
        pod[PodSeries.CPU_WAIT][80:84] = 0.4
    assert list_culprits(node)["a/deployment/web"] == ["b/job/hog"]


@pytest.mark.parametrize(("pods", "earlier_cores"), [(30, 0.0), (8, 3.0)])
def test_the_weights_of_small_pods_add_up(pods, earlier_cores):
    node = SketchedNode(n_steps=120)
    add_victim(node, 0, "a/deployment/web", request=1.0)
    add_load(node, "b/job/hog", 1.0, slice(BURST.start), earlier_cores)
    add_load(node, "b/job/hog", 0.0, slice(None), 1e-4)
    for _ in range(pods):
        add_load(node, "b/job/hog", 1.2 / pods, BURST, 5.5 / pods)
    add_load(node, "c/job/other", 1.0, BURST, 2.0)
    assert list_culprits(node) == {"a/deployment/web": ["b/job/hog", "c/job/other"]}


@pytest.mark.parametrize(("pods", "request_cores", "victim_has_limit"), [(40, 0.001, False), (1, 0.0, True)])
def test_a_burstable_pod_has_at_least_the_lowest_weight(pods, request_cores, victim_has_limit):
    node = SketchedNode(n_steps=120)
    add_victim(node, 0, "a/deployment/web", request=1.0)
    node.pods[0].record = node.pods[0].record._replace(has_cpu_limit=victim_has_limit)
    for _ in range(pods):
        add_load(node, "b/job/hog", request_cores, BURST, 5.5 / pods)
    add_load(node, "c/job/other", 1.0, BURST, 2.0)
    assert list_culprits(node) == {"a/deployment/web": ["b/job/hog", "c/job/other"]}
