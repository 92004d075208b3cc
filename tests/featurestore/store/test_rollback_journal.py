"""Tests of the store after a crash in the middle of a checkpoint."""

import shutil
from pathlib import Path

import pytest

from featurestore.store.engine.database import Store
from featurestore.store.engine.recovery import journal_path, replace_database
from featurestore.store.engine.rollback_journal import HEADER_BYTES
from pipeline.errors import CorruptFileError
from tests.support.functions.stores import select

PAGE_BYTES = 4096
QUERY = "SELECT number FROM numbers ORDER BY number"


@pytest.fixture
def store(tmp_path: Path) -> Store:
    store = Store(tmp_path / "store.duckdb")
    store.write(lambda con: con.execute("CREATE TABLE numbers AS SELECT 1 AS number"))
    return store


def insert_and_keep_journal(store: Store) -> None:
    def insert(con) -> bytes:
        con.execute("INSERT INTO numbers VALUES (2)")
        return journal_path(store.path).read_bytes()

    journal_path(store.path).write_bytes(store.write(insert))


def interrupt_checkpoint(store: Store) -> None:
    """Leave the file as if a checkpoint had written only the first page of the first block."""
    content = bytearray(store.path.read_bytes())
    insert_and_keep_journal(store)
    page = slice(HEADER_BYTES, HEADER_BYTES + PAGE_BYTES)
    content[page] = store.path.read_bytes()[page]
    store.path.write_bytes(content)


def test_duckdb_still_needs_the_journal(store):
    interrupt_checkpoint(store)
    journal_path(store.path).unlink()
    with pytest.raises(CorruptFileError):
        select(store, QUERY)


def test_partly_written_block_is_restored(store):
    interrupt_checkpoint(store)
    assert select(store, QUERY) == [(1,)]
    store.write(lambda con: con.execute("INSERT INTO numbers VALUES (3)"))
    assert not journal_path(store.path).exists()
    assert select(store, QUERY) == [(1,), (3,)]


def test_copy_after_a_crash_is_intact(store, tmp_path):
    interrupt_checkpoint(store)
    copy = Store(tmp_path / "copy.duckdb")
    with store.exclude_writers() as source, copy.path.open("wb") as target:
        shutil.copyfileobj(source, target)
    assert select(copy, QUERY) == [(1,)]


def test_journal_stays_with_a_database_that_is_replaced(store, tmp_path):
    backup = shutil.copy(store.path, tmp_path / "backup.duckdb")
    interrupt_checkpoint(store)
    previous = store.path.rename(tmp_path / "previous.duckdb")
    replace_database(store.path, backup, previous)
    assert not journal_path(store.path).exists()
    assert select(Store(previous), QUERY) == [(1,)]


def test_completed_checkpoint_is_not_rolled_back(store):
    insert_and_keep_journal(store)
    assert select(store, QUERY) == [(1,), (2,)]


@pytest.mark.parametrize("size", [0, 100_000])
def test_incomplete_journal_is_ignored(store, size):
    journal = journal_path(store.path)
    content = store.write(lambda _: journal.read_bytes())
    journal.write_bytes(content[:size])
    assert select(store, QUERY) == [(1,)]
    assert not journal.exists()
