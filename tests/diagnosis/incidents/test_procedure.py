"""Who is blamed for what, on hand-made timelines of one hour in steps of 30 s."""

import math
from dataclasses import replace

import numpy as np
import pytest

from diagnosis.incidents.history.occurrences import join_crash_loops
from diagnosis.incidents.procedure import find_incidents
from pipeline.monitoring.counted_resources import CONNTRACK
from pipeline.node_timeline import NodeSeries as N
from pipeline.node_timeline import PodSeries as P
from pipeline.node_timeline import ReportedStatus
from testbed.sketches.incident_nodes import GIB, PRESSURES, SketchedNode, SketchedPod
from tests.support.services.memory_incident import explain_recorded_kill

BURST = slice(80, 90)


def sketch(limit: float = math.inf, n_steps: int = 120) -> tuple[SketchedNode, SketchedPod, SketchedPod, SketchedPod]:
    """Return a node, the service web, and the pods hog and big. Together they hold 17.6 GiB."""
    node = SketchedNode(n_steps=n_steps)
    web = node.add("a/deployment/web", limit=limit)
    hog, big = (node.add(f"b/deployment/{name}", is_service=False) for name in ("hog", "big"))
    big[P.RSS][:] = 16 * GIB
    return node, web, hog, big


def tell(node: SketchedNode, *without: P | N) -> list[str]:
    """Return each incident as "RESOURCE CAUSE CULPRIT SUSPECT? VICTIM:HARM"."""
    lines = []
    for each in join_crash_loops(find_incidents(node.build(without))):
        words = [culprit.workload for culprit in each.culprits] + [f"{one.workload}?" for one in each.suspects]
        words += [f"{victim.workload}:{'+'.join(victim.harm)}" for victim in each.victims]
        lines.append(" ".join([str(each.resource), each.cause, *(word.rpartition("/")[2] for word in words)]))
    return lines


def slow_down(pod: SketchedPod, wait: P = P.CPU_WAIT, steps: slice = BURST) -> None:
    pod[P.REQUEST_TIME][steps] *= 3
    pod[wait][steps] = 0.4


def test_the_recorded_kill_agrees_with_the_kernel_log() -> None:
    incident = explain_recorded_kill()
    [culprit] = incident.culprits
    assert (culprit.workload, round(culprit.before / 2**20), round(culprit.after / 2**20)) == (
        "data/deployment/importer",
        25,
        771,
    )
    assert [victim.harm for victim in incident.victims] == [["oom_kill"], ["latency"]]


def test_growth_is_blamed_and_not_size_or_a_late_first_sample() -> None:
    node, web, hog, big = sketch()
    hog[P.RSS][BURST] = 14 * GIB
    big.remove(slice(2))
    assert tell(node) == []
    node.end(web, 82)
    assert tell(node) == ["memory neighbour hog web:oom_kill"]


def test_two_culprits_share_the_growth() -> None:
    node, web, hog, big = sketch()
    hog[P.RSS][78:] += 4 * GIB
    big[P.RSS][80:] += 9 * GIB
    node.end(web, 82)
    [incident] = find_incidents(node.build())
    assert [culprit.share for culprit in incident.culprits] == [round(9 / 13, 3), round(4 / 13, 3)]


@pytest.mark.parametrize(("leak_request", "culprit"), [(0.5, "big"), (22, "hog")])
def test_a_usual_burst_is_excused_by_a_leak_above_its_request(leak_request: float, culprit: str) -> None:
    node, web, hog, big = sketch(n_steps=1200)
    big.record = big.record._replace(memory_request=leak_request * GIB)
    big[P.RSS] = np.linspace(4, 21, 1200) * GIB
    hog[P.RSS][np.arange(1200) % 200 >= 190] = 9.5 * GIB
    node.end(web, 1195)
    assert tell(node) == [f"memory neighbour {culprit} web:oom_kill"]


def sketch_usual_burst() -> tuple[SketchedNode, SketchedPod]:
    """Return a node on which hog's sixth burst kills web, and big, which has grown within its request."""
    node, web, hog, big = sketch(n_steps=1200)
    big.record = big.record._replace(memory_request=22 * GIB)
    big[P.RSS] = np.linspace(4, 21, 1200) * GIB
    hog[P.RSS][np.arange(1200) % 200 >= 190] = 9.5 * GIB
    node.end(web, 1195)
    return node, big


@pytest.mark.parametrize("freed_at", [1190, 1200])
def test_a_leak_passes_no_blame_to_a_pod_within_its_request(freed_at: int) -> None:
    node, big = sketch_usual_burst()
    decoy = node.add("b/deployment/decoy", is_service=False)
    decoy[P.RSS][:freed_at] = np.linspace(0.5, 5, freed_at) * GIB
    if freed_at == 1200:
        big[P.RSS] *= 16 / 21
    assert tell(node) == ["memory neighbour hog web:oom_kill"]


def test_a_small_leak_passes_no_blame_to_an_old_step() -> None:
    node, big = sketch_usual_burst()
    big.record = big.record._replace(memory_request=15 * GIB)
    big[P.RSS] = np.where(np.arange(1200) < 300, 2.0, 16.0) * GIB
    node.add("b/deployment/decoy", is_service=False)[P.RSS] = np.linspace(0.5, 5, 1200) * GIB
    assert tell(node) == ["memory neighbour hog web:oom_kill"]


def test_a_request_after_the_kill_does_not_cover_the_burst() -> None:
    node, _ = sketch_usual_burst()
    idle = node.add("b/deployment/hog", is_service=False)
    idle.record = idle.record._replace(memory_request=12 * GIB)
    idle[P.RSS][:] = 2**20
    for values in idle.values():
        values[:1196] = np.nan
    assert tell(node) == ["memory neighbour hog web:oom_kill"]


@pytest.mark.parametrize("request_gib", [0.5, 22])
def test_a_pod_that_has_left_is_not_charged_for_its_former_memory(request_gib: float) -> None:
    node, web, hog, big = sketch(n_steps=240)
    hog.record = hog.record._replace(memory_request=request_gib * GIB)
    big.record = big.record._replace(memory_request=10 * GIB)
    big[P.RSS] = np.interp(range(240), [20, 185], [0.5, 8]) * GIB
    node.end(big, 200, ReportedStatus.RESTARTED, 1)
    big.remove(slice(201, None))
    node.add("c/deployment/steady")[P.RSS][:] = 8 * GIB
    hog[P.RSS][np.r_[20:32, 50:62]] = 20 * GIB
    hog[P.RSS][216:221] = 22 * GIB
    node.end(web, 219)
    assert tell(node)[-1] == "memory neighbour hog web:oom_kill"


def test_a_reserved_burst_excuses_no_other_burst() -> None:
    node, web, hog, big = sketch(n_steps=240)
    reserved = node.add("b/deployment/reserved", is_service=False)
    reserved.record = reserved.record._replace(memory_request=13 * GIB)
    reserved[P.RSS][np.r_[20:32, 50:62, 216:221]] = 13 * GIB
    hog[P.RSS][np.r_[20:32, 216:221]] = 12 * GIB
    big[P.RSS] = np.where(np.arange(240) < 100, 0.5, 5.0) * GIB
    node.end(web, 219)
    assert tell(node) == ["memory neighbour reserved hog web:oom_kill"]


@pytest.mark.parametrize("exit_step", range(184, 189))
def test_the_end_of_a_refill_does_not_hide_the_peak(exit_step: int) -> None:
    node, web, hog, big = sketch(n_steps=240)
    decoy = node.add("b/deployment/decoy", is_service=False)
    decoy[P.RSS][: exit_step + 1] = 25 * GIB
    node.end(decoy, exit_step, ReportedStatus.RESTARTED, 1)
    big[P.RSS] = np.where(np.arange(240) < 200, 4.0, 6.0) * GIB
    hog[P.RSS][218:221] = 23.5 * GIB
    node.end(web, 219)
    assert tell(node)[-1] == "memory neighbour hog web:oom_kill"


def test_an_old_exit_does_not_hide_the_growth() -> None:
    node, web, hog, big = sketch(n_steps=240)
    decoy = node.add("b/deployment/decoy", is_service=False)
    decoy[P.RSS][:188] = 26 * GIB
    node.end(decoy, 187, ReportedStatus.RESTARTED, 1)
    big[P.RSS] = np.where(np.arange(240) < 218, 6.0, 0.3) * GIB
    big.remove(slice(192))
    hog[P.RSS][218:221] = 29.5 * GIB
    node.end(web, 219)
    assert tell(node)[-1] == "memory neighbour hog web:oom_kill"


def test_a_harmless_peak_just_before_is_not_blamed() -> None:
    node, web, hog, big = sketch(n_steps=240)
    big[P.RSS][200:217] = 29.5 * GIB
    hog[P.RSS][218:221] = 14 * GIB
    node.end(web, 219)
    assert tell(node) == ["memory neighbour hog web:oom_kill"]


def test_a_burst_that_killed_before_is_not_excused() -> None:
    node, web, hog, big = sketch(n_steps=1200)
    big[P.RSS] = np.linspace(16, 21, 1200) * GIB
    hog[P.RSS][np.arange(1200) % 400 >= 390] = 9.5 * GIB
    for step in (395, 795, 1195):
        node.end(web, step)
    assert tell(node) == ["memory neighbour hog web:oom_kill"] * 3


def test_a_crash_loop_does_not_retain_memory() -> None:
    node, web, hog, big = sketch(n_steps=240)
    big[P.RSS][:150] = 13 * GIB
    hog[P.RSS][:40] = 14 * GIB
    hog[P.RSS][216:] = 14 * GIB
    for step in range(40, 215, 20):
        node.end(hog, step, ReportedStatus.RESTARTED, 1)
    node.end(web, 219)
    assert tell(node)[-1] == "memory neighbour hog web:oom_kill"


def test_a_pod_that_refills_after_its_kill_is_no_culprit() -> None:
    node, web, hog, big = sketch()
    hog[P.RSS][80:] = 14 * GIB
    node.end(big, 81)
    big[P.RSS][82:92] = np.linspace(0, 16, 10) * GIB
    node.end(web, 92)
    assert tell(node) == ["memory neighbour hog big:oom_kill", "memory neighbour hog web:oom_kill"]


@pytest.mark.parametrize(("peak", "expected"), [(2, "own"), (1, "neighbour hog"), (math.nan, "unknown hog?")])
def test_the_peak_tells_an_unseen_spike_from_a_kill_by_a_full_node(peak: float, expected: str) -> None:
    node, web, hog, _ = sketch(limit=2 * GIB)
    hog[P.RSS][60:] = 12.5 * GIB
    web[P.PEAK_MEMORY] = np.where(np.arange(120) > 82, peak, 1) * GIB
    node.end(web, 82)
    assert tell(node) == [f"memory {expected} web:oom_kill"]


def test_a_stale_reason_and_a_crash_loop_accuse_nobody() -> None:
    node, web, hog, big = sketch(n_steps=4000)
    hog[P.RSS][BURST] = 14 * GIB
    node.end(big, 82, ReportedStatus.OOM_KILLED, 1)
    for step in range(0, 4000, 2):
        node.end(web, step, ReportedStatus.RESTARTED, 1)
    assert tell(node) == ["None own web:restart", "None own big:restart"]


@pytest.mark.parametrize("status", [ReportedStatus.EVICTED, ReportedStatus.COMPLETED, None])
def test_an_eviction_is_found_in_each_of_its_forms(status: ReportedStatus | None) -> None:
    node, web, hog, _ = sketch()
    hog[P.RSS][BURST] = 14 * GIB
    web.remove(slice(83, None))
    if status:
        node.end(web, 82, status)
    assert tell(node) == (["memory neighbour hog web:eviction"] if status is ReportedStatus.EVICTED else [])
    node.series[N.MEMORY_EVICTIONS] = 1.0 * (np.arange(120) == 84)
    assert tell(node) == ["memory neighbour hog web:eviction"]


@pytest.mark.parametrize("taken", [P.RSS, P.CACHE])
def test_reads_after_lost_cache_are_a_symptom(taken: P) -> None:
    node, web, hog, _ = sketch()
    web[P.CACHE][:] = 10 * GIB
    web[P.CACHE][BURST] = GIB
    web[P.READ_BYTES][BURST] = 120e6
    hog[taken][BURST] += 12 * GIB
    slow_down(web, P.IO_WAIT)
    assert tell(node) == ["memory neighbour hog web:latency+waiting"]


@pytest.mark.parametrize(("gibibytes", "expected"), [(14.5, "memory neighbour hog"), (1, "None node")])
def test_a_lost_node_is_explained_by_its_last_minutes(gibibytes: float, expected: str) -> None:
    node, _, hog, _ = sketch()
    hog[P.RSS][78:] = gibibytes * GIB
    for pod in node.pods:
        pod.remove(slice(80, None))
    node.series[N.READY][82:] = 0
    [line] = tell(node)
    assert line.startswith(expected) and "web:unavailable" in line
    assert find_incidents(node.build())[0].end is None


def test_without_pressure_one_slow_pod_gives_a_suspect_and_two_a_culprit() -> None:
    node, web, hog, _ = sketch()
    hog[P.CPU][BURST] = 7.5
    slow_down(web)
    assert tell(node) == ["cpu neighbour hog web:latency+waiting"]
    assert find_incidents(node.build())[0].victims[0].request_s == pytest.approx(20 * 300 * 0.08)
    assert tell(node, *PRESSURES) == ["cpu unknown hog? web:latency"]
    slow_down(node.add("a/deployment/cart"))
    assert tell(node, *PRESSURES) == ["cpu neighbour hog web:latency cart:latency"]


def test_a_slow_dependency_or_an_own_limit_during_a_burst_is_no_incident() -> None:
    node, web, hog, _ = sketch()
    hog[P.CPU][BURST] = 7.5
    web[P.REQUEST_TIME][BURST] *= 3
    web[P.LATENCY_ELSEWHERE] = web[P.REQUEST_TIME] / 0.8
    assert tell(node) == tell(node, *PRESSURES) == []
    web[P.CPU_WAIT][BURST] = web[P.THROTTLED][BURST] = 0.4
    assert tell(node) == []


def test_a_limit_whose_throttling_is_not_measured_leaves_only_a_suspect() -> None:
    node, web, hog, _ = sketch()
    hog[P.CPU][BURST] = 7.5
    slow_down(web)
    assert tell(node, P.THROTTLED) == ["cpu neighbour hog web:latency+waiting"]
    web.record = web.record._replace(has_cpu_limit=True)
    assert tell(node) == ["cpu neighbour hog web:latency+waiting"]
    assert tell(node, P.THROTTLED) == ["cpu unknown hog? web:latency+waiting"]


def test_the_restart_of_a_pod_that_hangs_without_waiting_is_not_blamed_on_a_neighbour() -> None:
    node, web, hog, _ = sketch()
    hog[P.CPU][BURST] = 7.5
    slow_down(web)
    web[P.FAILED_LIVENESS][85:88] = 0.1
    node.end(web, 87, ReportedStatus.RESTARTED)
    assert tell(node) == ["cpu neighbour hog web:errors+restart+latency+waiting"]
    web[P.CPU_WAIT][85:88] = 0
    assert tell(node) == ["cpu neighbour hog web:latency+waiting", "None unknown web:restart"]


def test_a_disk_that_saturates_without_growth_has_lost_capacity() -> None:
    node, web, hog, _ = sketch()
    hog[P.WRITTEN_BYTES][:] = 30e6
    node.series[N.DISK_BUSY] = np.full(120, 0.2)
    node.series[N.DISK_BUSY][BURST] = 1
    slow_down(web, P.IO_WAIT)
    assert tell(node) == ["disk node web:latency+waiting"]


def test_a_culprit_on_a_disk_has_its_traffic_in_plain_bytes() -> None:
    node, web, hog, _ = sketch()
    hog[P.WRITTEN_BYTES][BURST] = 124e6
    node.series[N.DISK_BUSY] = np.full(120, 0.2)
    node.series[N.DISK_BUSY][BURST] = 1
    slow_down(web, P.IO_WAIT)
    [incident] = find_incidents(node.build(()))
    assert incident.culprits[0].bytes_per_s == pytest.approx(124e6, rel=0.01)


@pytest.mark.parametrize(("limit", "expected"), [(0.82 * GIB, 0.82 * GIB), (2 * GIB, None)])
def test_a_culprit_that_rereads_its_files_has_its_memory_limit(limit: float, expected: float | None) -> None:
    node, web, hog, _ = sketch()
    hog.record = hog.record._replace(memory_limit=limit)
    hog[P.READ_BYTES][BURST] = 120e6
    hog[P.MAJOR_FAULTS][BURST] = 900
    slow_down(web, P.IO_WAIT)
    [incident] = find_incidents(node.build())
    assert incident.culprits[0].rereading_limit == expected


def test_small_swings_that_coincide_on_a_busy_node_are_crowding() -> None:
    node, web, _, _ = sketch()
    for number in range(3):
        usage = node.add(f"c/deployment/w{number}", is_service=False)[P.CPU]
        usage[:] = 1.7
        usage[BURST] = 2.4
    slow_down(web)
    assert tell(node) == ["cpu crowding web:latency+waiting"]


def test_many_small_growers_are_crowding() -> None:
    node, web, _, _ = sketch()
    for number in range(6):
        node.add(f"c/deployment/w{number}", is_service=False)[P.CPU][BURST] = 1.2
    slow_down(web)
    assert tell(node) == ["cpu crowding web:latency+waiting"]


@pytest.mark.parametrize("factor", [1.9, 1.93, 2])
def test_workloads_that_grow_by_one_ratio_all_belong_to_the_crowd(factor: float) -> None:
    node = SketchedNode()
    cores = [1.2, 1.1, 0.9, 0.8]
    for number, usual in enumerate(cores):
        service = node.add(f"a/deployment/web{number}")
        service[P.CPU][:] = usual
        for series in (P.CPU, P.REQUESTS, P.REQUEST_TIME):
            service[series][BURST] *= factor
        slow_down(service)
    [incident] = find_incidents(node.build())
    assert (incident.cause, incident.culprits) == ("crowding", [])
    assert [member.share for member in incident.crowd] == [usual / 4 for usual in cores]


def test_a_loop_of_kills_on_a_full_node_does_not_accuse_the_next_burst() -> None:
    node, web, hog, _ = sketch(limit=2 * GIB)
    hog[P.RSS][:] = 12 * GIB
    hog[P.RSS][BURST] = 14 * GIB
    for step in range(30, 120, 10):
        node.end(web, step)
    # The neighbour is far above its request, so it is a suspect while it grows.
    assert set(tell(node)) == {"memory unknown web:oom_kill", "memory unknown hog? web:oom_kill"}


def test_earlier_crashes_do_not_hide_the_culprit_of_an_eviction() -> None:
    node, web, hog, _ = sketch()
    hog[P.RSS][BURST] = 14 * GIB
    for step in (60, 70):
        node.end(web, step, ReportedStatus.RESTARTED, 1)
    web.remove(slice(83, None))
    node.end(web, 82, ReportedStatus.EVICTED)
    assert tell(node) == ["None own web:restart", "memory neighbour hog web:eviction"]


@pytest.mark.parametrize("missing", [(), (CONNTRACK.used,)])
def test_failed_probes_name_the_shortage_that_could_not_be_seen(missing: tuple[N, ...]) -> None:
    node, web, _, _ = sketch()
    web[P.FAILED_LIVENESS][80:83] = 0.1
    node.end(web, 82, ReportedStatus.RESTARTED)
    [incident] = find_incidents(node.build(missing))
    assert ("conntrack" in str(incident.caveats)) == bool(missing)


@pytest.mark.parametrize(("limit", "expected"), [(30, ["memory neighbour hog web:latency+waiting"]), (0.8, [])])
def test_a_pod_that_thrashes_at_its_own_limit_is_not_starved(limit: float, expected: list[str]) -> None:
    node, web, hog, _ = sketch(limit=limit * GIB)
    hog[P.RSS][BURST] = 14 * GIB
    slow_down(web, P.MEMORY_WAIT)
    assert tell(node) == expected


@pytest.mark.parametrize("started", [10, 70])
def test_a_flat_victim_of_an_unseen_spike_is_not_blamed_for_its_start(started: int) -> None:
    node, _, _, big = sketch()
    big.remove(slice(started))
    node.end(big, 82)
    assert tell(node) == ["memory unknown big:oom_kill"]


def test_a_pod_that_started_long_before_did_not_grow() -> None:
    node, web, hog, big = sketch()
    big.record = big.record._replace(memory_request=25 * GIB)
    big[P.RSS][:] = 25 * GIB
    big.remove(slice(30))
    hog[P.RSS][BURST] = 5 * GIB
    node.end(web, 82)
    assert tell(node) == ["memory neighbour hog web:oom_kill"]


def test_a_replaced_pod_is_not_added_to_its_successor_at_the_end_of_the_data() -> None:
    node, web, hog, big = sketch(n_steps=85)
    hog[P.RSS][80:] = 14 * GIB
    node.end(web, 82)
    node.recreate(big, 83)
    assert tell(node) == ["memory neighbour hog web:oom_kill"]


@pytest.mark.parametrize(("n_steps", "cause"), [(84, "unknown"), (85, "neighbour")])
def test_a_fresh_kill_waits_for_the_peak(n_steps: int, cause: str) -> None:
    node, web, hog, _ = sketch(limit=2 * GIB, n_steps=n_steps)
    hog[P.RSS][70:] = 10 * GIB
    web[P.PEAK_MEMORY] = np.full(n_steps, 1.0 * GIB)
    node.end(web, 82)
    [incident] = find_incidents(node.build())
    assert (incident.cause, incident.is_provisional) == (cause, cause == "unknown")


@pytest.mark.parametrize(("big_request", "culprit"), [(1, "big"), (15, "hog")])
def test_a_newcomer_within_its_request_is_excused_only_by_a_larger_excess(big_request: int, culprit: str) -> None:
    node, web, hog, big = sketch()
    big.record = big.record._replace(memory_request=big_request * GIB)
    hog.record = hog.record._replace(memory_request=15 * GIB)
    hog[P.RSS][:] = 14 * GIB
    hog.remove(slice(80))
    node.end(web, 82)
    assert tell(node) == [f"memory neighbour {culprit} web:oom_kill"]


def test_the_requests_of_ended_pods_do_not_cover_an_excess() -> None:
    node, web, hog, big = sketch()
    hog.record = hog.record._replace(memory_request=15 * GIB)
    hog[P.RSS][:] = 14 * GIB
    hog.remove(slice(81))
    ended = node.add(big.record.workload, is_service=False)
    ended.record = ended.record._replace(memory_request=14 * GIB)
    ended[P.RSS][:] = 2**20
    ended.remove(slice(81, None))
    node.end(web, 82)
    assert tell(node) == ["memory neighbour big web:oom_kill"]


def test_a_kill_reports_the_container_the_excess_and_what_the_system_left() -> None:
    node, web, hog, _ = sketch()
    node.outside[P.RSS][:] = 6.5 * GIB
    hog[P.RSS][75:83] = np.arange(1, 9) * GIB
    node.end(web, 82)
    containers = {"app": np.full(120, GIB / 2), "cache": hog[P.RSS] - GIB / 2}
    [incident] = find_incidents(replace(node.build(), container_rss={hog.record.name: containers}))
    assert (incident.culprits[0].container, incident.culprits[0].was_rising) == ("cache", True)
    assert [round(each.excess / GIB, 1) for each in incident.above_request] == [15.5, 7.5, 0.3]
    assert round(incident.usable_memory / GIB, 1) == 25


def test_files_in_memory_are_told_from_process_memory() -> None:
    node, web, hog, _ = sketch()
    hog[P.CACHE][BURST] = 13.2 * GIB
    node.end(web, 82)
    timeline = node.build()
    series = {P.WORKING_SET: timeline[P.RSS] + timeline[P.CACHE], P.ACTIVE_FILES: 0 * timeline[P.RSS]}
    [incident] = find_incidents(replace(timeline, pod_series=timeline.pod_series | series))
    assert round(incident.culprits[0].process_memory / GIB, 1) == 0.8


@pytest.mark.parametrize(("share", "cause"), [(0.95, "own"), (0.2, "neighbour")])
def test_a_sidecar_is_judged_by_its_own_limit(share: float, cause: str) -> None:
    node, web, hog, _ = sketch()
    hog[P.RSS][BURST] = 14 * GIB
    node.end(web, 82)
    node.exits[0] = node.exits[0]._replace(memory_limit=GIB / 4, container="proxy")
    containers = {"app": np.full(120, GIB / 2), "proxy": np.full(120, share * GIB / 4)}
    [incident] = find_incidents(replace(node.build(), container_rss={web.record.name: containers}))
    assert (incident.cause, incident.victims[0].containers) == (cause, ["proxy"])


@pytest.mark.parametrize("step", [72, 106])
def test_a_late_kill_does_not_excuse_a_long_burst(step: int) -> None:
    node, web, hog, big = sketch()
    hog[P.CPU][40:115] = 7.5
    web[P.CPU_WAIT][40:115] = 0.3
    big[P.RSS][step - 6 : step + 1] = np.linspace(17, 29.7, 7) * GIB
    node.end(hog, step)
    assert tell(node) == ["cpu neighbour hog web:waiting", "memory neighbour big hog:oom_kill"]


def test_later_kills_of_other_workloads_do_not_move_the_peak() -> None:
    node, web, hog, _ = sketch()
    hog[P.RSS][78:84] = 12.5 * GIB
    node.end(web, 82)
    node.add("c/deployment/later", is_service=False)[P.RSS][92:] = 13 * GIB
    for step in range(84, 96, 2):
        small = node.add(f"b/deployment/small{step}", is_service=False)
        small[P.RSS][:] = 2**20
        node.end(small, step)
    assert tell(node)[0].startswith("memory neighbour hog web:oom_kill")


@pytest.mark.parametrize("has_witness", [False, True])
def test_a_burst_after_unexplained_errors_is_neither_blamed_nor_cleared(has_witness: bool) -> None:
    node = SketchedNode(n_steps=240)
    hog = node.add("a/deployment/hog")
    web = node.add("b/deployment/web")
    node.series[CONNTRACK.used][194:199] = 1e5
    hog[P.FAILED_REQUESTS][194:199] = 10
    web[P.FAILED_REQUESTS][194:199] = 10 * has_witness
    hog[P.CPU][200:220] = 7.4
    web[P.CPU_WAIT][200:220] = 0.5
    web[P.REQUEST_TIME][200:220] *= 4
    _, slowdown = find_incidents(node.build())
    assert not slowdown.culprits
    assert [suspect.workload for suspect in slowdown.suspects] == ["a/deployment/hog"]


@pytest.mark.parametrize(("in_burst", "of_hog"), [(10, 0), (16, 6 * 300)])
def test_a_burst_during_an_outage_gets_only_the_failures_that_it_added(in_burst: int, of_hog: int) -> None:
    """Of 20 requests a second, 10 fail during an outage of 40 minutes. The burst lasts for 300 s."""
    node, web, hog, _ = sketch()
    outage = slice(30, 110)
    node.series[CONNTRACK.used][outage] = 1e5
    web[P.FAILED_REQUESTS][outage] = 10
    web[P.FAILED_REQUESTS][BURST] = in_burst
    web[P.REQUESTS][:] = 20 - web[P.FAILED_REQUESTS]
    web[P.REQUEST_TIME][:] = 0.05 * web[P.REQUESTS]
    hog[P.CPU][BURST] = 7.4
    slow_down(web)
    failures = {each.resource: each.victims[0].failed_requests for each in find_incidents(node.build())}
    assert failures == {"conntrack": 10 * 2400, "cpu": of_hog}


@pytest.mark.parametrize("n_idle", [0, 5, 15])
def test_idle_workloads_do_not_get_the_largest_victim_blamed_for_a_slow_node(n_idle: int) -> None:
    node = SketchedNode()
    for number, cores in enumerate([2.6, 0.5, 0.5, 0.5]):
        service = node.add(f"a/deployment/web{number}")
        service[P.CPU][:] = cores
        service[P.CPU][BURST] *= 1.9
        slow_down(service)
    for number in range(n_idle):
        node.add(f"b/daemonset/idle{number}", is_service=False)[P.CPU][:] = 0.002
    [incident] = find_incidents(node.build())
    assert (incident.cause, incident.culprits) == ("node", [])


@pytest.mark.parametrize(("count", "started", "sizes"), [(3, 0, [3]), (2, 0, [1] * 2), (3, 80, [1] * 3)])
def test_three_workloads_that_crash_together_are_one_incident_except_in_a_rollout(
    count: int, started: int, sizes: list[int]
) -> None:
    node, *_ = sketch()
    for number in range(count):
        pod = node.add(f"team{number // 2}/deployment/w{number}")
        pod.remove(slice(started))
        node.end(pod, 82, ReportedStatus.RESTARTED, 1)
    assert [len(incident.victims) for incident in find_incidents(node.build())] == sizes
