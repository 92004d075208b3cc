"""The reader of incidents, on one hour of series in memory."""

import numpy as np
import pytest

from diagnosis.incidents.procedure import find_incidents
from pipeline.collectors.windows.counters import Grid
from pipeline.node_timeline import NodeSeries as N
from pipeline.node_timeline import PodSeries as P
from pipeline.node_timeline import ReportedStatus
from testbed.fakes.timeline_reader import read_timelines
from testbed.sketches.incident_nodes import GIB, START, SketchedNode, export_series, name_disks

GRID = Grid(START, START + 3600, 30)
WEB = "shop/deployment/web"
LOKI = "logs/statefulset/loki"


def sketch_eviction(counter: N) -> SketchedNode:
    node = SketchedNode()
    web = node.add(WEB)
    node.add(LOKI, is_service=False)[P.WRITTEN_BYTES][:] = 2e6
    node.add("data/statefulset/postgres", is_service=False)[P.WRITTEN_BYTES][90:] = 30e6
    web.remove(slice(101, None))
    node.end(web, 100, ReportedStatus.EVICTED)
    node.series[counter] = 1.0 * (np.arange(120) == 100)
    return node


def test_failed_requests_are_read_apart_from_successful_ones() -> None:
    node = SketchedNode()
    node.add(WEB)[P.FAILED_REQUESTS][60:] = 5
    [timeline] = read_timelines(export_series(node.build()), GRID)
    assert timeline[P.FAILED_REQUESTS][0, [30, 90]] == pytest.approx([0, 5])
    assert timeline[P.REQUESTS][0, [30, 90]] == pytest.approx([20, 20])


@pytest.mark.parametrize(("counter", "resource"), [(N.MEMORY_EVICTIONS, "memory"), (N.SPACE_EVICTIONS, "disk_space")])
def test_an_eviction_has_the_resource_of_its_signal(counter: N, resource: str) -> None:
    [timeline] = read_timelines(export_series(sketch_eviction(counter).build()), GRID)
    assert [each for each in (N.MEMORY_EVICTIONS, N.SPACE_EVICTIONS) if timeline.has(each)] == [counter]
    assert [incident.resource for incident in find_incidents(timeline)] == [resource]


def test_hits_of_the_memory_limit_are_read_on_cgroup_v2() -> None:
    node = SketchedNode()
    node.add(WEB)
    node.series[N.OOM_KILLS] = 1.0 * (np.arange(120) == 100)
    series = list(export_series(node.build()))
    [(_, labels, times, _)] = [each for each in series if each[0] == "container_cpu_usage_seconds_total"]
    series.append(("container_memory_failcnt", labels, times, 0 * times))
    series.append(("container_memory_events_max_total", labels, times, 60.0 * (np.arange(120) >= 100)))
    [timeline] = read_timelines(series, GRID)
    assert np.nansum(timeline[P.LIMIT_HITS]) * timeline.step_s == pytest.approx(60)


def test_an_eviction_is_not_dated_by_an_earlier_exit() -> None:
    series = list(export_series(sketch_eviction(N.MEMORY_EVICTIONS).build()))
    [(_, labels, times, ones)] = [each for each in series if each[0] == "kube_pod_status_reason"]
    series.append(("kube_pod_completion_time", labels, times, ones * (START + 600)))
    [timeline] = read_timelines(series, GRID)
    assert [timeline.find_step(each.at) for each in timeline.exits] == [100]


def test_restarts_are_found_if_the_matchers_exclude_kube_state_metrics() -> None:
    node = SketchedNode()
    node.add(WEB)
    series = []
    for name, labels, times, values in export_series(node.build()):
        if name == "container_cpu_usage_seconds_total":
            series.append((name, labels | {"id": "/pod/a"}, times[:60], values[:60]))
            series.append((name, labels | {"id": "/pod/b"}, times[60:], values[:60]))
        else:
            series.append((name, labels, times, values))
    [timeline] = read_timelines(series, GRID, 'job="kubelet"')
    assert [timeline.find_step(each.at) for each in timeline.exits] == [60]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file_system", "root", "filling_rate", "culprits"),
    [
        ("/dev/nvme0n1p1", "/dev/nvme0n1", 2e6, [LOKI]),
        ("/dev/nvme0n1p1", "/dev/nvme0n1", 1e6, []),  # Its writes may only replace data.
        ("/dev/nvme0n1p1", "259:0", 2e6, None),
        ("/dev/mapper/root", "/dev/nvme0n1", 2e6, None),
    ],
)
def test_only_writes_to_the_full_disk_count(
    file_system: str, root: str, filling_rate: float, culprits: list | None
) -> None:
    node = sketch_eviction(N.SPACE_EVICTIONS)
    node.series[N.SPACE_TOTAL] = np.full(120, 100.0 * GIB)
    node.series[N.SPACE_USED] = 85 * GIB + filling_rate * 30 * np.arange(120)
    [timeline] = read_timelines(name_disks(export_series(node.build()), file_system, root, "/dev/nvme1n1"), GRID)
    [incident] = find_incidents(timeline)
    assert [each.workload for each in incident.culprits] == (culprits or [])
    assert ("name the disks differently" in incident.reason) == (culprits is None)


@pytest.mark.slow
@pytest.mark.parametrize(("root", "cause"), [("/dev/nvme0n1", "neighbour"), ("259:0", "unknown")])
def test_a_busy_disk_under_another_name_accuses_nobody(root: str, cause: str) -> None:
    node = SketchedNode()
    node.add(WEB)[P.IO_WAIT][80:90] = 0.5
    node.add(LOKI, is_service=False)[P.WRITTEN_BYTES][80:90] = 120e6
    [timeline] = read_timelines(name_disks(export_series(node.build()), "", root, ""), GRID)
    assert [incident.cause for incident in find_incidents(timeline)] == [cause]


@pytest.mark.slow
@pytest.mark.parametrize(("step_elsewhere", "causes"), [(40, ["unknown"]), (81, ["unknown"] * 3)])
def test_crashes_on_all_nodes_are_no_incident_of_one(step_elsewhere: int, causes: list[str]) -> None:
    series = []
    for name, step in (("n1", 80), ("n2", step_elsewhere)):
        node = SketchedNode(name)
        for namespace in "abc":
            node.end(node.add(f"{namespace}/deployment/web"), step, ReportedStatus.RESTARTED, 1)
        series += export_series(node.build())
    assert [incident.cause for incident in find_incidents(read_timelines(series, GRID)[0])] == causes
