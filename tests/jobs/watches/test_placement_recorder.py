"""Watches record changes between scheduled lists, and recover from server and store failures."""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from jobs.config import ClusterSettings, KubernetesSettings, Settings, StoreSettings
from jobs.runtime import status_files
from jobs.scheduler.status_writer import StatusWriter
from jobs.watches import placement_recorder
from jobs.watches.placement_recorder import HistoryWatches
from testbed.fakes import kube_objects, kube_server
from testbed.fakes.kube_server import KubeServer, serving
from testbed.programs.waiting import wait_until

NODES, PODS = "/api/v1/nodes", "/api/v1/pods"
LABELS = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
STARTED = datetime(2026, 1, 1, 0, 0, 2, tzinfo=UTC)


def pod(name: str, **labels: str) -> dict[str, Any]:
    return kube_objects.pod(name, "n1", **labels)


@pytest.fixture
def server() -> Iterator[KubeServer]:
    with serving({NODES: [kube_objects.node("n1")], PODS: [pod("old")]}) as server:
        yield server


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "s.duckdb")


@pytest.fixture
def watched(server: KubeServer, store: Store, tmp_path: Path) -> Callable[[], Any]:
    kubernetes = KubernetesSettings(kubeconfig=server.kubeconfig(tmp_path))
    settings = Settings(
        store=StoreSettings(path=store.path), clusters=[ClusterSettings(name="c1", kubernetes=kubernetes)]
    )

    @contextmanager
    def run() -> Iterator[HistoryWatches]:
        watches = HistoryWatches(
            settings.clusters, settings.store, StatusWriter(tmp_path / "status.json", ()), interval=0.05
        )
        watches.start()
        try:
            yield watches
        finally:
            watches.close()

    return run


def placements(store: Store) -> dict[str, dict[str, Any]]:
    ever = datetime(2000, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)
    return {row["pod"]: row for row in store.read(lambda con: queries.read_placements(con, "c1", *ever)).to_pylist()}


def specs(store: Store) -> list[tuple[Any, ...]]:
    return store.read(
        lambda con: con.execute(
            "SELECT node, labels, valid_to IS NULL FROM node_specs ORDER BY node, valid_from"
        ).fetchall()
    )


def now() -> datetime:
    return datetime.now(UTC)


def test_short_lived_pod_is_recorded(server: KubeServer, store: Store, watched: Any) -> None:
    with watched():
        wait_until(lambda: "old" in placements(store))
        server.event(PODS, "ADDED", pod("brief"))
        wait_until(lambda: "brief" in placements(store))
        seen = placements(store)["brief"]
        assert (seen["node"], seen["started"], seen["ended"], seen["function"]) == ("n1", STARTED, None, None)
        before = now()
        server.event(PODS, "MODIFIED", pod("brief", **LABELS))
        wait_until(lambda: placements(store)["brief"]["function"] == "guest/hello")
        between = now()
        assert before <= placements(store)["brief"]["function_from"] <= between
        server.event(PODS, "DELETED", pod("brief", **LABELS))
        wait_until(lambda: placements(store)["brief"]["ended"] is not None)
        assert between <= placements(store)["brief"]["ended"] <= now()
    assert placements(store)["old"]["ended"] is None


@pytest.mark.slow
def test_node_changes_are_recorded_but_heartbeats_are_not(server: KubeServer, store: Store, watched: Any) -> None:
    with watched():
        wait_until(lambda: bool(specs(store)))
        heartbeat = kube_objects.node("n1")
        heartbeat["status"]["conditions"][3]["lastHeartbeatTime"] = "2026-01-01T01:00:00Z"
        server.event(NODES, "MODIFIED", heartbeat)
        server.event(NODES, "MODIFIED", kube_objects.node("n1", disk="ssd"))
        server.event(NODES, "ADDED", kube_objects.node("n2"))
        wait_until(lambda: len(specs(store)) == 3)
        server.event(NODES, "DELETED", kube_objects.node("n2"))
        wait_until(lambda: not specs(store)[2][2])
    result = [(node, json.loads(labels).get("disk"), current) for node, labels, current in specs(store)]
    assert result == [("n1", None, False), ("n1", "ssd", True), ("n2", None, False)]


@pytest.mark.slow
def test_relist_after_410_ends_deleted_pods(server: KubeServer, store: Store, watched: Any) -> None:
    with watched():
        wait_until(lambda: "old" in placements(store))
        server.put(PODS, [pod("new")])
        server.version += 10
        server.oldest = server.version
        before = now()
        server.end_watches()
        wait_until(lambda: "new" in placements(store) and placements(store)["old"]["ended"] is not None)
        assert before <= placements(store)["old"]["ended"] <= now()
        assert placements(store)["new"]["ended"] is None


@pytest.mark.slow
def test_restarted_supervisor_continues_history(server: KubeServer, store: Store, watched: Any) -> None:
    with watched():
        wait_until(lambda: "old" in placements(store))
        server.event(PODS, "ADDED", pod("stays", **LABELS))
        wait_until(lambda: "stays" in placements(store))
    first = placements(store)
    server.put(PODS, [pod("stays", **LABELS), pod("late")])
    with watched():
        wait_until(lambda: "late" in placements(store) and placements(store)["old"]["ended"] is not None)
    second = placements(store)
    columns = ("uid", "node", "function", "function_from", "started", "ended")
    assert [second["stays"][name] for name in columns] == [first["stays"][name] for name in columns]
    assert len(specs(store)) == 1


@pytest.mark.slow
def test_pending_changes_are_written_at_shutdown(server: KubeServer, store: Store, watched: Any) -> None:
    with watched() as watches:
        wait_until(lambda: "old" in placements(store))
        [pods] = [watch for watch in watches._watches if watch.batcher.path == PODS]
        wait_until(lambda: not pods._unwritten)
        locked = threading.Event()
        done = threading.Event()
        holder = threading.Thread(target=lambda: store.write(lambda con: (locked.set(), done.wait(30))))
        holder.start()
        assert locked.wait(30)
        server.event(PODS, "ADDED", pod("last"))
        wait_until(lambda: pods.batcher.pending_count() or pods._unwritten)
        done.set()
        holder.join()
    assert "last" in placements(store)


@pytest.mark.slow
def test_changes_are_buffered_while_store_is_locked(
    server: KubeServer, store: Store, watched: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(placement_recorder, "_STORE_TIMEOUT", timedelta(milliseconds=50))
    with watched():
        wait_until(lambda: "old" in placements(store))
        done = threading.Event()
        locked = threading.Event()
        holder = threading.Thread(target=lambda: store.write(lambda con: (locked.set(), done.wait(30))))
        holder.start()
        assert locked.wait(30)
        server.event(PODS, "ADDED", pod("a"))
        server.event(PODS, "DELETED", pod("a"))
        server.event(PODS, "ADDED", pod("b"))
        wait_until(lambda: _watch(tmp_path, "pods").waiting == 2)
        done.set()
        holder.join()
        wait_until(lambda: {"a", "b"} <= set(placements(store)))
        wait_until(lambda: _watch(tmp_path, "pods").waiting == 0)
    assert placements(store)["a"]["ended"] is not None
    assert placements(store)["b"]["ended"] is None


def _watch(directory: Path, resource: str) -> status_files.WatchStatus:
    current_status = status_files.read_status(directory / "status.json")
    assert current_status is not None
    [result] = [watch for watch in current_status.watches if watch.resource == resource] or [
        status_files.WatchStatus("", "", None, 0, -1)
    ]
    return result


@pytest.mark.slow
def test_server_errors_are_recorded_and_retried(
    server: KubeServer, store: Store, watched: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(placement_recorder, "RUN_RECORD_INTERVAL", timedelta(seconds=0.1))
    monkeypatch.setattr(placement_recorder, "_FAILURE_THRESHOLD", 1)
    server.script = [kube_server.status(500, "overloaded")] * 1000

    def outcomes(source: str) -> list[tuple[str, str, int]]:
        return store.read(
            lambda con: con.execute(
                "SELECT outcome, reason, rows FROM runs WHERE source = ? ORDER BY finished", [source]
            ).fetchall()
        )

    with watched():
        wait_until(lambda: outcomes("placements") and outcomes("nodes"), 30)
        server.script = []
        wait_until(lambda: ("ok", "", 1) in outcomes("placements") and ("ok", "", 1) in outcomes("nodes"), 30)
        wait_until(lambda: _watch(tmp_path, "nodes").alive is not None)
        assert (_watch(tmp_path, "pods").lists, _watch(tmp_path, "nodes").lists) == (1, 1)
    assert outcomes("placements")[0] == outcomes("nodes")[0] == ("failed", "status_500", 0)
    assert sum(rows for _, _, rows in outcomes("placements")) == 1
    marks = [
        store.read(lambda con, s=source: queries.read_watermark(con, "c1", s)) for source in ("nodes", "placements")
    ]
    assert all(mark is not None and now() - mark < timedelta(minutes=5) for mark in marks)


@pytest.mark.slow
def test_login_failure_is_recorded_and_retried(
    server: KubeServer, store: Store, watched: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(placement_recorder, "_FAILURE_THRESHOLD", 1)
    config = tmp_path / "kubeconfig"
    good = config.read_text()
    config.write_text("{}")
    with watched():
        runs = "SELECT DISTINCT source, outcome, reason FROM runs ORDER BY source"
        wait_until(
            lambda: (
                store.read(lambda con: con.execute(runs).fetchall())
                == [("nodes", "failed", "credentials"), ("placements", "failed", "credentials")]
            )
        )
        config.write_text(good)
        wait_until(lambda: "old" in placements(store) and bool(specs(store)), 30)


@pytest.mark.slow
def test_malformed_object_is_skipped(server: KubeServer, store: Store, watched: Any) -> None:
    malformed = pod("odd")
    malformed["spec"]["containers"][0]["resources"] = {"requests": {"memory": "16g"}}
    server.put(PODS, [malformed, pod("old")])
    with watched():
        wait_until(lambda: "old" in placements(store))
        server.event(PODS, "ADDED", malformed)
        server.event(PODS, "ADDED", pod("fine"))
        wait_until(lambda: "fine" in placements(store))
    assert set(placements(store)) == {"old", "fine"}


def test_unresponsive_server_does_not_block_shutdown(server: KubeServer, store: Store, watched: Any) -> None:
    server.script = ["hang", "hang"]
    with watched() as watches:
        wait_until(lambda: {path for path, _ in server.requests} == {NODES, PODS})
    assert not watches._writer._thread.is_alive()
