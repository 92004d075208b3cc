"""Tests of the race in which another process commits while this one opens the DuckDB file."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import duckdb
import pytest

from featurestore.store.engine.database import FileHeaders, Store, staging_connection
from pipeline.errors import CorruptFileError
from tests.support.functions.stores import select


def _insert_marker(text: str) -> Callable[[duckdb.DuckDBPyConnection], object]:
    return lambda con: con.execute("INSERT INTO watermarks VALUES ('c', ?, '', now())", [text])


class _RacingConnection:
    """A connection that overwrites the file with `later` during its first ATTACH, simulating a concurrent commit."""

    def __init__(self, con: duckdb.DuckDBPyConnection, path: Path, later: bytes, *, attach_fails: bool) -> None:
        self._con, self._path, self._later, self._attach_fails = con, path, later, attach_fails
        self.attached = 0
        self._file = os.open(path, os.O_WRONLY)  # kept open, because closing releases DuckDB's lock

    def execute(self, query: str, parameters: Any = None) -> Any:
        if not query.startswith("ATTACH"):
            return self._con.execute(query, parameters)
        self.attached += 1
        if self.attached > 1:
            return self._con.execute(query, parameters)
        if not self._attach_fails:
            self._con.execute(query, parameters)
        os.pwrite(self._file, self._later, 0)
        if self._attach_fails:
            raise duckdb.IOException("IO Error: Could not read enough bytes from file")
        return self._con

    def close(self) -> None:
        os.close(self._file)


@pytest.mark.slow
@pytest.mark.parametrize("attach_fails", [False, True], ids=["stale", "torn"])
def test_concurrent_commit_during_open_is_not_lost(tmp_path: Path, attach_fails: bool) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(_insert_marker("before"))
    before = store.path.read_bytes()
    store.write(_insert_marker("another's"))
    later = store.path.read_bytes()
    store.path.write_bytes(before)
    with staging_connection() as con:
        racing = _RacingConnection(con, store.path, later, attach_fails=attach_fails)
        store.write(_insert_marker("ours"), prepared=racing)  # type: ignore[arg-type]
        racing.close()
    assert racing.attached == 2
    assert select(store, "SELECT source FROM watermarks ORDER BY 1") == [("another's",), ("before",), ("ours",)]


def test_attach_error_without_race_is_not_retried(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(_insert_marker("before"))
    with staging_connection() as con:
        racing = _RacingConnection(con, store.path, b"", attach_fails=True)
        with pytest.raises(CorruptFileError, match="Could not read enough"):
            store.write(_insert_marker("ours"), prepared=racing)  # type: ignore[arg-type]
        racing.close()
    assert racing.attached == 1


def test_writes_change_headers_and_reads_do_not(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(_insert_marker("one"))
    with FileHeaders(store.path) as headers:
        select(store, "FROM watermarks")
        assert not headers.changed()
        store.write(_insert_marker("two"))
        assert headers.changed()


@pytest.mark.parametrize("name", ["missing", "."])
def test_missing_file_or_directory_never_changes(tmp_path: Path, name: str) -> None:
    with FileHeaders(tmp_path / name) as headers:
        assert not headers.changed()
