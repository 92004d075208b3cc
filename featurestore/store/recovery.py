"""Recover from a damaged DuckDB write-ahead log or database file.

Rows and their watermark are committed together, so the database without its log is consistent, and the next
collection fetches what the log held. From a damaged database file, the readable rows are copied into a new one, and
the time ranges of the others become gaps. The damaged file is always kept (`featurestore.store.damaged_files`).

Files are replaced under a shared lock, which excludes writers. The lock belongs to the process, and closing any
descriptor of the file releases it. The caller must therefore exclude the other threads.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

import duckdb
from duckdb import DuckDBPyConnection

from featurestore.store import damaged_files, migrations
from pipeline.errors import TemporaryError

#: Advice for a file from which nothing can be recovered.
RESTORE_ADVICE: Final = "run colocate restore with a backup, or move the file away to start with an empty store"

#: DuckDB has no exception type for damage, so it is recognised by its messages.
_DAMAGE_MESSAGES: Final = ("Corrupt database file", "Could not read enough bytes")
_ROW_GROUP_ROWS: Final = 122_880
#: The time column of each table that can be collected again. The source has the name of the table.
_TIME_COLUMNS: Final = {"usage": "at", "activations": "start", "windows": "time"}


def is_damage(error: duckdb.Error) -> bool:
    """Return whether an error shows that the database file is corrupt or truncated."""
    return any(message in str(error) for message in _DAMAGE_MESSAGES)


def log_path(path: Path) -> Path:
    """Return the path of a database's write-ahead log, which exists only during a write or after a crash."""
    path = path.resolve()
    return path.with_name(f"{path.name}.wal")


@contextmanager
def exclude_writers(path: Path) -> Iterator[BinaryIO]:
    """Take the lock that a DuckDB reader takes, without interpreting the file, and yield the open file.

    Raises:
        TemporaryError: If a writer has the file open.
    """
    with path.open("rb") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            is_current = os.path.samestat(os.fstat(file.fileno()), path.stat())
        except (BlockingIOError, PermissionError):
            is_current = False
        if not is_current:
            raise TemporaryError("store", "locked", f"{path}: locked by another process")
        yield file


def recover_log(path: Path) -> None:
    """Move the write-ahead log that a crash left behind aside, if it is damaged.

    Raises:
        TemporaryError: If a writer has the database open.
        OSError: If the directory is not writable.
    """
    path, log = path.resolve(), log_path(path)
    with exclude_writers(path):
        content = log.read_bytes()
    if not content or (problem := _find_log_damage(path, content)) is None:
        return
    with exclude_writers(path):
        if log.read_bytes() == content:
            outcome = "the next collection fetches its data again; repeat an import that was running"
            damaged_files.keep(log, f"the write-ahead log {problem} and was moved aside; {outcome}")
            log.unlink()


def _find_log_damage(path: Path, content: bytes) -> str | None:
    """Replay a copy of the log without changing the database, and describe any damage.

    DuckDB silently stops at a truncated entry, a wrong length or an unknown header. If it reads the whole log, it
    notices a change to the last byte, so a second replay tests for that.
    """

    def replay(log: bytes) -> duckdb.Error | None:
        log_path(alias).write_bytes(log)
        try:
            with _attached(alias):
                return None
        except duckdb.Error as error:
            if "Could not set lock" in str(error):
                raise TemporaryError("store", "locked", f"{path}: locked by another process") from None
            return error

    with _alias(path) as alias:
        if (error := replay(content)) is not None:
            is_other = is_damage(error) or isinstance(error, duckdb.OutOfMemoryException) or "WAL" not in str(error)
            return None if is_other else "was corrupt"
        return None if replay(content[:-1] + bytes([content[-1] ^ 0xFF])) else "was truncated or corrupt"


def salvage(path: Path) -> str:
    """Replace a damaged database file with a new one that has all readable rows. Return the outcome as a sentence."""
    path = path.resolve()
    new = path.with_name(f".{path.name}.{os.getpid()}.salvage")
    try:
        with _alias(path) as alias:
            before = alias.stat()
            with _attached(alias) as con:
                lost = _copy_readable_rows(con, new)
                if not os.path.samestat(before, after := path.stat()) or before.st_mtime_ns != after.st_mtime_ns:
                    return "another process changed the file meanwhile; run the command again"
                outcome = f"the readable data was copied to a new file; {_describe_loss(lost)}"
                kept = damaged_files.keep(path, f"the database file was corrupt; {outcome}", log=False)
                replace_database(path, new, kept)
    except (duckdb.Error, OSError) as error:
        return "run the command again" if "Could not set lock" in str(error) else RESTORE_ADVICE
    finally:
        new.unlink(missing_ok=True)
        log_path(new).unlink(missing_ok=True)
    return f"{outcome}; the damaged file is kept as {kept.name}; run the command again"


def replace_database(path: Path, new: Path, kept: Path) -> None:
    """Move a new database into place, and the old one's log next to `kept`. Writers must be excluded."""
    with suppress(FileNotFoundError):
        log_path(path).replace(log_path(kept))
    new.replace(path)


def verify_table(con: DuckDBPyConnection, table: str) -> None:
    """Read every value of a table, which makes DuckDB verify the checksum of each block."""
    con.execute(f'SELECT bit_xor(hash(COLUMNS(*))) FROM "{table}"').fetchall()


def list_tables(con: DuckDBPyConnection) -> list[str]:
    """Return the names of the tables in the current database."""
    query = "SELECT table_name FROM duckdb_tables() WHERE database_name = current_database() ORDER BY 1"
    return [name for (name,) in con.execute(query).fetchall()]


@contextmanager
def _alias(path: Path) -> Iterator[Path]:
    """Yield a second name for a database file. Under that name, DuckDB does not see the original's log."""
    alias = path.with_name(f".{path.name}.{os.getpid()}.alias")
    alias.unlink(missing_ok=True)
    log_path(alias).unlink(missing_ok=True)
    os.link(path, alias)
    try:
        yield alias
    finally:
        log_path(alias).unlink(missing_ok=True)
        alias.unlink()


@contextmanager
def _attached(path: Path) -> Iterator[DuckDBPyConnection]:
    with duckdb.connect(":memory:", config={"threads": 1, "memory_limit": "1GB"}) as con:
        con.execute("SET TimeZone = 'UTC'; SET enable_progress_bar = false")
        con.execute("ATTACH ? AS damaged (READ_ONLY)", [str(path)])
        yield con


def _copy_readable_rows(con: DuckDBPyConnection, new: Path) -> dict[str, int]:
    """Create a store with the readable rows of the attached database. Return the number of lost rows by table."""
    new.unlink(missing_ok=True)
    migrations.create_store(new)
    con.execute("ATTACH ? AS store", [str(new)])
    con.execute("USE store")
    query = "SELECT table_name, estimated_size FROM duckdb_tables() WHERE database_name = 'damaged'"
    sizes: dict[str, int] = dict(con.execute(query).fetchall())
    unreadable: dict[str, list[tuple[int, int]]] = {}
    for table in list_tables(con):
        if table == "schema_version" or table not in sizes:
            continue
        insert = f'INSERT INTO "{table}" BY NAME FROM damaged."{table}"'
        if _execute_if_readable(con, insert) is None:
            for first in range(0, sizes[table] + 1, _ROW_GROUP_ROWS):
                last = first + _ROW_GROUP_ROWS - 1 if first + _ROW_GROUP_ROWS <= sizes[table] else 2**62
                if _execute_if_readable(con, f"{insert} WHERE rowid BETWEEN {first} AND {last}") is None:
                    unreadable.setdefault(table, []).append((first, last))
    lost = {
        table: sum(min(last + 1, sizes[table]) - first for first, last in ranges)
        for table, ranges in unreadable.items()
    }
    _drop_incomplete_models(con, lost)
    if "gaps" in lost:
        con.execute("DELETE FROM collection_progress")
    for table in _TIME_COLUMNS.keys() & unreadable.keys():
        for first, last in unreadable[table]:
            _schedule_collection(con, table, first, last)
    con.execute("USE memory; DETACH store")
    return lost


def _execute_if_readable(con: DuckDBPyConnection, statement: str) -> list[tuple[object, ...]] | None:
    try:
        return con.execute(statement).fetchall()
    except duckdb.Error as error:
        if not is_damage(error):
            raise
        return None


def _drop_incomplete_models(con: DuckDBPyConnection, lost: dict[str, int]) -> None:
    """Delete all models and checkpoints if a part of a model was lost, so that the next training run starts over."""
    query = "SELECT table_name FROM duckdb_columns() WHERE database_name = 'store' AND column_name = 'model'"
    tables = [name for (name,) in con.execute(query).fetchall()]
    if lost.keys() & set(tables):
        for table in (*tables, "checkpoints"):
            if table in tables:
                lost.pop(table, None)
            con.execute(f'DELETE FROM "{table}"')
        lost["models"] = 0


def _schedule_collection(con: DuckDBPyConnection, table: str, first: int, last: int) -> None:
    """Record the time range of some lost rows as a gap of their source, and move its watermarks back.

    If even the times are unreadable, the source starts like a new one, and the time since its first run is a gap.
    """
    column = f'"{_TIME_COLUMNS[table]}"'
    span = _execute_if_readable(
        con,
        f"SELECT min({column}), max({column}) + INTERVAL 1 SECOND FROM damaged.{table}"
        f" WHERE rowid BETWEEN {first} AND {last}",
    )
    since, until = span[0] if span else (None, None)
    con.execute(
        """
        CREATE OR REPLACE TEMP TABLE positions AS
        SELECT cluster, source, scope, max("at") AS "at" FROM (FROM watermarks UNION ALL FROM collection_progress)
        WHERE source = ? GROUP BY ALL
        """,
        [table],
    )
    con.execute(
        """
        INSERT INTO gaps SELECT * FROM (
            SELECT cluster, source, scope, coalesce($since, first_run) AS since, least($until, "at") AS until,
                'damaged_store', 'the rows were in a damaged part of the database', now(), now(), false
            FROM positions LEFT JOIN (SELECT cluster, source, min(started) AS first_run FROM runs GROUP BY ALL)
                USING (cluster, source)
        ) WHERE since < until
        """,
        {"since": since, "until": until},
    )
    con.execute("DELETE FROM collection_progress WHERE source = ?", [table])
    if since is None:
        con.execute("DELETE FROM watermarks WHERE source = ?", [table])
    else:
        con.execute("INSERT INTO collection_progress FROM positions")
        con.execute('UPDATE watermarks SET "at" = least("at", ?) WHERE source = ?', [since, table])


def _describe_loss(lost: dict[str, int]) -> str:
    if not lost:
        return "no rows were lost"
    tables = ", ".join(f"{table} (about {rows:,} rows)" if rows else table for table, rows in sorted(lost.items()))
    return (
        f"lost: {tables}; colocate collect fetches what the sources still have and colocate learn rebuilds the"
        " models, but repeat any imports, or run colocate restore with a backup"
    )
