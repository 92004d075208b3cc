"""Files of an earlier build, a deleted culprit and thousands of occurrences give a clear line or a short report."""

import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.histories.checks import LOSS_TOLERANCE, index_findings
from benchmarks.histories.product import Product, connect
from testbed.fakes import kube_server
from testbed.fakes.plan_clusters import build_nodes, list_by_path, workload
from testbed.sketches.cluster import HOG, HOUR, MINUTE, WEB, Key, SketchedCluster, to_time
from tests.support.services.sample_incidents import build_kill

pytestmark = pytest.mark.slow


def plant_earlier_history() -> SketchedCluster:
    """Plant one kill, and seven bursts in which web loses 40 ms on 20 requests a second for 600 s."""
    cluster = SketchedCluster(4)
    for start in range(20 * MINUTE, 4 * HOUR, 35 * MINUTE):
        cluster.take_cpu([HOG], [WEB], slice(start, start + 10 * MINUTE))
    cluster.kill(HOG, WEB, 3 * HOUR)
    return cluster


@pytest.fixture
def upgraded(own_inputs: Path, tmp_path: Path) -> Iterator[Product]:
    with tarfile.open(own_inputs / "earlier_build.tar.xz") as archive:
        archive.extractall(tmp_path)
    with connect(tmp_path, plant_earlier_history().export()) as product:
        yield product


def test_an_earlier_baseline_is_rejected_in_one_line(upgraded: Product, tmp_path: Path) -> None:
    result = upgraded.scan(0, 4 * HOUR, "--baseline", str(tmp_path / "scan.json"))
    assert (result.code, result.stdout) == (2, "")
    [line] = result.stderr.splitlines()
    assert "--baseline" in line
    assert "build" in line.rpartition("scan.json")[2]


def test_an_earlier_snapshot_shows_its_kill(upgraded: Product) -> None:
    assert "killed" in upgraded.run("findings").stdout


def test_an_earlier_store_keeps_its_windows_and_incidents(upgraded: Product) -> None:
    assert upgraded.query("SELECT count(*) AS n FROM windows") == [{"n": 3 * 4 * HOUR}]
    upgraded.learn(4 * HOUR)
    findings = index_findings(upgraded.read_findings())
    assert {key.kind: len(finding["incidents"]) for key, finding in findings.items()} == {"compute": 7, "memory": 1}
    assert findings[Key(WEB, HOG, "memory")]["harm"]["kills"] == 1
    assert findings[Key(WEB, HOG, "compute")]["harm"]["request_s"] == pytest.approx(7 * 480, rel=LOSS_TOLERANCE)


def test_settings_that_an_earlier_store_lacks_are_no_change(upgraded: Product) -> None:
    upgraded.collect(4 * HOUR + MINUTE)
    assert [finding["state"] for finding in upgraded.read_findings()["findings"]] == ["active", "active"]


def test_a_deleted_culprit_keeps_its_finding_and_is_not_patched(tmp_path: Path) -> None:
    cluster = SketchedCluster(4)
    cluster.kill(HOG, WEB, 3 * HOUR)
    cluster.place(HOG, "n1").remove(slice(190 * MINUTE, None))
    objects = workload(WEB, ["n1", "n2"]) + build_nodes({"n1": "8", "n2": "8"})
    with connect(tmp_path, cluster.export()) as product, kube_server.serving(list_by_path(objects)) as api:
        report = product.scan(0, 4 * HOUR, "--kubeconfig", str(api.kubeconfig(tmp_path))).parse()
    [finding] = report["findings"]
    assert (finding["aggressor"], finding["harm"]["kills"]) == (HOG, 1)
    assert (finding["state"], finding["change"]["kind"]) == ("fixed", "removal")
    assert report["plan"] or finding["obstacle"]
    assert HOG not in [change["target"] for action in report["plan"] for change in action["changes"]]


@pytest.mark.extended
def test_5000_occurrences_are_one_finding_in_a_short_report(tmp_path: Path) -> None:
    sample = build_kill()
    culprits = [replace(sample.culprits[0], workload=HOG)]
    incidents = []
    for hour in range(20):
        at = to_time(hour * HOUR + 30 * MINUTE)
        for node in range(250):
            kill = replace(sample.victims[0].disruptions[0], at=at, pod=f"shop/web-{node}")
            victims = [replace(sample.victims[0], workload=WEB, disruptions=[kill])]
            times = {"start": at, "end": at, "last_seen": at}
            incidents.append(replace(sample, node=f"n{node}", culprits=culprits, victims=victims, **times))
    cluster = SketchedCluster(20)
    cluster.place(HOG, "n1")
    with connect(tmp_path, cluster.export()) as product:
        product.collect(20 * HOUR)
        product.store_incidents(incidents, 20 * HOUR)
        product.learn(20 * HOUR)
    assert product.query("SELECT count(*) AS n FROM incidents") == [{"n": 5000}]
    assert [finding["harm"]["kills"] for finding in product.read_findings()["findings"]] == [5000]
    summary = product.run("findings").stdout
    assert "5,000" in summary
    assert len(summary.splitlines()) <= 50
