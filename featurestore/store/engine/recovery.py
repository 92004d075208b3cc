"""Detect a damaged DuckDB file, and recover from a damaged write-ahead log.

Rows and their watermark are committed together, so the database without its log is consistent, and the next
collection fetches what the log held. The damaged log is kept (`featurestore.store.engine.damaged_files`).

Files are replaced under a shared lock, which excludes writers. The lock belongs to the process, and closing any
descriptor of the file releases it. The caller must therefore exclude the other threads.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

import duckdb
from duckdb import DuckDBPyConnection

from featurestore.store.engine import damaged_files
from pipeline.errors import TemporaryError

#: Advice for a damaged database file.
RESTORE_ADVICE: Final = "run colocate store restore with a backup, or move the file away to start with an empty store"

#: DuckDB has no exception type for damage, so it is recognised by its messages.
_DAMAGE_MESSAGES: Final = ("Corrupt database file", "Could not read enough bytes")


def is_locked(error: duckdb.Error) -> bool:
    """Return whether another process holds the file. DuckDB gives the second message on Windows."""
    return "Could not set lock" in str(error) or "File is already open in" in str(error)


def is_damage(error: duckdb.Error) -> bool:
    """Return whether an error shows that the database file is corrupt or truncated."""
    return any(message in str(error) for message in _DAMAGE_MESSAGES)


def log_path(path: Path) -> Path:
    """Return the path of a database's write-ahead log, which exists only during a write or after a crash."""
    path = path.resolve()
    return path.with_name(f"{path.name}.wal")


def journal_path(path: Path) -> Path:
    """Return the path of a database's rollback journal, which exists only during a write or after a crash."""
    path = path.resolve()
    return path.with_name(f"{path.name}.journal")


@contextmanager
def exclude_writers(path: Path) -> Iterator[BinaryIO]:
    """Take the lock that a DuckDB reader takes, without interpreting the file, and yield the open file.

    Raises:
        TemporaryError: If a writer has the file open.
    """
    with path.open("rb") as file:
        try:
            with suppress(ImportError):  # on Windows, a file that a writer holds cannot be opened at all
                import fcntl

                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            is_current = os.path.samestat(os.fstat(file.fileno()), path.stat())
        except BlockingIOError, PermissionError:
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
    log = log_path(path)
    path = path.resolve()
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
            if is_locked(error):
                raise TemporaryError("store", "locked", f"{path}: locked by another process") from None
            return error

    with _alias(path) as alias:
        if (error := replay(content)) is not None:
            is_other = is_damage(error) or isinstance(error, duckdb.OutOfMemoryException) or "WAL" not in str(error)
            return None if is_other else "was corrupt"
        return None if replay(content[:-1] + bytes([content[-1] ^ 0xFF])) else "was truncated or corrupt"


def replace_database(path: Path, new: Path, kept: Path) -> None:
    """Move a new database into place, and the old one's log and journal next to `kept`. Writers must be excluded."""
    with suppress(FileNotFoundError):
        log_path(path).replace(log_path(kept))
    with suppress(FileNotFoundError):
        journal_path(path).replace(journal_path(kept))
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
        con.execute("ATTACH ? AS damaged (READ_ONLY)", [str(path.absolute())])
        yield con
