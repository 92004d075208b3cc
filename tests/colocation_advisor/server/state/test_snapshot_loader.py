"""The state loader replaces the state atomically, survives corrupt snapshots, and follows cluster changes."""

import dataclasses
import os
import threading
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from colocation_advisor.server.state.snapshot_loader import UNREADABLE, StateLoader
from featurestore.snapshot import TABLES, Snapshot, empty_snapshot
from interference.registry import snapshot_file
from testbed.programs.waiting import wait_until
from tests.support.logs import capture_logs
from tests.support.service import AT


@dataclasses.dataclass(frozen=True)
class FakeView:
    """A view that records its inputs. `check` comes from a table and must equal `version`."""

    version: str
    cluster: str
    check: str


def _build_view(snapshot: Snapshot, cluster: str, at: datetime) -> FakeView:
    versions = snapshot["nodes"]["node"].to_pylist()
    return FakeView(snapshot.version, cluster, versions[0] if versions else snapshot.version)


def _snapshot(version: str) -> Snapshot:
    nodes = TABLES["nodes"].empty_table().to_pydict() | {"node": [version]}
    table = pa.table({name: column or [None] for name, column in nodes.items()}, schema=TABLES["nodes"])
    blank = empty_snapshot(AT, version)
    return dataclasses.replace(blank, clusters=("c1", "c2"), tables={**blank.tables, "nodes": table})


def test_empty_snapshot_is_served_until_the_file_exists(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    state = StateLoader(path, "c1", _build_view)
    assert (state.current.view.version, state.loads, state.failures) == ("empty", 0, 0)
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    assert state.refresh()
    assert state.current.view == FakeView("v1", "c1", "v1")
    assert state.loads == 1
    assert not state.refresh()


def test_corrupt_snapshot_is_counted_and_the_previous_one_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    state = StateLoader(path, "c1", _build_view)
    path.write_bytes(b"COLOSNP1 followed by garbage")
    assert not state.refresh()
    assert state.current.view.version == "v1"
    assert state.failures == 1
    snapshot_file.write_snapshot(_snapshot("v2"), path)
    assert state.refresh()
    assert state.current.view.version == "v2"


def _events(logs: Sequence[Mapping[str, Any]]) -> list[str]:
    return [line["event"] for line in logs if line["log_level"] == "error"]


@pytest.mark.parametrize("content", [b"", b"COLOSNP4 followed by garbage", b"COLOSNP1 of an earlier version"])
def test_corrupt_first_snapshot_is_logged_and_served_as_unreadable(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "snapshot"
    path.write_bytes(content)
    with capture_logs() as logs:
        state = StateLoader(path, "c1", _build_view)
    assert (state.unreadable, state.has_snapshot, state.created, state.loads, state.failures) == (
        True,
        False,
        None,
        0,
        1,
    )
    assert state.current.snapshot is UNREADABLE
    assert _events(logs) == [
        "cannot load the snapshot; there is no previous snapshot, so only user-specified requirements are applied"
    ]
    assert not any(line["event"] == "snapshot loaded" for line in logs)
    assert not state.refresh(), "the file is not read again until it changes"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    assert state.refresh()
    assert (state.unreadable, state.has_snapshot, state.created) == (False, True, AT)
    assert state.current.view.version == "v1"


def test_deleting_a_corrupt_snapshot_restores_the_empty_one(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    path.write_bytes(b"no snapshot")
    state = StateLoader(path, "c1", _build_view)
    path.unlink()
    state._earliest_update = 0.0
    assert state.refresh()
    assert (state.current.view.version, state.unreadable, state.created is not None) == ("empty", False, True)


def test_keeping_the_previous_snapshot_is_logged(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    state = StateLoader(path, "c1", _build_view)
    os.truncate(path, 1000)
    with capture_logs() as logs:
        assert not state.refresh()
    assert _events(logs) == ["cannot load the snapshot; keeping the previous snapshot"]
    assert (state.unreadable, state.has_snapshot, state.created) == (True, True, AT)
    assert state.current.snapshot["nodes"]["node"].to_pylist() == ["v1"]


@pytest.mark.parametrize("remaining_bytes", [1000, None])
def test_restarted_worker_uses_the_shared_copy(tmp_path: Path, remaining_bytes: int | None) -> None:
    path, shared = tmp_path / "snapshot", tmp_path / "shared"
    shared.mkdir()
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    StateLoader(path, "c1", _build_view, directory=shared)
    path.unlink() if remaining_bytes is None else os.truncate(path, remaining_bytes)
    with capture_logs() as logs:
        state = StateLoader(path, "c1", _build_view, directory=shared)
    expected = ["cannot load the snapshot; using the copy that the previous worker loaded"]
    assert _events(logs) == ([] if remaining_bytes is None else expected)
    assert (state.current.view.version, state.has_snapshot, state.created) == ("v1", True, AT)
    assert state.unreadable == (remaining_bytes is not None)


def test_first_snapshot_without_a_view_is_unreadable(tmp_path: Path) -> None:
    def build_unless_bad(snapshot: Snapshot, cluster: str, at: datetime) -> FakeView:
        if snapshot.version == "bad":
            raise ValueError("malformed column")
        return _build_view(snapshot, cluster, at)

    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("bad"), path)
    with capture_logs() as logs:
        state = StateLoader(path, "c1", build_unless_bad)
    assert _events(logs) == [
        "cannot build the view; there is no previous snapshot, so only user-specified requirements are applied"
    ]
    assert (state.unreadable, state.has_snapshot) == (True, False)
    assert state.refresh()
    assert state.current.snapshot is UNREADABLE
    snapshot_file.write_snapshot(_snapshot("v2"), path)
    state._earliest_reload = 0.0
    assert state.refresh()
    assert (state.current.view.version, state.unreadable, state.has_snapshot) == ("v2", False, True)


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_deleting_a_snapshot_without_a_view_clears_the_error(tmp_path: Path, has_snapshot: bool) -> None:
    def build_unless_bad(snapshot: Snapshot, cluster: str, at: datetime) -> FakeView:
        if snapshot.version == "bad":
            raise ValueError("malformed column")
        return _build_view(snapshot, cluster, at)

    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1" if has_snapshot else "bad"), path)
    state = StateLoader(path, "c1", build_unless_bad)
    if has_snapshot:
        snapshot_file.write_snapshot(_snapshot("bad"), path)
        assert not state.refresh()
    assert state.unreadable
    path.unlink()
    state._earliest_reload = state._earliest_update = 0.0
    state.refresh()
    assert (state.unreadable, state.current.view.version) == (False, "v1" if has_snapshot else "empty")


def test_view_error_is_counted_and_the_previous_view_is_kept(tmp_path: Path) -> None:
    def build_unless_bad(snapshot: Snapshot, cluster: str, at: datetime) -> FakeView:
        if snapshot.version == "bad":
            raise ValueError("malformed column")
        return _build_view(snapshot, cluster, at)

    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    state = StateLoader(path, "c1", build_unless_bad)
    snapshot_file.write_snapshot(_snapshot("bad"), path)
    assert not state.refresh()
    assert (state.current.view.version, state.failures) == ("v1", 1)


def test_snapshot_is_retried_after_a_view_error(tmp_path: Path) -> None:
    changes, bad = [0], ["v2"]

    def prepare(snapshot: Snapshot, cluster: str, at: object) -> tuple[str, int]:
        if snapshot.version in bad:
            raise ValueError("malformed cluster object")
        return snapshot.version, changes[0]

    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(empty_snapshot(AT, "v1"), path)
    state = StateLoader(path, "c1", prepare, cluster_changes=lambda: changes[0])
    state.MIN_INTERVAL_S, state.CPU_SHARE, state.RETRY_DELAY_S = 0.0, 1000.0, 3600.0
    state._earliest_update = 0.0
    snapshot_file.write_snapshot(empty_snapshot(AT, "v2"), path)
    assert not state.refresh()
    assert (state.current.view, state.failures) == (("v1", 0), 1)
    changes[0] += 1
    wait_until(state.refresh)
    assert state.current.view == ("v1", 1), "cluster changes are still applied"
    assert state.failures == 1
    bad.clear()
    state._earliest_reload = 0.0
    wait_until(lambda: state.refresh() and state.current.view == ("v2", 1))
    assert not state.refresh()


@pytest.mark.extended
def test_readers_see_consistent_states_during_reloads(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v0"), path)
    state = StateLoader(path, "c1", _build_view)
    state.POLL_INTERVAL_S = 0.001
    versions: set[str] = set()
    torn: list[object] = []
    done = threading.Event()

    def read() -> None:
        while not done.is_set():
            current = state.current
            if current.view.version != current.view.check or current.view.version != current.snapshot.version:
                torn.append(current)
            versions.add(current.view.version)

    readers = [threading.Thread(target=read) for _ in range(3)]
    for reader in readers:
        reader.start()
    for number in range(1, 30):
        snapshot_file.write_snapshot(_snapshot(f"v{number}"), path)
        state.refresh()
    done.set()
    for reader in readers:
        reader.join()
    assert not torn
    assert state.current.view.version == "v29"
    assert len(versions) > 1


def test_thread_loads_a_new_file_and_notifies_listeners(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    state = StateLoader(path, "c1", _build_view)
    notified: list[str] = []
    state.on_reload(lambda snapshot: notified.append(snapshot.version))
    state.start()
    try:
        snapshot_file.write_snapshot(_snapshot("v1"), path)
        wait_until(lambda: notified == ["empty", "v1"])
    finally:
        state.close()


def test_cluster_changes_are_applied_after_the_minimum_interval(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = [100.0]
    monkeypatch.setattr("colocation_advisor.server.state.snapshot_loader.time.monotonic", lambda: clock[0])
    changes = [0]
    state = StateLoader(tmp_path / "none", "c1", _build_view, lambda: changes[0])
    number = state.current.generation
    assert not state.refresh()
    changes[0] = 1
    assert state.refresh()
    assert state.current.generation == number + 1
    changes[0] = 2
    assert not state.refresh()
    clock[0] += StateLoader.MIN_INTERVAL_S
    assert state.refresh()
    assert state.current.generation == number + 2


def test_views_of_other_clusters_are_built_on_demand_and_cached_per_state(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    built: list[str] = []

    def counting(snapshot: Snapshot, cluster: str, at: datetime) -> FakeView:
        built.append(cluster)
        return _build_view(snapshot, cluster, at)

    state = StateLoader(path, "c1", counting, now=lambda: datetime(2026, 3, 1, tzinfo=UTC))
    built.clear()
    assert state.view_of("c1") is state.current.view
    first = state.view_of("c2")
    assert state.view_of("c2") is first
    assert built == ["c2"]
    snapshot_file.write_snapshot(_snapshot("v2"), path)
    state.refresh()
    assert state.view_of("c2").version == "v2"
