"""``colocate serve`` and ``colocate collect`` can run together, and failures appear in the metrics."""

import json
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from testbed.fakes.fake_cluster import FakeCluster, fake_cluster
from testbed.fakes.http_server import Reply
from testbed.programs import ports
from tests.flow.test_collect import count_rows

pytestmark = pytest.mark.slow


@contextmanager
def serve(environment: FakeCluster, port: int) -> Iterator[subprocess.Popen[str]]:
    """Run the server for the duration of the context, and check that it then exits cleanly."""
    child = environment.serve()
    try:
        yield child
    finally:
        child.terminate()
        _, errors = child.communicate(timeout=60)
        assert child.returncode == 0, errors[-3000:]


def wait_until(condition: Callable[[], bool], what: str, seconds: float = 90.0) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, f"timed out waiting for {what}"
        time.sleep(0.3)


def fetch(port: int, path: str, body: bytes | None = None) -> str:
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=10) as response:
        text: str = response.read().decode()
        return text


def up(port: int) -> bool:
    try:
        return fetch(port, "/healthz") == "ok\n"
    except urllib.error.URLError, ConnectionError, TimeoutError:
        return False


def metric(port: int, name: str, **labels: str) -> float | None:
    """Return the value of the sample with this name and these labels, or None."""
    for family in text_string_to_metric_families(fetch(port, "/metrics")):
        for sample in family.samples:
            if sample.name == name and labels.items() <= sample.labels.items():
                return sample.value
    return None


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[tuple[FakeCluster, int]]:
    port = ports.free_port()
    with fake_cluster(tmp_path, extra=f"[serve]\nport = {port}\n") as cluster:
        yield cluster, port


@pytest.mark.extended
def test_manual_collection_while_serving(environment: tuple[FakeCluster, int]) -> None:
    cluster, port = environment
    with serve(cluster, port):
        wait_until(lambda: up(port), "the server")
        manual = cluster.colocate("collect", "-o", "json")
        assert manual.returncode == 0, manual.stderr
        wait_until(lambda: bool(json.loads(fetch(port, "/v1/nodes"))["items"]), "a snapshot that knows the nodes")
        counts = count_rows(cluster)
        assert counts["activations"] == counts["distinct"] == 500
        assert (counts["node_specs"], counts["placements"]) == (2, 6)
        pod = {
            "metadata": {"name": "wskx-invoker-00-7-guest-alpha", "namespace": "openwhisk"},
            "spec": {"containers": []},
        }
        response = json.loads(fetch(port, "/v1/recommendations", json.dumps(pod).encode()))
        assert response["satisfiable"] is True
        assert {node["name"] for node in response["nodes"]} == {"n0", "n1"}
        nodes = json.loads(fetch(port, "/v1/nodes"))
        assert [row["node"] for row in nodes["items"]] == ["n0", "n1"]


@pytest.mark.extended
def test_failing_source_appears_in_metrics_and_doctor(environment: tuple[FakeCluster, int]) -> None:
    cluster, port = environment
    assert cluster.colocate("collect").returncode == 0
    cluster.prometheus_faults.append(Reply("out of order", status=500))
    assert cluster.colocate("collect", "usage").returncode == 3
    with serve(cluster, port):
        wait_until(lambda: up(port), "the server")
        labels = {"cluster": "edge", "source": "usage"}
        wait_until(lambda: (metric(port, "colocation_source_errors_total", **labels) or 0) >= 1, "the error's count")
        assert metric(port, "colocation_source_errors_total", cluster="edge", source="nodes") == 0
    doctor = cluster.colocate("doctor", "-o", "json")
    assert doctor.returncode == 3
    *checks, verdict = json.loads(doctor.stdout)
    assert "prometheus" in verdict["fix"]
    failed = [finding for finding in checks if finding["verdict"] == "failed"]
    assert failed
    assert {finding["source"] for finding in failed} == {"prometheus"}
    assert all("500" in finding["said"] and finding["fix"] for finding in failed)


@pytest.mark.extended
def test_gaps_and_damage_appear_in_the_metrics_and_a_backup_is_restored_while_serving(
    environment: tuple[FakeCluster, int],
) -> None:
    cluster, port = environment
    assert cluster.colocate("collect", "nodes").returncode == 0
    cluster.database.with_suffix(".duckdb.wal").write_bytes(b"not a log" * 20)
    cluster.prometheus_faults.append(Reply('{"status": "success", "data": {"result": []}, "isPartial": true}'))
    with serve(cluster, port):
        wait_until(lambda: up(port), "the server")
        wait_until(lambda: metric(port, "colocation_store_damaged_files", kind="log") == 1, "the damaged log")
        assert 0 < metric(port, "colocation_store_disk_free_ratio") < 1
        wait_until(lambda: bool(metric(port, "colocation_source_gap_seconds", reason="partial_response")), "the gap")
        for command in ("backup", "restore"):
            result = cluster.colocate("store", command, "saved.tar")
            assert result.returncode == 0, result.stderr
        assert count_rows(cluster)["node_specs"] == 2 and up(port)
