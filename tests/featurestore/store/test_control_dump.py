"""Tests of dumping and restoring the control store."""

from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from featurestore.store.engine import control_store
from featurestore.store.engine.control_store import ControlStore
from pipeline.errors import BadInput, PermanentError

AT = datetime(2026, 11, 1, tzinfo=UTC)


@pytest.fixture
def writer(tmp_path: Path) -> ControlStore:
    store = ControlStore(tmp_path / "writer.sqlite")
    store.write(
        lambda con: control_store.add_item(con, "", "projects", "projects/p1", {"metadata": {"name": "p1"}}, AT)
    )
    store.write(
        lambda con: control_store.add_item(con, "projects/p1", "projects/p1/a", "projects/p1/a/b", {"x": [1]}, AT)
    )
    store.write(lambda con: control_store.put_document(con, "job", "c1/ex", {"job": "ex"}, AT))
    return store


def _contents(store: ControlStore) -> tuple[object, ...]:
    return store.read(
        lambda con: (
            control_store.count_changes(con),
            control_store.list_descendants(con, ""),
            control_store.list_documents(con, "job"),
        )
    )


def test_restore_reproduces_all_contents(writer: ControlStore, tmp_path: Path) -> None:
    replica = ControlStore(tmp_path / "replica.sqlite")
    replica.write(lambda con: control_store.add_item(con, "", "projects", "projects/old", {}, AT))
    control_store.restore_control_store(replica, control_store.dump_control_store(writer))
    assert _contents(replica) == _contents(writer)
    assert control_store.dump_control_store(replica) == control_store.dump_control_store(writer)


def test_missing_store_is_dumped_as_empty(writer: ControlStore, tmp_path: Path) -> None:
    absent = ControlStore(tmp_path / "absent.sqlite")
    control_store.restore_control_store(writer, control_store.dump_control_store(absent))
    assert _contents(writer) == (0, [], [])
    assert not absent.path.exists()


@pytest.mark.parametrize("content", [b"", b"[", b"{}", b"[2,[],[],[[1]]]", b"\xff"])
def test_malformed_dump_changes_nothing(writer: ControlStore, content: bytes) -> None:
    before = _contents(writer)
    with pytest.raises(BadInput, match="cannot be read"):
        control_store.restore_control_store(writer, content)
    assert _contents(writer) == before


def test_rejects_dump_of_another_schema(writer: ControlStore) -> None:
    schema, *rest = msgspec.json.decode(control_store.dump_control_store(writer))
    with pytest.raises(BadInput, match=f"has schema {schema + 1}, but this version requires {schema}"):
        control_store.restore_control_store(writer, msgspec.json.encode([schema + 1, *rest]))


def test_dump_with_orphaned_item_changes_nothing(writer: ControlStore) -> None:
    before = _contents(writer)
    schema, settings, _, resources = msgspec.json.decode(control_store.dump_control_store(writer))
    orphans = [row for row in resources if row[0] != "projects/p1"]
    assert len(orphans) == 1
    with pytest.raises(PermanentError, match="FOREIGN KEY"):
        control_store.restore_control_store(writer, msgspec.json.encode([schema, settings, [], orphans]))
    assert _contents(writer) == before
