"""Tests of the SQLite control store: documents, concurrency and invalid files."""

import sqlite3
import threading
from datetime import timedelta
from pathlib import Path

import pytest

from featurestore.store.engine import control_store, migrations
from featurestore.store.engine.control_store import ControlStore, Document
from pipeline.errors import BadInput, TemporaryError
from tests.support.full_disk import limit_file_size
from tests.support.functions.stores import NOON, minutes


@pytest.fixture
def store(tmp_path: Path) -> ControlStore:
    return ControlStore(tmp_path / "c.sqlite")


def test_put_get_list_and_delete_documents(store: ControlStore) -> None:
    for name in ("b", "a"):
        store.write(
            lambda con, name=name: control_store.put_document(con, "intent", name, {"n": [1, None, "\u00e9"]}, NOON)
        )
    store.write(lambda con: control_store.put_document(con, "pool", "a", [], NOON))
    store.write(lambda con: control_store.put_document(con, "intent", "a", {}, NOON + minutes(1)))
    assert store.read(lambda con: control_store.list_documents(con, "intent")) == [
        Document("intent", "a", {}),
        Document("intent", "b", {"n": [1, None, "\u00e9"]}),
    ]
    assert store.write(lambda con: control_store.delete_document(con, "intent", "a"))
    assert not store.write(lambda con: control_store.delete_document(con, "intent", "a"))
    assert store.read(lambda con: control_store.get_document(con, "intent", "a")) is None


def test_setting_is_overwritten(store: ControlStore) -> None:
    assert store.read(lambda con: control_store.get_setting(con, "mode")) is None
    for value in ("observe", "prefer"):
        store.write(lambda con, value=value: control_store.set_setting(con, "mode", value))
    assert store.read(lambda con: control_store.get_setting(con, "mode")) == "prefer"


def test_failed_transaction_is_rolled_back(store: ControlStore) -> None:
    def fail(con: sqlite3.Connection) -> None:
        control_store.set_setting(con, "mode", "require")
        raise KeyError("stop")

    with pytest.raises(KeyError):
        store.write(fail)
    assert store.read(lambda con: control_store.get_setting(con, "mode")) is None


def test_concurrent_writers_lose_no_updates(tmp_path: Path) -> None:
    path = tmp_path / "c.sqlite"  # created by the first thread

    def count() -> None:
        for _ in range(10):
            ControlStore(path).write(add)

    def add(con: sqlite3.Connection) -> None:
        current = control_store.get_document(con, "job", "counter")
        control_store.put_document(con, "job", "counter", (current.body if current else 0) + 1, NOON)

    threads = [threading.Thread(target=count) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    document = ControlStore(path).read(lambda con: control_store.get_document(con, "job", "counter"))
    assert document == Document("job", "counter", 80)


def test_readers_do_not_wait_for_a_writer(store: ControlStore) -> None:
    store.write(lambda con: control_store.set_setting(con, "mode", "observe"))

    def write(con: sqlite3.Connection) -> str | None:
        control_store.set_setting(con, "mode", "prefer")
        return ControlStore(store.path, timedelta(seconds=0.1)).read(
            lambda other: control_store.get_setting(other, "mode")
        )

    assert store.write(write) == "observe"


def test_writer_times_out_on_locked_file(store: ControlStore) -> None:
    impatient = ControlStore(store.path, timedelta(seconds=0.1))

    def write(con: sqlite3.Connection) -> None:
        with pytest.raises(TemporaryError, match=r"c\.sqlite: locked for longer than 0\.1 s"):
            impatient.write(lambda other: control_store.set_setting(other, "a", "b"))

    store.write(write)


def test_invalid_path_error_names_the_file(tmp_path: Path) -> None:
    text = tmp_path / "notes.txt"
    text.write_text("hello " * 1000)
    cases = {
        text: "not an SQLite database",
        tmp_path: "is a directory, not an SQLite file",
        tmp_path / "nowhere" / "c": f"directory {tmp_path / 'nowhere'} does not exist",
        Path("/proc/c.sqlite"): "cannot be opened for writing",
    }
    for path, reason in cases.items():
        with pytest.raises(BadInput) as caught:
            ControlStore(path).read(lambda con: None)
        assert str(caught.value).partition("; ")[0] == f"{path}: {reason}"


def test_rejects_newer_schema(store: ControlStore) -> None:
    store.write(lambda con: None)
    with sqlite3.connect(store.path) as con:
        con.execute("PRAGMA user_version = 9001")
    with pytest.raises(BadInput, match="written by a newer version"):
        store.read(lambda con: None)


def test_new_file_has_latest_schema_and_wal_mode(store: ControlStore) -> None:
    for _ in range(2):
        [version] = store.read(lambda con: con.execute("PRAGMA user_version").fetchone())
        assert version == migrations.latest_version("control")
    assert store.read(lambda con: con.execute("PRAGMA journal_mode").fetchone()) == ("wal",)


def test_can_be_read_on_a_full_disk(tmp_path):
    control = ControlStore(tmp_path / "control.sqlite")
    control.write(lambda con: con.execute("CREATE TABLE answers AS SELECT 42"))
    with limit_file_size(100):
        rows = control.read(lambda con: con.execute("SELECT * FROM answers").fetchall())
    assert rows == [(42,)]
