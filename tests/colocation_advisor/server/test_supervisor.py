"""Run ``colocate serve`` as a process: startup, worker restarts and cleanup."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.writes import decision_spool
from interference.registry import snapshot_file
from testbed.fakes import kube_objects
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.kube_server import serving
from testbed.fakes.snapshots import snapshot
from testbed.programs.processes import is_alive
from testbed.programs.waiting import wait_until
from tests.support.pages.serving import TIMEOUT_S, SupervisorProcess, run_supervisor, write_config
from tests.support.service import AT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")]


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("serve")


@pytest.fixture(scope="module")
def served(directory: Path) -> Iterator[SupervisorProcess]:
    with run_supervisor(write_config(directory, {"cluster": "c1"}), "--no-schedule") as served:
        yield served.wait()


def test_serves_reviews_stores_decisions_and_cleans_up(tmp_path: Path) -> None:
    config = write_config(tmp_path)
    with run_supervisor(config, "--no-schedule") as served:
        served.wait()
        response = httpx.post(served.url + "/mutate", content=encode_json(review(uid="decision-1")))
        assert response.json()["response"]["allowed"] is True
        child_pids = served.descendants()
        assert len(child_pids) == 1
        served.process.send_signal(signal.SIGTERM)
        assert served.process.wait(30) == 0
        assert not any(is_alive(pid) for pid in child_pids)
    store = Store(config.parent / "store.duckdb")
    rows_stored = store.read(lambda con: decision_spool.list_decisions(con, limit=10)).to_pylist()
    assert [(row["decision"], row["namespace"], row["mode"]) for row in rows_stored] == [
        ("decision-1", "team", "observe")
    ]
    assert not list((config.parent / "store.spool").glob("decisions-*"))


def test_port_in_use_gives_one_line_error(served: SupervisorProcess, tmp_path: Path) -> None:
    port = httpx.URL(served.url).port
    other = tmp_path / "other.toml"
    other.write_text(f"[serve]\nport = {port}\n")
    command = [sys.executable, "-m", "colocation_advisor.cli", "--config", str(other), "serve", "--no-schedule"]
    second = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=False)
    assert second.returncode == 2
    assert second.stderr.decode().splitlines() == [
        f"colocate: serve.port: 127.0.0.1:{port} is in use by another program; set another port"
    ]
    assert served.ready()


def test_new_snapshot_is_loaded_while_serving(served: SupervisorProcess, directory: Path) -> None:
    assert httpx.get(served.url + "/v1/nodes").json()["total"] == 0
    node = {"cluster": "c1", "node": "n1", "ready": True, "schedulable": True, "labels": "{}", "taints": "[]",
            "allocatable": '{"cpu": 4}', "cpu_cores": 4.0, "gpu_count": 0}  # fmt: skip
    snapshot_file.write_snapshot(snapshot(AT, {"nodes": [node]}, version="fresh"), directory / "store.snapshot")
    wait_until(lambda: httpx.get(served.url + "/readyz").json()["snapshot"] == "fresh")
    assert httpx.get(served.url + "/v1/nodes").json()["total"] == 1


def test_crashed_worker_is_replaced(served: SupervisorProcess, directory: Path) -> None:
    httpx.post(served.url + "/mutate", content=encode_json(review()))
    assert served.metric("colocation_decisions_total", mode="observe") == 1
    [pid] = served.descendants()
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not is_alive(pid))
    response = httpx.post(served.url + "/mutate", content=encode_json(review()), timeout=TIMEOUT_S)
    assert response.json()["response"]["allowed"] is True
    assert served.metric("colocation_serving_restarts_total") == 1
    assert served.metric("colocation_decisions_total", mode="observe") == 1  # The new worker counts from zero.


def test_children_exit_when_supervisor_is_killed(tmp_path: Path) -> None:
    with run_supervisor(write_config(tmp_path), "--no-schedule") as served:
        served.wait()
        child_pids = served.descendants()
        assert child_pids
        served.process.kill()
        served.process.wait()
        wait_until(lambda: not any(is_alive(pid) for pid in child_pids))


def test_scheduled_jobs_run_and_failures_are_reported(tmp_path: Path) -> None:
    amounts = {"cpu": "4", "memory": "8Gi", "pods": "110"}
    node = {
        "metadata": {"name": "n1", "uid": "u1"},
        "spec": {},
        "status": {"capacity": amounts, "allocatable": amounts},
    }
    api = {"/api/v1/nodes": [node], "/api/v1/pods": [], "/api/v1/services": []}
    with serving(api) as cluster:
        kubeconfig = cluster.kubeconfig(tmp_path)
        rest = (
            f"[[clusters]]\nname = 'c1'\n[clusters.kubernetes]\nkubeconfig = {str(kubeconfig)!r}\n"
            "[clusters.prometheus]\nurl = 'http://127.0.0.1:9'\ntimeout = '2s'\n"
        )
        with run_supervisor(write_config(tmp_path, rest=rest)) as served:
            served.wait()
            for use in ("answers", "history"):
                by = {"cluster": "c1", "resource": "pods", "use": use}
                wait_until(
                    lambda by=by: served.metric("colocation_watch_staleness_seconds", **by) is not None, TIMEOUT_S
                )
            brief = kube_objects.pod("brief", "n1")
            cluster.event("/api/v1/pods", "ADDED", brief)
            cluster.event("/api/v1/pods", "DELETED", brief)
            wait_until(lambda: served.metric("colocation_job_runs_total", task="nodes", outcome="ok") == 1, TIMEOUT_S)
            wait_until(lambda: served.metric("colocation_job_runs_total", task="usage", outcome="partial"), TIMEOUT_S)
            by = {"cluster": "c1", "source": "nodes"}
            wait_until(lambda: served.metric("colocation_source_rows_total", **by) == 1, TIMEOUT_S)
            wait_until(
                lambda: served.metric("colocation_source_failing", cluster="c1", source="usage") == 1, TIMEOUT_S
            )
            wait_until(lambda: served.metric("colocation_job_runs_total", task="learn", outcome="ok") == 1, TIMEOUT_S)
            wait_until(lambda: served.metric("colocation_snapshot_loads_total") == 1, TIMEOUT_S)
            wait_until(lambda: served.metric("colocation_node_cpu_allocatable_cores", node="n1") == 4, TIMEOUT_S)
            store = Store(tmp_path / "store.duckdb")
            ended = "SELECT pod FROM placements WHERE cluster = 'c1' AND node = 'n1' AND ended IS NOT NULL"
            wait_until(lambda: store.read(lambda con: con.execute(ended).fetchall()) == [("brief",)], TIMEOUT_S)
            wait_until(lambda: httpx.get(served.url + "/readyz").json()["live"], TIMEOUT_S)
            log = served.log()
    # Every line is a JSON log entry, including the output of the jobs.
    entries = [json.loads(line) for line in log[: log.rindex("\n")].splitlines()]
    events = {(entry["source"], entry["level"], bool(entry["reason"])) for entry in entries if "scope" in entry}
    assert {("nodes", "info", False), ("usage", "warning", True)} <= events
