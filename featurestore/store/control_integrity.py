"""Detect damage to the control store that SQLite accepts silently.

SQLite returns a row with a flipped bit as it is, takes an empty file for a new database, and ignores the damaged end
of its log. The table ``integrity`` therefore holds a checksum of all rows, and the file ``NAME.commits`` repeats the
number of committed transactions.
"""

import functools
import sqlite3
import zlib
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from threading import Lock
from typing import Final

from featurestore.store import migrations
from pipeline.file_io import atomic_write

#: The tables that hold data, and their columns.
COLUMNS: Final[Mapping[str, tuple[str, ...]]] = {
    "settings": ("key", "value"),
    "documents": ("kind", "name", "body", "updated", "revision"),
    "resources": ("path", "parent", "collection", "body", "updated", "revision"),
}
_SCHEMA: Final = "SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name"
_WRITE_LOCK: Final = Lock()


def _row_checksum(*values: object) -> int:
    return zlib.crc32(repr(values).encode())


def compute_checksum(con: sqlite3.Connection) -> int:
    """Return the sum of the CRC-32 of all rows."""
    return sum(
        _row_checksum(*row)
        for table, columns in COLUMNS.items()
        for row in con.execute(f"SELECT {', '.join(columns)} FROM {table} NOT INDEXED")
    )


def track_changes(con: sqlite3.Connection) -> None:
    """Make this connection update the checksum with every row that it changes."""
    con.create_function("row_checksum", -1, _row_checksum, deterministic=True)
    for table, columns in COLUMNS.items():
        new, old = (f"row_checksum({', '.join(f'{row}.{name}' for name in columns)})" for row in ("new", "old"))
        for event, change in (("INSERT", f"+ {new}"), ("DELETE", f"- {old}"), ("UPDATE", f"+ {new} - {old}")):
            con.execute(
                f"CREATE TEMP TRIGGER {table}_{event} AFTER {event} ON {table}"
                f" BEGIN UPDATE integrity SET checksum = checksum {change}; END"
            )


def find_damage(con: sqlite3.Connection, min_commits: int) -> str | None:
    """Read the whole database, and describe the first sign of damage. Return None if there is none."""
    if _normalize(con.execute(_SCHEMA).fetchall()) != _expected_schema():
        return "its schema is corrupt"
    if con.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
        return "its structure is corrupt"
    rows = con.execute("SELECT checksum, commits FROM integrity").fetchall()
    if len(rows) != 1 or rows[0][0] != compute_checksum(con):
        return "its content does not match the checksum"
    return "committed changes are missing" if rows[0][1] < min_commits else None


@functools.cache
def _expected_schema() -> list[list[str]]:
    with closing(sqlite3.connect(":memory:")) as con:
        for _, script in migrations.load_scripts("control"):
            con.executescript(script)
        return _normalize(con.execute(_SCHEMA).fetchall())


def _normalize(schema: list[tuple[object, ...]]) -> list[list[str]]:
    """Split schema rows into words without the SQL comments, which differ between versions."""
    return [
        [word for value in row for line in str(value).splitlines() for word in line.partition("--")[0].split()]
        for row in schema
    ]


def commit_count_path(path: Path) -> Path:
    """Return the file that repeats a control store's number of commits."""
    return path.with_name(f"{path.name}.commits")


def read_commit_count(path: Path) -> int:
    """Return the number of commits that a control store must have at least, or 0 if that is not known."""
    try:
        count, repeated = commit_count_path(path).read_bytes().split()
        return int(count) if count == repeated else 0
    except (OSError, ValueError):
        return 0


def write_commit_count(path: Path, count: int) -> None:
    """Record the number of commits. It is written twice, so that damage to this file raises no false alarm."""
    with _WRITE_LOCK, suppress(OSError), atomic_write(commit_count_path(path)) as file:
        file.write(b"%d %d\n" % (count, count))
