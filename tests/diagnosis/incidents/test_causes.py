"""Each cause needs its own evidence."""

import math
from dataclasses import replace

import numpy as np
import pytest

from diagnosis.findings.ranking import Evidence, build_findings
from diagnosis.incidents.procedure import find_incidents
from diagnosis.problems.grouping import add_problems
from featurestore.records.incidents import HarmKind, Incident
from pipeline.monitoring.counted_resources import GPU_MEMORY, PROCESS_IDS
from pipeline.node_timeline import NodeSeries as N
from pipeline.node_timeline import PodSeries as P
from pipeline.node_timeline import ReportedStatus
from testbed.sketches.incident_nodes import GIB, START, SketchedNode, SketchedPod

BURST = slice(80, 90)
WEB = "shop/deployment/web"
HOG = "batch/deployment/hog"


def sketch(limit: float = math.inf) -> tuple[SketchedNode, SketchedPod, SketchedPod]:
    """Return an hour of a node with 8 cores and 32 GiB, the service web, and the pod hog."""
    node = SketchedNode()
    return node, node.add(WEB, limit=limit), node.add(HOG, is_service=False)


def slow_down(pod: SketchedPod, wait: P = P.CPU_WAIT) -> None:
    pod[P.REQUEST_TIME][BURST] *= 3
    pod[wait][BURST] = 0.4


def explain(node: SketchedNode, *without: P | N, **fields) -> Incident:
    [incident] = find_incidents(replace(node.build(without), **fields))
    return incident


def list_suspects(incident: Incident) -> list[str]:
    return [suspect.workload for suspect in incident.suspects]


@pytest.mark.parametrize(
    ("code", "cause"), [(1, "own"), (139, "own"), *((code, "unknown") for code in (0, 137, 143, math.nan))]
)
def test_only_an_error_code_makes_a_crash_the_pods_own(code: float, cause: str) -> None:
    node, web, _ = sketch()
    node.end(web, 82, ReportedStatus.RESTARTED, code)
    incident = explain(node)
    assert (incident.cause, incident.concerns_one_pod) == (cause, True)


def test_a_crash_during_a_shortage_is_unknown_and_names_it() -> None:
    node, web, hog = sketch()
    hog[P.CPU][BURST] = 7.5
    node.end(web, 82, ReportedStatus.RESTARTED, 1)
    incident = explain(node)
    assert (incident.cause, incident.suspects, incident.concerns_one_pod) == ("unknown", [], True)
    assert "short of CPU" in incident.reason


@pytest.mark.parametrize(("others", "is_problem"), [(1, False), (2, True)])
def test_a_crash_is_unknown_if_workloads_on_other_nodes_exit_with_it(others: int, is_problem: bool) -> None:
    node, web, _ = sketch()
    node.end(web, 82, ReportedStatus.RESTARTED, 1)
    at = node.exits[0].at
    restarts = [(at, WEB), *((at + 10, f"ops/deployment/controller{number}") for number in range(others))]
    incident = explain(node, first_restarts=restarts)
    assert (incident.cause, incident.concerns_one_pod) == ("unknown", not is_problem)


@pytest.mark.parametrize(("limit", "cause"), [(GIB, "own"), (math.nan, "unknown")])
def test_a_kill_on_a_node_with_free_memory_is_the_pods_own_if_its_limit_is_known(limit: float, cause: str) -> None:
    node, web, _ = sketch(limit)
    node.end(web, 82)
    incident = explain(node)
    assert (incident.cause, incident.diagnosis) == (cause, "memory_limit" if cause == "own" else "unexplained_exit")


@pytest.mark.parametrize(
    ("status", "resource"), [(ReportedStatus.PREEMPTED, None), (ReportedStatus.OVER_STORAGE_LIMIT, "disk_space")]
)
def test_the_api_explains_a_removal_and_a_storage_limit(status: ReportedStatus, resource: str | None) -> None:
    node, web, _ = sketch()
    node.end(web, 82, status)
    incident = explain(node)
    assert (incident.cause, incident.resource) == ("own", resource)


def test_a_second_kill_at_the_same_limit_is_the_pods_own_on_a_nearly_full_node() -> None:
    node, web, hog = sketch(limit=2 * GIB)
    web[P.PEAK_MEMORY] = np.full(120, 2.0 * GIB)
    hog[P.RSS][60:] = 28 * GIB
    node.end(web, 82)
    assert explain(node).cause == "own"


def test_a_probe_kill_belongs_to_the_shortage_in_which_the_pod_waited() -> None:
    node, web, hog = sketch()
    hog[P.CPU][BURST] = 7.5
    web[P.REQUEST_TIME][BURST] *= 3
    web[P.CPU_WAIT][BURST] = 0.15
    web[P.FAILED_LIVENESS][85:88] = 0.1
    node.end(web, 87, ReportedStatus.RESTARTED, 143)
    incident = explain(node)
    assert (incident.cause, incident.victims[0].count(HarmKind.RESTART)) == ("neighbour", 1)


def pack_replicas(workload: str, count: int, steps: slice = BURST) -> SketchedNode:
    """Return a node that the replicas of one workload fill, which makes them three times as slow."""
    node = SketchedNode()
    for _ in range(count):
        pod = node.add(workload)
        pod[P.CPU][:] = 4.5 / count
        pod[P.CPU][steps] = 7.8 / count
        pod[P.REQUEST_TIME][steps] *= 3
        pod[P.CPU_WAIT][steps] = 0.6
    return node


def test_replicas_that_fill_their_node_slow_each_other_down() -> None:
    incident = explain(pack_replicas(WEB, 4))
    assert (incident.cause, [each.workload for each in incident.culprits]) == ("neighbour", [WEB])
    [victim] = incident.victims
    assert (victim.workload, victim.latency_s) == (WEB, pytest.approx((0.04, 0.12)))


def test_replicas_that_have_always_filled_their_node_wait_for_each_other() -> None:
    incident = explain(pack_replicas(WEB, 4, slice(None)))
    assert (incident.culprits[0].workload, incident.worst_harm) == (WEB, "waiting")


@pytest.mark.parametrize(
    ("workload", "count", "without"), [(WEB, 1, ()), ("batch/job/render", 4, ()), (WEB, 4, (P.CPU_WAIT,))]
)
def test_a_full_node_is_no_incident_for_one_pod_a_batch_job_or_mere_load(workload: str, count: int, without) -> None:
    assert find_incidents(pack_replicas(workload, count).build(without)) == []


@pytest.mark.parametrize(("steps", "limits"), [([40], []), ([40, 100], [2 * GIB])])
def test_the_second_kill_at_a_pods_own_limit_is_a_finding(steps: list[int], limits: list[float]) -> None:
    node, web, _ = sketch(limit=2 * GIB)
    for step in steps:
        web[P.RSS][step - 3 : step] = 1.98 * GIB
        node.end(web, step)
    findings = build_findings(Evidence(incidents=find_incidents(node.build())))
    assert [finding.limit for finding in findings.other_causes] == limits
    assert [problem.cause for problem in add_problems(findings).problems] == ["memory_limit"] * len(limits)


def test_a_pod_that_fills_the_node_above_its_request_is_a_problem() -> None:
    node, _, hog = sketch()
    hog[P.RSS][75:83] = np.linspace(2, 30.5, 8) * GIB
    node.end(hog, 82)
    incident = explain(node)
    assert (incident.cause, incident.diagnosis) == ("own", "own_memory")


def test_an_evicted_pod_that_grew_less_than_the_system_is_its_victim() -> None:
    node, web, _ = sketch()
    web[P.RSS][76:83] = 12 * GIB
    node.outside[P.RSS][76:83] = 18 * GIB
    web.remove(slice(83, None))
    node.end(web, 82, ReportedStatus.EVICTED)
    incident = explain(node)
    assert (incident.cause, incident.diagnosis, incident.victims[0].workload) == ("node", "outside_pods", WEB)


def sketch_work_outside_pods() -> SketchedNode:
    node, web, _ = sketch()
    node.outside[P.CPU][BURST] = 7
    slow_down(web)
    return node


@pytest.mark.parametrize(("missed", "cause"), [(slice(84, 86), "node"), (slice(82, 90), "unknown")])
def test_work_outside_pods_needs_three_scrapes_of_the_pods(missed: slice, cause: str) -> None:
    node = sketch_work_outside_pods()
    node.series[N.SCRAPED][missed] = 0
    for pod in node.pods:
        pod[P.CPU][missed] = pod[P.RSS][missed] = np.nan
    incident = explain(node)
    assert (incident.cause, incident.diagnosis == "outside_pods", incident.is_occurrence) == (
        cause,
        cause == "node",
        True,
    )


def test_work_outside_pods_names_the_system_service_or_else_a_pod_being_created() -> None:
    node = sketch_work_outside_pods()
    creating = {HOG: node.outside[P.CPU] > 0}
    pull = explain(node, creating=creating)
    assert list_suspects(pull) == [HOG]
    assert "image pull" in pull.reason
    services = {P.CPU: {"kubelet.service": np.full(120, 0.2), "clamav.service": node.outside[P.CPU]}}
    scan = explain(node, creating=creating, system_services=services)
    assert not scan.suspects
    assert "clamav.service" in scan.reason


@pytest.mark.parametrize(("earlier_cores", "suspects"), [(0.2, []), (5.0, [HOG])])
def test_steal_after_long_heavy_use_suspects_the_heaviest_user(earlier_cores: float, suspects: list[str]) -> None:
    node, web, hog = sketch()
    hog[P.CPU][:80] = earlier_cores
    node.series[N.CPU_STEAL] = np.zeros(120)
    node.series[N.CPU_STEAL][BURST] = 0.6
    slow_down(web)
    incident = explain(node)
    assert (incident.cause, incident.steal, list_suspects(incident)) == ("node", 0.6, suspects)
    assert ("credits" in incident.reason) == bool(suspects)


def test_a_busy_disk_whose_throughput_falls_after_heavy_use_suspects_the_heaviest_user() -> None:
    node, web, hog = sketch()
    hog[P.WRITTEN_BYTES][:] = 60e6
    hog[P.WRITTEN_BYTES][BURST] = 10e6
    node.series[N.DISK_BUSY] = np.full(120, 0.5)
    node.series[N.DISK_BUSY][BURST] = 1
    slow_down(web, P.IO_WAIT)
    incident = explain(node)
    assert (incident.cause, list_suspects(incident)) == ("node", [HOG])
    assert "credits" in incident.reason


def test_a_node_that_was_nearly_full_before_is_not_called_slow() -> None:
    node, web, hog = sketch()
    hog.record = hog.record._replace(cpu_request=7.0)
    hog[P.CPU][:] = 6.55
    hog[P.CPU][BURST] = 6.65
    slow_down(web)
    assert explain(node).cause == "unknown"


def test_three_workloads_that_start_together_are_a_crowd() -> None:
    node, web, _ = sketch()
    for number in range(3):
        starter = node.add(f"java/deployment/app{number}", is_service=False)
        starter[P.CPU][BURST] = 2.4
        starter.remove(slice(80))
    slow_down(web)
    incident = explain(node)
    assert (incident.cause, len(incident.crowd)) == ("crowding", 3)


def exhaust_process_ids(limit: float) -> SketchedNode:
    node, web, hog = sketch()
    web[PROCESS_IDS.of_pods] = np.full(120, 30.0)
    hog[PROCESS_IDS.of_pods] = np.interp(range(120), [20, 82, 84, 85], [30, 32_000, 32_000, 30])
    node.series[PROCESS_IDS.used] = 700 + hog[PROCESS_IDS.of_pods]
    node.series[PROCESS_IDS.limit] = np.full(120, limit)
    node.end(web, 83, ReportedStatus.RESTARTED, 2)
    return node


def test_a_leak_of_threads_is_the_culprit_of_a_crash() -> None:
    incident = explain(exhaust_process_ids(32_768))
    assert (incident.resource, [culprit.workload for culprit in incident.culprits]) == ("process_ids", [HOG])


def test_a_limit_of_zero_is_no_shortage() -> None:
    assert explain(exhaust_process_ids(0)).cause == "own"


@pytest.mark.parametrize("is_shared", [True, False])
def test_a_full_gpu_makes_only_suspects_of_the_pods_that_share_it(is_shared: bool) -> None:
    node, web, hog = sketch()
    used = np.interp(range(120), [20, 82, 83], [11_000, 15_080, 11_000])
    node.series |= {GPU_MEMORY.used: used, GPU_MEMORY.limit: np.full(120, 15_100.0)}
    if is_shared:
        web[GPU_MEMORY.of_pods] = hog[GPU_MEMORY.of_pods] = used
    node.end(web, 83, ReportedStatus.RESTARTED, 1)
    incident = explain(node)
    assert (incident.cause, list_suspects(incident)) == ("unknown", [HOG] * is_shared)
    assert "GPU memory" in (incident.resource.label if is_shared else incident.reason)


@pytest.mark.parametrize("offset", [-6, -2, 0, 1, 4])
@pytest.mark.parametrize("step", [74, 78, 80, 82])
def test_a_rollout_of_equal_size_makes_no_culprit(step: int, offset: int) -> None:
    """The new pod starts `offset` steps after the old one ends. Web is killed by a spike that no sample shows."""
    node, web, hog = sketch()
    hog[P.RSS][:] = 12 * GIB
    old, new = (node.add("shop/deployment/search", is_service=False) for _ in range(2))
    old[P.RSS][:] = new[P.RSS][:] = 15 * GIB
    old.remove(slice(step, None))
    new.remove(slice(step + offset))
    node.end(web, 82)
    incident = explain(node)
    assert incident.culprits == []
    assert all(suspect.before is None for suspect in incident.suspects), "nobody is suspected of having grown"


def test_a_shortage_that_has_ended_explains_no_later_kill() -> None:
    node, web, hog = sketch(limit=2 * GIB)
    hog[P.RSS][74:79] = 30.5 * GIB
    hog.remove(slice(79, None))
    node.end(hog, 78, ReportedStatus.EVICTED)
    node.series[N.MEMORY_PRESSURE] = np.where((np.arange(120) >= 78) & (np.arange(120) < 88), 1.0, np.nan)
    node.end(web, 81)
    _, kill = find_incidents(node.build())
    assert (kill.cause, kill.victims[0].workload) == ("own", WEB)


def test_a_failed_scrape_of_the_node_does_not_turn_a_pods_growth_into_work_outside_pods() -> None:
    node, web, hog = sketch()
    hog[P.RSS][76:83] = np.linspace(1, 30, 7) * GIB
    node.end(web, 82)
    timeline = node.build()
    timeline[N.MEMORY_AVAILABLE][77:82] = np.nan
    [incident] = find_incidents(timeline)
    assert [culprit.workload for culprit in incident.culprits] == [HOG]


def test_coarse_samples_keep_shortages_and_a_later_kill_apart() -> None:
    """At 60 s, hog gets db killed at 80 and importer gets it killed at 83. At 85, web is killed at its limit."""
    node = SketchedNode(step_s=60)
    web = node.add(WEB, limit=2 * GIB)
    database, hog, importer = (node.add(f"data/deployment/{name}") for name in ("db", "hog", "importer"))
    hog[P.RSS][80] = importer[P.RSS][83] = 28.5 * GIB
    node.end(database, 80)
    node.end(database, 83)
    node.end(web, 85)
    culprits = [[culprit.workload for culprit in incident.culprits] for incident in find_incidents(node.build())]
    assert culprits == [["data/deployment/hog"], ["data/deployment/importer"], []]


@pytest.mark.parametrize("n_steps", [86, 120])
def test_an_eviction_stays_if_a_rollout_then_removes_another_pod(n_steps: int) -> None:
    node = SketchedNode(n_steps=n_steps)
    web = node.add(WEB)
    node.add(HOG, is_service=False)[P.RSS][78:84] = 29.5 * GIB
    web.remove(slice(83, None))
    node.add("shop/deployment/search").remove(slice(84, None))
    node.series[N.MEMORY_EVICTIONS] = 1.0 * (np.arange(n_steps) == 82)
    [victim] = explain(node).victims
    assert (victim.workload, victim.harm, victim.disruptions[0].at.timestamp()) == (
        WEB,
        ["eviction"],
        START + 83 * 30,
    )


def test_a_rollout_that_may_have_filled_the_node_leaves_a_smaller_consumer_only_a_suspect() -> None:
    node, web, hog = sketch()
    hog[P.RSS] = np.interp(range(120), [20, 60], [2.7, 6.7]) * GIB
    old, new = (node.add("shop/deployment/search", is_service=False) for _ in range(2))
    old[P.RSS][:] = 12 * GIB
    new[P.RSS] = np.interp(range(120), [76, 82], [1, 12]) * GIB
    old.remove(slice(86, None))
    new.remove(slice(76))
    node.end(web, 82)
    incident = explain(node)
    assert (incident.cause, list_suspects(incident)) == ("unknown", [HOG])


@pytest.mark.parametrize("steal", [0.0, 0.11])
def test_a_peak_of_traffic_is_no_slow_node_next_to_a_cheap_busy_service(steal: float) -> None:
    node = SketchedNode()
    for number in range(5):
        service = node.add(f"shop/deployment/s{number}")
        service[P.CPU][:] = 0.7
        service[P.CPU][BURST] = 1.38
        service[P.REQUESTS][BURST] *= 2
        service[P.REQUEST_TIME][BURST] *= 6
        service[P.CPU_WAIT][BURST] = 0.4
    telemetry = node.add("shop/deployment/telemetry")
    telemetry[P.REQUESTS][:] = 1500
    telemetry[P.REQUEST_TIME][:] = 1.5
    node.series[N.CPU_STEAL] = np.full(120, min(steal, 0.08))
    node.series[N.CPU_STEAL][BURST] = steal
    assert explain(node).cause == "crowding"


def test_a_gpu_that_is_always_full_explains_no_crash() -> None:
    node, web, hog = sketch()
    web[GPU_MEMORY.of_pods] = hog[GPU_MEMORY.of_pods] = used = np.full(120, 14_800.0)
    node.series |= {GPU_MEMORY.used: used, GPU_MEMORY.limit: np.full(120, 15_100.0)}
    node.end(web, 83, ReportedStatus.RESTARTED, 1)
    assert explain(node).cause == "own"


def test_a_kill_is_not_the_victims_own_if_no_memory_was_measured() -> None:
    node, web, _ = sketch(limit=8 * GIB)
    node.end(web, 82)
    [kill] = find_incidents(node.build((P.RSS, P.WORKING_SET, N.MEMORY_AVAILABLE)))
    assert kill.cause == "unknown"


@pytest.mark.parametrize(("other_restarts", "is_problem"), [(10, True), (200, False)])
def test_three_restarts_at_once_are_a_problem_only_if_restarts_are_rare(
    other_restarts: int, is_problem: bool
) -> None:
    """At 200 a day, 0.17 fall into 75 s on average, and two or more do in 1.3 % of the cases."""
    node, web, _ = sketch()
    node.end(web, 82, ReportedStatus.RESTARTED, 1)
    at = node.exits[0].at
    earlier = [(time, "a/deployment/other") for time in np.linspace(at - 86_400, at - 3600, other_restarts)]
    together = [(at, WEB), (at + 10, "b/deployment/cart"), (at + 20, "c/deployment/feed")]
    assert explain(node, first_restarts=earlier + together).concerns_one_pod != is_problem


def test_an_eviction_while_process_ids_are_used_up_is_not_the_pods_own() -> None:
    node, web, hog = sketch()
    web[PROCESS_IDS.of_pods] = np.full(120, 50.0)
    hog[PROCESS_IDS.of_pods] = np.interp(np.arange(120), [60, 79], [50, 31_500])
    node.series |= {PROCESS_IDS.used: 600 + hog[PROCESS_IDS.of_pods], PROCESS_IDS.limit: np.full(120, 32_768.0)}
    node.end(web, 82, ReportedStatus.EVICTED)
    web.remove(slice(83, None))
    incident = explain(node)
    assert (incident.resource, incident.cause) == ("process_ids", "neighbour")


def test_a_kill_far_below_the_limit_is_not_the_pods_own() -> None:
    node, web, hog = sketch(limit=16 * GIB)
    web[P.PEAK_MEMORY] = np.full(120, 0.8 * GIB)
    hog[P.RSS][:] = 22 * GIB
    node.end(web, 82)
    assert explain(node).cause == "unknown"


def test_a_kill_is_listed_unless_the_node_is_known_to_have_had_memory_left() -> None:
    node, web, hog = sketch(limit=2 * GIB)
    hog[P.RSS][BURST] = 30 * GIB
    node.end(web, 82)
    assert explain(node, N.ALLOCATABLE, N.MEMORY_TOTAL, N.MEMORY_AVAILABLE, N.OOM_KILLS).diagnosis == "unknown"


@pytest.mark.parametrize(("request_cores", "cause"), [(0.1, "neighbour"), (7.0, "crowding")])
def test_a_worker_with_most_of_a_common_growth_is_not_overlooked(request_cores: float, cause: str) -> None:
    node, web, hog = sketch()
    hog.record = hog.record._replace(cpu_request=request_cores)
    hog[P.CPU][:] = 4.3
    for pod in (web, node.add("shop/deployment/a"), node.add("shop/deployment/b")):
        slow_down(pod)
        pod[P.REQUESTS][BURST] *= 1.6
        pod[P.REQUEST_TIME][BURST] *= 1.6
    for pod in node.pods:
        pod[P.CPU][BURST] *= 1.6
    incident = explain(node)
    assert incident.cause == cause
    assert "none accounts" not in incident.reason


def test_an_unexplained_shortage_and_crashes_five_hours_later_are_two_problems() -> None:
    node = SketchedNode(n_steps=720)
    slow_down(node.add(WEB))
    hog, *others = (node.add(f"ops/deployment/{name}", is_service=False) for name in "habc")
    hog[P.CPU][BURST] += 2.8
    others[0][P.CPU][BURST] += 1.2
    node.outside[P.CPU][BURST] = 2.8
    for pod in others:
        node.end(pod, 690, ReportedStatus.RESTARTED, 1)
    findings = add_problems(build_findings(Evidence(incidents=find_incidents(node.build()))))
    assert sorted((each.resource, len(each.victims)) for each in findings.problems) == [("", 3), ("cpu", 1)]


def test_steal_keeps_its_cause_when_a_burst_follows_at_once() -> None:
    node, web, hog = sketch()
    node.series[N.CPU_STEAL] = np.zeros(120)
    node.series[N.CPU_STEAL][80:84] = 0.3
    hog[P.CPU][84:90] = 7.5
    slow_down(web)
    assert [each.cause for each in find_incidents(node.build())] == ["node", "neighbour"]


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_restart_names_the_liveness_probe_only_if_it_failed(has_failed: bool) -> None:
    node, web, _ = sketch()
    node.end(web, 82, ReportedStatus.RESTARTED, 137)
    node.exits[0] = node.exits[0]._replace(failed_liveness=has_failed)
    assert ("failed liveness probes" in explain(node).reason) == has_failed
