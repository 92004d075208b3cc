"""Situations in which the obvious name is the wrong one. Each is a scan of six hours on three nodes of 32 GiB."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from benchmarks.accuracy.scoring import read_accusations
from benchmarks.histories.product import connect
from pipeline.node_timeline import NodeSeries as N
from pipeline.node_timeline import PodSeries as P
from pipeline.node_timeline import ReportedStatus
from testbed.sketches.incident_nodes import (
    GIB,
    RawSeries,
    SketchedNode,
    SketchedPod,
    draw_bursts,
    export_series,
    name_disks,
)

pytestmark = pytest.mark.slow
STEPS = np.arange(720)
EVENT = 600


class Stage:
    """On each node, web, cart, postgres and a bursting indexer hold 7 GiB."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self.rng = np.random.default_rng(0)
        self.nodes = [SketchedNode(name, len(STEPS)) for name in ("n1", "n2", "n3")]
        for node in self.nodes:
            node.add("shop/deployment/web")
            node.add("shop/deployment/cart")
            postgres = node.add("data/statefulset/postgres", is_service=False)
            postgres[P.RSS][:] = 4.6 * GIB
            postgres[P.WRITTEN_BYTES] = self.rng.uniform(6e6, 12e6, len(STEPS))
            node.add("tools/deployment/indexer", is_service=False)[P.CPU] += 0.75 * draw_bursts(self.rng, len(STEPS))
        self.n1 = self.nodes[0]
        self.web, self.cart, *_ = self.n1.pods

    def add(self, workload: str, gibibytes: Any = 0.1, request: float = 1) -> SketchedPod:
        pod = self.n1.add(workload, is_service=False)
        pod.record = pod.record._replace(memory_request=request * GIB)
        pod[P.RSS][:] = gibibytes * GIB
        return pod

    def evict(self, pod: SketchedPod, counter: N = N.MEMORY_EVICTIONS) -> None:
        pod.remove(STEPS > EVENT)
        self.n1.end(pod, EVENT, ReportedStatus.EVICTED)
        self.n1.series[counter] = 1.0 * (STEPS == EVENT)

    def scan(self, extra: Iterable[RawSeries] = ()) -> tuple[dict, set[str], str]:
        """Return the JSON, the accused workloads and the report."""
        series = list(extra)
        for node in self.nodes:
            for pod in node.pods:
                for name in (P.CPU, P.REQUEST_TIME):
                    if name in pod:
                        pod[name] *= self.rng.lognormal(0, 0.03, len(STEPS))
            series += name_disks(export_series(node.build()), "/dev/nvme0n1p1", "/dev/nvme0n1", "/dev/nvme1n1")
        with connect(self._home, series) as product:
            document = product.scan(0, len(STEPS)).parse()
            text = product.scan(0, len(STEPS), output="table").stdout
        return document, {aggressor for _, aggressor in read_accusations(document)}, " ".join(text.split())


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


@pytest.mark.extended
def test_heaps_that_grow_together_all_get_requests(stage: Stage) -> None:
    names = [f"java/deployment/app{number}" for number in range(6)]
    pods = [stage.add(name, np.interp(STEPS, [36, EVENT], [1, 4])) for name in names]
    stage.evict(pods[0])
    scan, accused, text = stage.scan()
    assert not accused
    assert [member["request"] for member in scan["incidents"][0]["crowd"]] == pytest.approx(6 * [GIB], rel=1e-3)
    assert text.count("memory request unknown 4608Mi") == 6  # The Kubernetes API was not read.
    changes = scan["plan"][0]["changes"]
    assert sorted(change["target"] for change in changes if "4608Mi" in change["summary"]) == names


@pytest.mark.extended
def test_a_steady_writer_fills_the_root_disk(stage: Stage) -> None:
    stage.add("logging/statefulset/loki")[P.WRITTEN_BYTES][:] = 2e6
    stage.n1.series[N.SPACE_TOTAL] = np.full(len(STEPS), 100.0 * GIB)
    stage.n1.series[N.SPACE_USED] = 90 * GIB + 2e6 * 30 * (STEPS - EVENT).clip(max=0)
    stage.evict(stage.cart, N.SPACE_EVICTIONS)
    scan, accused, _ = stage.scan()
    assert (accused, scan["incidents"][0]["suspects"]) == ({"logging/statefulset/loki"}, [])


@pytest.mark.extended
def test_pods_that_start_together_are_one_group(stage: Stage) -> None:
    start_up = slice(EVENT, EVENT + 8)
    for number in range(8):
        pod = stage.add(f"java/deployment/app{number}")
        pod[P.CPU][start_up] = 0.9
        pod.remove(STEPS < EVENT)
    for service in (stage.web, stage.cart):
        service[P.REQUEST_TIME][start_up] *= 4
        service[P.CPU_WAIT][start_up] = 0.6
    stage.web[P.FAILED_LIVENESS][EVENT + 2 : EVENT + 5] = 0.1
    stage.n1.end(stage.web, EVENT + 5, ReportedStatus.RESTARTED)
    scan, accused, _ = stage.scan()
    assert (accused, len(scan["incidents"][0]["crowd"])) == (set(), 8)
    stagger, probe = scan["plan"]
    assert (stagger["title"].split()[0], stagger["restarts"], probe["kind"]) == ("Stagger", [], "relax_probe")


@pytest.mark.extended
def test_a_flood_of_logs_does_not_accuse_the_shipper(stage: Stage) -> None:
    for node in stage.nodes:
        shipper = node.add("logging/daemonset/fluent-bit", is_service=False)
        if node.name == "n3":
            continue
        floods = draw_bursts(stage.rng, len(STEPS))
        node.add("apps/deployment/chatty", is_service=False)[P.CPU][floods] += 0.5
        shipper[P.CPU][floods] = 1
        shipper[P.SENT_BYTES][floods] = 20e6
        node.outside[P.DISK_WORK][floods] = 120e6
        for service in node.pods[:2]:
            service[P.REQUEST_TIME][floods] *= 2.5
            service[P.IO_WAIT][floods] = 0.4
    scan, accused, _ = stage.scan()
    assert accused <= {"apps/deployment/chatty"}
    assert {each["resource"] for each in scan["incidents"] + scan["findings"]} == {"disk"}


@pytest.mark.extended
def test_a_newcomer_within_its_request_is_not_accused(stage: Stage) -> None:
    stage.evict(stage.add("data/deployment/hoarder", 20))
    stage.add("shop/deployment/newcomer", 4, request=5).remove(STEPS < EVENT - 2)
    scan, accused, text = stage.scan()
    assert not accused
    assert "data/hoarder used 20 GiB, 20 times its request" in text
    assert [change["target"] for change in scan["plan"][0]["changes"]] == ["data/deployment/hoarder"]


@pytest.mark.extended
def test_a_frozen_node_evicts_nobody(stage: Stage) -> None:
    stage.add("data/deployment/loader", np.interp(STEPS, [EVENT - 10, EVENT - 1], [1, 24.3]), request=2)
    for pod in stage.n1.pods:
        pod.remove(slice(EVENT, EVENT + 30 if "statefulset" in pod.record.workload else None))
    stage.n1.series[N.SCRAPED][EVENT : EVENT + 30] = 0
    stage.n1.series[N.READY][EVENT + 2 : EVENT + 30] = 0
    _, accused, text = stage.scan()
    assert accused == {"data/deployment/loader"}
    assert "lost with the node" in text and "for 15 min" in text and "evicted" not in text


@pytest.mark.extended
def test_joint_crashes_are_one_incident_of_the_node(stage: Stage) -> None:
    for number in range(5):
        pod, _ = (node.add(f"apps/deployment/app{number}") for node in stage.nodes[:2])
        for delay in (0, 10, 24):
            stage.n1.end(pod, EVENT + delay + number % 2, ReportedStatus.RESTARTED, 1)
    scan, accused, _ = stage.scan()
    [incident] = scan["incidents"]
    assert (accused, incident["cause"]) == (set(), "unknown")
    assert [len(victim["disruptions"]) for victim in incident["victims"]] == [3] * 5


@pytest.mark.extended
def test_a_sidecar_that_jumps_to_its_limit_is_named(stage: Stage) -> None:
    stage.add("data/deployment/loader", np.interp(STEPS, [EVENT - 20, EVENT - 5], [1, 21.2]), request=22)
    sidecar = SketchedNode("n1", len(STEPS))
    proxy = sidecar.add("shop/deployment/web", is_service=False, limit=GIB / 4)
    proxy[P.RSS][:] = 60 * 2**20
    for step in (300, EVENT):
        sidecar.end(proxy, step)
    series = [each for each in export_series(sidecar.build()) if "container" in each[1]]
    scan, accused, text = stage.scan(
        (name, labels | {"container": "istio-proxy"}, *rest) for name, labels, *rest in series
    )
    assert not accused
    told = [(incident["cause"], incident["victims"][0]["containers"]) for incident in scan["incidents"]]
    assert told == [("own", ["istio-proxy"])] * 2
    assert "istio-proxy" in text
