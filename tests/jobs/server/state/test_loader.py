"""The snapshot in memory: swapped whole, kept when the new one is damaged, made again when the cluster changes."""

import dataclasses
import os
import threading
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from structlog.testing import capture_logs

from featurestore.registry import snapshot_file
from featurestore.snapshot import TABLES, Snapshot, empty_snapshot
from jobs.server.state.loader import UNREADABLE, StateLoader
from tests.support.service import AT, wait_until


@dataclasses.dataclass(frozen=True)
class Seen:
    """A view that says what it was made from; *check* must equal the version."""

    version: str
    cluster: str
    check: str


def _prepare(snapshot: Snapshot, cluster: str, at: datetime) -> Seen:
    versions = snapshot["nodes"]["node"].to_pylist()
    return Seen(snapshot.version, cluster, versions[0] if versions else snapshot.version)


def _snapshot(version: str) -> Snapshot:
    nodes = TABLES["nodes"].empty_table().to_pydict() | {"node": [version]}
    table = pa.table({name: column or [None] for name, column in nodes.items()}, schema=TABLES["nodes"])
    blank = empty_snapshot(AT, version)
    return dataclasses.replace(blank, clusters=("c1", "c2"), tables={**blank.tables, "nodes": table})


def test_without_a_file_an_empty_snapshot_answers_until_there_is_one(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    state = StateLoader(path, "c1", _prepare)
    assert (state.current.view.version, state.loads, state.failures) == ("empty", 0, 0)
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    assert state.refresh()
    assert state.current.view == Seen("v1", "c1", "v1")
    assert state.loads == 1
    assert not state.refresh()


def test_a_damaged_snapshot_is_counted_and_the_former_one_stays(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    state = StateLoader(path, "c1", _prepare)
    path.write_bytes(b"COLOSNP1 and then nothing of use")
    assert not state.refresh()
    assert state.current.view.version == "v1"
    assert state.failures == 1
    snapshot_file.write_snapshot(_snapshot("v2"), path)
    assert state.refresh()
    assert state.current.view.version == "v2"


def _events(logs: Sequence[Mapping[str, Any]]) -> list[str]:
    return [line["event"] for line in logs if line["log_level"] == "error"]


@pytest.mark.parametrize("content", [b"", b"COLOSNP2 and then nothing of use", b"COLOSNP1 of a former version"])
def test_a_damaged_snapshot_without_a_former_one_is_told_and_nothing_is_known_however_old(
    tmp_path: Path, content: bytes
) -> None:
    path = tmp_path / "snapshot"
    path.write_bytes(content)
    with capture_logs() as logs:
        state = StateLoader(path, "c1", _prepare)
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
    assert not state.refresh(), "it is looked at again when it changes"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    assert state.refresh()
    assert (state.unreadable, state.has_snapshot, state.created) == (False, True, AT)
    assert state.current.view.version == "v1"


def test_a_damaged_snapshot_that_goes_leaves_a_fresh_installation(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    path.write_bytes(b"no snapshot")
    state = StateLoader(path, "c1", _prepare)
    path.unlink()
    state._earliest_update = 0.0
    assert state.refresh()
    assert (state.current.view.version, state.unreadable, state.created is not None) == ("empty", False, True)


def test_a_former_snapshot_that_stays_grows_old_and_the_log_says_so(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    state = StateLoader(path, "c1", _prepare)
    os.truncate(path, 1000)
    with capture_logs() as logs:
        assert not state.refresh()
    assert _events(logs) == ["cannot load the snapshot; keeping the previous snapshot"]
    assert (state.unreadable, state.has_snapshot, state.created) == (True, True, AT)
    assert state.current.snapshot["nodes"]["node"].to_pylist() == ["v1"]


@pytest.mark.parametrize("left", [1000, None])
def test_who_takes_the_place_of_another_process_begins_with_what_that_one_had(
    tmp_path: Path, left: int | None
) -> None:
    path, shared = tmp_path / "snapshot", tmp_path / "shared"
    shared.mkdir()
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    StateLoader(path, "c1", _prepare, directory=shared)
    path.unlink() if left is None else os.truncate(path, left)
    with capture_logs() as logs:
        state = StateLoader(path, "c1", _prepare, directory=shared)
    said = ["cannot load the snapshot; using the copy that the previous worker loaded"]
    assert _events(logs) == ([] if left is None else said)
    assert (state.current.view.version, state.has_snapshot, state.created) == ("v1", True, AT)
    assert state.unreadable == (left is not None)


def test_a_first_snapshot_whose_view_cannot_be_prepared_is_no_fresh_installation(tmp_path: Path) -> None:
    def picky(snapshot: Snapshot, cluster: str, at: datetime) -> Seen:
        if snapshot.version == "bad":
            raise ValueError("odd column")
        return _prepare(snapshot, cluster, at)

    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("bad"), path)
    with capture_logs() as logs:
        state = StateLoader(path, "c1", picky)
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


@pytest.mark.parametrize("held", [True, False])
def test_a_snapshot_that_goes_before_its_view_could_be_prepared_is_none_any_more(tmp_path: Path, held: bool) -> None:
    def picky(snapshot: Snapshot, cluster: str, at: datetime) -> Seen:
        if snapshot.version == "bad":
            raise ValueError("odd column")
        return _prepare(snapshot, cluster, at)

    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1" if held else "bad"), path)
    state = StateLoader(path, "c1", picky)
    if held:
        snapshot_file.write_snapshot(_snapshot("bad"), path)
        assert not state.refresh()
    assert state.unreadable
    path.unlink()
    state._earliest_reload = state._earliest_update = 0.0
    state.refresh()
    assert (state.unreadable, state.current.view.version) == (False, "v1" if held else "empty")


def test_a_view_that_cannot_be_prepared_is_counted_and_the_former_one_stays(tmp_path: Path) -> None:
    def picky(snapshot: Snapshot, cluster: str, at: datetime) -> Seen:
        if snapshot.version == "bad":
            raise ValueError("odd column")
        return _prepare(snapshot, cluster, at)

    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    state = StateLoader(path, "c1", picky)
    snapshot_file.write_snapshot(_snapshot("bad"), path)
    assert not state.refresh()
    assert (state.current.view.version, state.failures) == ("v1", 1)


def test_a_snapshot_whose_view_could_not_be_prepared_is_taken_up_once_it_can(tmp_path: Path) -> None:
    changes, bad = [0], ["v2"]

    def prepare(snapshot: Snapshot, cluster: str, at: object) -> tuple[str, int]:
        if snapshot.version in bad:
            raise ValueError("an odd object of the cluster")
        return snapshot.version, changes[0]

    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(empty_snapshot(AT, "v1"), path)
    state = StateLoader(path, "c1", prepare, cluster_changes=lambda: changes[0])
    state.MIN_INTERVAL_S, state.CPU_SHARE, state.RETRY_DELAY_S = 0.0, 1000.0, 3600.0
    snapshot_file.write_snapshot(empty_snapshot(AT, "v2"), path)
    assert not state.refresh()
    assert (state.current.view, state.failures) == (("v1", 0), 1)
    changes[0] += 1
    wait_until(state.refresh)
    assert state.current.view == ("v1", 1), "the cluster is followed meanwhile"
    assert state.failures == 1
    bad.clear()
    state._earliest_reload = 0.0
    wait_until(lambda: state.refresh() and state.current.view == ("v2", 1))
    assert not state.refresh()


def test_readers_see_whole_moments_while_snapshots_are_swapped(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v0"), path)
    state = StateLoader(path, "c1", _prepare)
    state.POLL_INTERVAL_S = 0.001
    versions: set[str] = set()
    torn: list[object] = []
    done = threading.Event()

    def read() -> None:
        while not done.is_set():
            moment = state.current
            if moment.view.version != moment.view.check or moment.view.version != moment.snapshot.version:
                torn.append(moment)
            versions.add(moment.view.version)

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


def test_the_watcher_takes_up_a_new_file_by_itself_and_tells_its_listeners(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    state = StateLoader(path, "c1", _prepare)
    heard: list[str] = []
    state.on_reload(lambda snapshot: heard.append(snapshot.version))
    state.start()
    try:
        snapshot_file.write_snapshot(_snapshot("v1"), path)
        wait_until(lambda: heard == ["empty", "v1"])
    finally:
        state.close()


def test_changes_of_the_cluster_are_taken_up_but_not_at_once_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = [100.0]
    monkeypatch.setattr("jobs.server.state.loader.time.monotonic", lambda: clock[0])
    changes = [0]
    state = StateLoader(tmp_path / "none", "c1", _prepare, lambda: changes[0])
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


def test_own_reservations_alone_and_costly_answers_are_taken_up_less_often(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, changes, reserved, seconds = [100.0], [0], [0], [0.0]
    monkeypatch.setattr("jobs.server.state.loader.time.monotonic", lambda: clock[0])
    state = StateLoader(
        tmp_path / "none", "c1", _prepare, lambda: changes[0], lambda: reserved[0], lambda: seconds[0]
    )
    changes[0] = 1
    assert state.refresh()
    reserved[0] = 1
    clock[0] += StateLoader.MAX_INTERVAL_S - 0.5
    assert not state.refresh()
    clock[0] += 0.5
    assert state.refresh()
    changes[0], seconds[0] = 2, 5.0 * StateLoader.CPU_SHARE
    clock[0] += 4.5
    assert not state.refresh()
    clock[0] += 0.5
    assert state.refresh()


def test_views_of_other_clusters_are_made_when_asked_for_and_kept_for_the_moment(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot_file.write_snapshot(_snapshot("v1"), path)
    made: list[str] = []

    def counting(snapshot: Snapshot, cluster: str, at: datetime) -> Seen:
        made.append(cluster)
        return _prepare(snapshot, cluster, at)

    state = StateLoader(path, "c1", counting, now=lambda: datetime(2026, 3, 1, tzinfo=UTC))
    made.clear()
    assert state.view_of("c1") is state.current.view
    first = state.view_of("c2")
    assert state.view_of("c2") is first
    assert made == ["c2"]
    snapshot_file.write_snapshot(_snapshot("v2"), path)
    state.refresh()
    assert state.view_of("c2").version == "v2"
