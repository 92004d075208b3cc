"""Tests of `Store`: locking, transactions, migrations and errors for invalid files."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import duckdb
import pytest
from structlog.testing import CapturingLogger

from featurestore.store.engine import database, migrations
from featurestore.store.engine.database import Store, staging_connection
from pipeline.errors import BadInput, CorruptFileError, PermanentError, TemporaryError
from tests.support.full_disk import limit_file_size
from tests.support.functions.stores import select

pytestmark = pytest.mark.usefixtures("real_store_creation")

_HOLD = """
import sys, time, duckdb
con = duckdb.connect(sys.argv[1], read_only=sys.argv[2] == "read")
print("held", flush=True)
sys.stdin.readline()
con.close()
"""


@contextmanager
def locked_by_other_process(path: Path, how: str = "write") -> Iterator[subprocess.Popen[str]]:
    """Keep the file open in another process until the block exits."""
    command = [sys.executable, "-c", _HOLD, str(path), how]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as other:
        assert other.stdout is not None
        assert other.stdin is not None
        assert other.stdout.readline() == "held\n"
        try:
            yield other
        finally:
            other.stdin.close()


def insert_marker(text: str) -> database.Callable[[duckdb.DuckDBPyConnection], object]:
    return lambda con: con.execute("INSERT INTO watermarks VALUES ('c', ?, '', now())", [text])


def read_markers(store: Store) -> list[str]:
    rows = store.read(lambda con: con.execute("SELECT source FROM watermarks ORDER BY source").fetchall())
    return [source for (source,) in rows]


def test_new_file_applies_every_migration_once(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    applied = store.read(lambda con: con.execute("SELECT version FROM schema_version ORDER BY version").fetchall())
    assert [number for number, _ in migrations.load_scripts()] == [number for (number,) in applied]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["s.duckdb"]


@pytest.mark.slow
def test_session_releases_file_between_calls(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb", deadline=timedelta(seconds=0.2))
    with store.session() as session:
        session.write(insert_marker("one"))
        with locked_by_other_process(store.path), pytest.raises(TemporaryError):
            session.read(lambda con: None)
        store.write(insert_marker("two"))
        with pytest.raises(KeyError):
            session.write(lambda con: {}["stop"])
        assert read_markers(session) == ["one", "two"]
        session.write(insert_marker("three"))
    assert read_markers(store) == ["one", "three", "two"]


@pytest.mark.slow
def test_failed_transaction_is_rolled_back(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(insert_marker("kept"))

    def fail(con: duckdb.DuckDBPyConnection) -> None:
        insert_marker("gone")(con)
        raise KeyError("stop")

    with pytest.raises(KeyError):
        store.write(fail)
    assert read_markers(store) == ["kept"]


@pytest.mark.slow
def test_sql_error_does_not_affect_next_transaction(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    with pytest.raises(duckdb.CatalogException):
        store.write(lambda con: con.execute("SELECT * FROM nowhere"))
    store.write(insert_marker("after"))
    assert read_markers(store) == ["after"]


def test_read_transaction_cannot_write(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    with pytest.raises(duckdb.InvalidInputException, match="read-only"):
        store.read(insert_marker("never"))


@pytest.mark.slow
def test_waits_for_lock_of_another_process(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb", timedelta(seconds=30))
    store.write(insert_marker("first"))
    with locked_by_other_process(store.path) as other:
        done: list[str] = []
        thread = threading.Thread(target=lambda: done.append(str(store.write(insert_marker("second")))))
        thread.start()
        time.sleep(0.1)
        assert not done
        assert other.stdin is not None
        other.stdin.close()
        thread.join(30)
    assert read_markers(store) == ["first", "second"]


@pytest.mark.parametrize(("how", "action"), [("write", "read"), ("write", "write"), ("read", "write")])
@pytest.mark.slow
def test_times_out_on_locked_file(tmp_path: Path, how: str, action: str) -> None:
    store = Store(tmp_path / "s.duckdb", timedelta(seconds=0.2))
    store.write(insert_marker("first"))
    with locked_by_other_process(store.path, how), pytest.raises(TemporaryError) as caught:
        getattr(store, action)(lambda con: None)
    assert str(caught.value).startswith(f"{store.path}: locked by another process for longer than 0.2 s; close")
    assert caught.value.reason == "locked"


@pytest.mark.slow
def test_readers_do_not_block_each_other(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb", timedelta(seconds=0.2))
    store.write(insert_marker("first"))
    with locked_by_other_process(store.path, "read"):
        assert read_markers(store) == ["first"]


@pytest.mark.slow
def test_threads_are_serialized_across_symlinks(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(lambda con: con.execute("CREATE TABLE counter AS SELECT 0 AS n"))
    (tmp_path / "link").symlink_to(tmp_path)
    other = Store(tmp_path / "link" / "s.duckdb")

    def count(handle: Store) -> None:
        for _ in range(5):
            handle.write(lambda con: con.execute("UPDATE counter SET n = n + 1"))

    threads = [threading.Thread(target=count, args=(handle,)) for handle in (store, other, store, other)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert store.read(lambda con: con.execute("SELECT n FROM counter").fetchall()) == [(20,)]


def test_logs_slow_transaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "MAX_LOCK_TIME", timedelta(0))
    log = CapturingLogger()
    monkeypatch.setattr(database, "_log", log)
    Store(tmp_path / "s.duckdb").write(insert_marker("x"))
    assert [(call.method_name, *call.args) for call in log.calls] == [("info", "slow store transaction")]


def error_detail(error: pytest.ExceptionInfo[BadInput], path: Path) -> str:
    text = str(error.value)
    assert "\n" not in text
    assert text.startswith(f"{path}: ")
    return text.removeprefix(f"{path}: ")


@pytest.mark.parametrize("action", ["read", "write"])
def test_rejects_non_database_file(tmp_path: Path, action: str) -> None:
    path = tmp_path / "notes.txt"
    path.write_text("hello " * 5000)
    with pytest.raises(BadInput) as caught:
        getattr(Store(path), action)(lambda con: None)
    assert error_detail(caught, path).startswith("not a DuckDB database; ")


@pytest.mark.parametrize("remaining", [1, 5000, 0.5])
@pytest.mark.slow
def test_rejects_truncated_file(tmp_path: Path, remaining: float) -> None:
    path = tmp_path / "s.duckdb"
    Store(path).write(
        lambda con: con.execute("CREATE TABLE big AS SELECT range AS n, range::VARCHAR t FROM range(9999)")
    )
    size = path.stat().st_size
    os.truncate(path, int(remaining * size) if isinstance(remaining, float) else remaining)
    with pytest.raises(BadInput) as caught:
        Store(path).read(lambda con: con.execute("SELECT sum(n) FROM big").fetchall())
    assert "database" in error_detail(caught, path)


@pytest.mark.parametrize("action", ["read", "write"])
@pytest.mark.slow
def test_bad_checksum_raises_corrupt_file_error(tmp_path: Path, action: str) -> None:
    path = tmp_path / "s.duckdb"
    Store(path).write(lambda con: con.execute("CREATE TABLE big AS SELECT uuid()::VARCHAR AS t FROM range(99999)"))
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 4)
        file.write(b"\xff" * (path.stat().st_size // 2))
    with pytest.raises(CorruptFileError) as caught:
        getattr(Store(path), action)(lambda con: con.execute("SELECT max(t) FROM big").fetchall())
    assert error_detail(caught, path).startswith("corrupt DuckDB database (Corrupt database file: ")


@pytest.mark.parametrize("action", ["read", "write"])
@pytest.mark.parametrize(
    "statement",
    [
        "CREATE TABLE invoices (a INTEGER)",
        "CREATE TABLE activations (a INTEGER)",
        "CREATE SCHEMA sales; CREATE TABLE sales.invoices (a INTEGER)",
        "CREATE VIEW one AS SELECT 1 AS a",
        "CREATE TABLE schema_version AS SELECT 14 AS version, 'theirs' AS script",
        "CREATE TABLE schema_version AS SELECT '1.2' AS version, now() AS applied",
    ],
)
@pytest.mark.slow
def test_foreign_database_is_rejected_and_unchanged(tmp_path: Path, statement: str, action: str) -> None:
    path = tmp_path / "other.duckdb"
    with duckdb.connect(str(path)) as con:
        con.execute(statement)
    before = path.read_bytes()
    with pytest.raises(BadInput) as caught:
        getattr(Store(path), action)(lambda con: None)
    assert error_detail(caught, path) == "this DuckDB file is not a Co-location Advisor store"
    assert path.read_bytes() == before
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["other.duckdb"]


def test_empty_database_becomes_store(tmp_path: Path) -> None:
    path = tmp_path / "s.duckdb"
    duckdb.connect(str(path)).close()
    store = Store(path)
    assert read_markers(store) == []
    store.write(insert_marker("first"))
    assert read_markers(store) == ["first"]


@pytest.mark.parametrize("rows", [20, 400_000])
@pytest.mark.slow
def test_full_disk_preserves_committed_data(tmp_path: Path, rows: int) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(insert_marker("first"))
    with pytest.raises(PermanentError) as caught, limit_file_size(512 if rows == 20 else store.path.stat().st_size):
        store.write(
            lambda con: con.execute("CREATE TABLE big AS SELECT uuid()::VARCHAR t FROM range(?)", [rows]).fetchall()
        )
    assert "\n" not in str(caught.value)
    assert str(store.path) in str(caught.value)
    store.write(insert_marker("second"))
    assert read_markers(store) == ["first", "second"]


@pytest.mark.slow
def test_failed_state_reports_cause(tmp_path: Path) -> None:
    """The transaction commits to the write-ahead log, and the checkpoint fails when the file is closed."""
    store = Store(tmp_path / "s.duckdb")
    store.write(insert_marker("first"))
    with pytest.raises(PermanentError, match=r"during DETACH failed.*File too large"), limit_file_size(1 << 20):
        store.write(lambda con: con.execute("CREATE TABLE big AS SELECT random() FROM range(100000)").fetchall())
    assert select(store, "SELECT count(*) FROM big") == [(100_000,)]


@pytest.mark.slow
def test_staging_reports_exhausted_memory_and_disk(tmp_path: Path) -> None:
    sorting = "CREATE TEMP TABLE big AS SELECT uuid()::VARCHAR t FROM range(1000000) ORDER BY t"
    with pytest.raises(PermanentError) as caught, staging_connection() as con:
        con.execute("SET memory_limit = '20MB'")
        con.execute(sorting)
    assert caught.value.reason == "out_of_memory"
    with (
        pytest.raises(PermanentError) as caught,
        limit_file_size(4096),
        staging_connection(tmp_path / "spill") as con,
    ):
        con.execute("SET memory_limit = '20MB'")
        con.execute(sorting)
    assert str(tmp_path / "spill") in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("action", ["read", "write"])
def test_rejects_directory(tmp_path: Path, action: str) -> None:
    with pytest.raises(BadInput) as caught:
        getattr(Store(tmp_path), action)(lambda con: None)
    assert error_detail(caught, tmp_path) == "is a directory, not a DuckDB file"


@pytest.mark.parametrize("action", ["read", "write"])
def test_rejects_pipe_without_blocking(tmp_path: Path, action: str) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(BadInput, match=f"{tmp_path}/pipe: is a pipe or a device, not a DuckDB file"):
        getattr(Store(tmp_path / "pipe"), action)(lambda con: None)


def test_reports_missing_directory(tmp_path: Path) -> None:
    path = tmp_path / "nowhere" / "s.duckdb"
    with pytest.raises(BadInput) as caught:
        Store(path).write(lambda con: None)
    assert error_detail(caught, path) == f"directory {path.parent} does not exist"


def test_reports_unwritable_directory() -> None:
    path = Path("/proc/s.duckdb")  # not even root may create a file there
    with pytest.raises(BadInput) as caught:
        Store(path).write(lambda con: None)
    assert "cannot be opened for writing" in error_detail(caught, path)


@pytest.mark.slow
def test_rejects_newer_schema(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(lambda con: con.execute("INSERT INTO schema_version VALUES (9001, now())"))
    for action in (store.read, store.write):
        with pytest.raises(BadInput) as caught:
            action(lambda con: None)
        assert "written by a newer version (schema 9001" in error_detail(caught, store.path)


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, 8])
def test_store_of_an_earlier_build_is_rejected_and_left_unchanged(tmp_path: Path, version: int) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(lambda con: con.execute("UPDATE schema_version SET version = ?", [version]))
    content = store.path.read_bytes()
    for action in (store.read, store.write):
        with pytest.raises(BadInput, match=r"earlier build.*move it away") as caught:
            action(lambda con: None)
        assert caught.type is BadInput, "it must not be treated as damaged"
    assert store.path.read_bytes() == content
    assert list(tmp_path.iterdir()) == [store.path]


def test_migration_preserves_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(insert_marker("old"))
    scripts = (*migrations.load_scripts(), (migrations.latest_version() + 1, "CREATE TABLE added (a INTEGER)"))
    monkeypatch.setattr(migrations, "load_scripts", lambda folder="": scripts)
    assert read_markers(store) == ["old"]
    assert select(store, "FROM added") == []


@pytest.mark.slow
def test_failed_migration_is_rolled_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(insert_marker("kept"))
    scripts = migrations.load_scripts()
    number = migrations.latest_version() + 1
    wrong = (*scripts, (number, "CREATE TABLE half (a INTEGER)"), (number + 1, "CREATE TABLE half (b INTEGER)"))
    monkeypatch.setattr(migrations, "load_scripts", lambda folder="": wrong)
    with pytest.raises(duckdb.CatalogException):
        store.write(lambda con: None)
    monkeypatch.undo()
    assert store.read(migrations.current_version) == number - 1
    tables = store.read(lambda con: con.execute("SELECT table_name FROM duckdb_tables()").fetchall())
    assert ("half",) not in tables
    assert read_markers(store) == ["kept"]


@pytest.mark.slow
def test_replays_log_of_killed_writer(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(insert_marker("before"))
    script = (
        "import duckdb, os, sys\n"
        "con = duckdb.connect(sys.argv[1])\n"
        "con.execute(\"INSERT INTO watermarks VALUES ('c', 'killed', '', now())\")\n"
        "os.kill(os.getpid(), 9)"
    )
    killed = subprocess.run([sys.executable, "-c", script, str(store.path)], check=False)
    assert killed.returncode == -9
    assert Path(f"{store.path}.wal").exists()
    assert read_markers(store) == ["before", "killed"]


@pytest.mark.slow
def test_write_each_pauses_between_transactions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the pause, a writer would starve processes that poll for the lock."""
    store = Store(tmp_path / "s.duckdb")
    committed_at_pause: list[tuple[float, int]] = []

    def sleep(seconds: float) -> None:
        committed_at_pause.append((seconds, len(select(store, "FROM watermarks"))))

    monkeypatch.setattr(database, "time", SimpleNamespace(sleep=sleep, monotonic=time.monotonic))
    store.write_each(
        lambda con, number=number: con.execute("INSERT INTO watermarks VALUES ('c', '', ?, now())", [str(number)])
        for number in range(3)
    )
    assert select(store, "SELECT scope FROM watermarks ORDER BY 1") == [("0",), ("1",), ("2",)]
    assert committed_at_pause == [(database.YIELD_DELAY_S, count) for count in (1, 2, 3)]


def test_single_threaded_restores_thread_count() -> None:
    def threads() -> object:
        return con.execute("SELECT current_setting('threads')").fetchall()

    with staging_connection(threads=3) as con:
        with pytest.raises(KeyError), database.single_threaded(con):
            assert threads() == [(1,)]
            raise KeyError
        assert threads() == [(3,)]


def test_migrations_have_consecutive_numbers():
    # A store that has the first of two scripts with one number would never get the second.
    numbers = [number for number, _ in migrations.load_scripts()]
    assert numbers == list(range(numbers[0], numbers[-1] + 1))
