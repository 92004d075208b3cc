"""Whichever command first meets the files of commit de6e10ff works without a new training."""

import json
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.histories.cluster import HOG, HOUR, MINUTE, WEB, SketchedCluster
from benchmarks.histories.product import Product, connect
from colocation_advisor import recommend

pytestmark = pytest.mark.slow

POD = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "new"}, "spec": {"containers": [{"name": "app"}]}}


def plant_history() -> SketchedCluster:
    """Plant seven bursts that slow web down, a kill of web, and a cache that outgrows the other node."""
    cluster = SketchedCluster(4)
    for start in range(20 * MINUTE, 4 * HOUR, 35 * MINUTE):
        cluster.take_cpu([HOG], [WEB], slice(start, start + 10 * MINUTE))
    cluster.kill(HOG, WEB, 220 * MINUTE)
    cluster.kill("shop/deployment/cache", "shop/deployment/cache", 3 * HOUR, "n2")
    return cluster


@pytest.fixture
def upgraded(own_inputs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Product]:
    with tarfile.open(own_inputs / "history_de6e10ff.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.4 added the filters.
        archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    Path("pod.json").write_text(json.dumps(POD))
    with connect(tmp_path, plant_history().export()) as product:
        yield product


def test_findings_keep_their_ids_states_and_harm(upgraded: Product) -> None:
    before = json.loads(Path("findings.json").read_text(encoding="utf-8"))
    after = upgraded.read_findings()
    for name in ("findings", "other_causes"):
        for old, new in zip(before[name], after[name], strict=True):
            assert {key: new["harm"][key] for key in old["harm"]} == pytest.approx(old["harm"])
            for field in ("id", "state", "severity", "incidents"):
                assert new[field] == old[field]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("findings --verbose --html report.html", "OOM-killed"),
        (f"findings --workload {WEB}", "hog"),
        ("interference -o csv", HOG),
        ("workloads -o csv", WEB),
        ("nodes", "n2"),
        ("recommend -f pod.json -v", "n1"),
        ("trial status", "20 %"),
    ],
)
def test_command_shows_the_stored_results(upgraded: Product, command: str, expected: str) -> None:
    result = upgraded.run(*command.split())
    assert result.code == 0, result.stderr
    assert expected in result.stdout
    assert "colocate learn" not in result.stderr


def test_doctor_accepts_the_snapshot(upgraded: Product) -> None:
    checks = upgraded.run("doctor", "-o", "json").parse()
    assert [check["verdict"] for check in checks if check["check"] == "snapshot"] == ["ok"]


@pytest.mark.usefixtures("upgraded")
def test_python_api_recommends() -> None:
    assert {node.name for node in recommend(POD, config="colocate.toml").nodes} == {"n1", "n2"}


def test_next_collection_alerts_on_the_stored_kill(upgraded: Product) -> None:
    upgraded.collect(4 * HOUR + MINUTE)
    assert (HOG, "memory") in [(alert["aggressor"], alert["kind"]) for alert in upgraded.read_findings()["alerts"]]
