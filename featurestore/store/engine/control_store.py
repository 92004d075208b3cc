"""The control store: an SQLite database for the hardware intents, stream jobs and trials that users submit.

It holds key-value settings, JSON documents (stream jobs and trials) and a tree of REST resources (the intents).

It uses a write-ahead log, because it has many small concurrent writers. The functions that take a connection run
inside `ControlStore.read` or `ControlStore.write`, so a check and the change that depends on it share one
transaction. Replicas receive a copy through `dump_control_store` and `restore_control_store`.
"""

import json
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

import msgspec

from featurestore.microseconds import to_micros
from featurestore.store.engine import damaged_files, migrations
from pipeline.errors import JSON_ERRORS, BadInput, ColocationError, CorruptFileError, PermanentError, TemporaryError
from pipeline.retry import retry_while_locked

_MIGRATIONS_FOLDER = "control"
#: Errors that the environment causes. Any other error while opening the file means damage.
_ENVIRONMENT_CODES: Final = (
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_LOCKED,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_PERM,
    sqlite3.SQLITE_PROTOCOL,
)


class ControlStore:
    """An SQLite file, which is created and migrated on first use. Instances can be shared between threads.

    `deadline` is how long to wait for other writers.
    """

    def __init__(self, path: Path, deadline: timedelta = timedelta(seconds=10)) -> None:
        self.path = Path(path)
        self.deadline = deadline

    def write[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run a function in one transaction and return its result. Any exception rolls the transaction back.

        Raises:
            BadInput: If the file is not a valid control store.
            CorruptFileError: If the file is damaged. It is left in place, because its content cannot be collected.
            TemporaryError: If the file is still locked when the deadline passes.
        """
        return self._transact(work, writing=True)

    def read[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run a function on a consistent snapshot without blocking writers. Raises like `write`."""
        return self._transact(work, writing=False)

    def _transact[T](self, work: Callable[[sqlite3.Connection], T], *, writing: bool) -> T:
        until = time.monotonic() + self.deadline.total_seconds()
        # SQLite's busy timeout does not cover switching to the write-ahead log or upgrading a stale read.
        result: T = retry_while_locked(until)(self._try_transaction, work, writing, until)
        return result

    def _try_transaction[T](self, work: Callable[[sqlite3.Connection], T], writing: bool, until: float) -> T:
        is_open = False
        try:
            with closing(self._open(until)) as con:
                self._migrate(con)
                with con:  # commits, or rolls back after an exception
                    con.execute("BEGIN IMMEDIATE" if writing else "BEGIN")
                    is_open = True
                    return work(con)
        except UnicodeDecodeError, MemoryError:  # SQLite quotes a corrupt schema, or believes a corrupt length
            if is_open:
                raise
            raise self._damage_error("corrupt SQLite database") from None
        except sqlite3.DatabaseError as error:
            raise self._translate_error(error, is_open) from error

    def _damage_error(self, problem: str) -> CorruptFileError:
        advice = (
            "run colocate store restore with a backup, or move the file away and submit the intents and jobs again,"
            " which also deletes all trials and lifts their halts"
        )
        return CorruptFileError(f"{self.path}: {problem}; {advice}")

    def _open(self, until: float, locking_mode: str = "NORMAL") -> sqlite3.Connection:
        con = sqlite3.connect(self.path, timeout=max(0.0, until - time.monotonic()), isolation_level=None)
        try:
            con.execute(f"PRAGMA locking_mode = {locking_mode}")
            con.execute("PRAGMA journal_mode = WAL")
            con.execute("PRAGMA foreign_keys = ON")
        except BaseException as error:
            con.close()
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_SHMSIZE:
                # A full disk has no space for the log's index, which an exclusive connection keeps in memory.
                return self._open(until, "EXCLUSIVE")
            raise
        return con

    def _migrate(self, con: sqlite3.Connection) -> None:
        latest = migrations.latest_version(_MIGRATIONS_FOLDER)
        [version] = con.execute("PRAGMA user_version").fetchone()
        if version == latest:
            return
        con.execute("BEGIN IMMEDIATE")
        try:
            [version] = con.execute("PRAGMA user_version").fetchone()  # another process may have migrated it
            if not version and con.execute("SELECT 1 FROM sqlite_master").fetchone():
                raise BadInput(f"{self.path}: this SQLite file is not a control store; move it, or set store.path")
            migrations.check_version(self.path, version, _MIGRATIONS_FOLDER)
            for number, script in migrations.load_scripts(_MIGRATIONS_FOLDER):
                if number > version:
                    for statement in _split_statements(script):
                        con.execute(statement)
                    con.execute(f"PRAGMA user_version = {number:d}")
            con.execute("COMMIT")
        except BaseException:
            if con.in_transaction:
                con.execute("ROLLBACK")
            raise

    def _translate_error(self, error: sqlite3.DatabaseError, is_open: bool) -> ColocationError:
        if _is_busy(error):
            waited = f"{self.deadline.total_seconds():g} s"
            return TemporaryError("control", "locked", f"{self.path}: locked for longer than {waited}")
        if self.path.is_dir():
            return BadInput(f"{self.path}: is a directory, not an SQLite file")
        if not self.path.parent.is_dir():
            return BadInput(f"{self.path}: directory {self.path.parent} does not exist")
        text = str(error)
        if "not a database" in text:
            return self._damage_error("not an SQLite database")
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if "malformed" in text or not (is_open or code in _ENVIRONMENT_CODES):
            return self._damage_error("corrupt SQLite database")
        if "unable to open" in text or "readonly" in text:
            return BadInput(f"{self.path}: cannot be opened for writing")
        return PermanentError("control", "io", f"{self.path}: {text}")


def _is_busy(error: sqlite3.DatabaseError) -> bool:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)


def _split_statements(script: str) -> Iterator[str]:
    """Split a script into statements, because `executescript` would commit the enclosing transaction."""
    statement = ""
    for part in script.splitlines(keepends=True):
        statement += part
        if sqlite3.complete_statement(statement):
            yield statement
            statement = ""


@dataclass(frozen=True, slots=True)
class Document:
    """A stored JSON document."""

    kind: str
    name: str
    body: Any


def put_document(con: sqlite3.Connection, kind: str, name: str, body: object, at: datetime) -> None:
    """Create or replace a stored JSON document, such as a stream job."""
    con.execute(
        """
        INSERT INTO documents (kind, name, body, updated, revision) VALUES (?, ?, ?, ?, 1)
        ON CONFLICT (kind, name) DO UPDATE
        SET body = excluded.body, updated = excluded.updated, revision = revision + 1
        """,
        [kind, name, json.dumps(body, allow_nan=False), to_micros(at)],
    )


def get_document(con: sqlite3.Connection, kind: str, name: str) -> Document | None:
    """Return a stored JSON document, such as a stream job, or None if it does not exist."""
    return next(_select_documents(con, "WHERE kind = ? AND name = ?", [kind, name]), None)


def list_documents(con: sqlite3.Connection, kind: str) -> list[Document]:
    """Return the stored JSON documents of one kind, such as stream jobs, sorted by name."""
    return list(_select_documents(con, "WHERE kind = ? ORDER BY name", [kind]))


def delete_document(con: sqlite3.Connection, kind: str, name: str) -> bool:
    """Delete a stored JSON document, such as a stream job, and return whether it existed."""
    return con.execute("DELETE FROM documents WHERE kind = ? AND name = ?", [kind, name]).rowcount > 0


def _select_documents(con: sqlite3.Connection, where: str, values: list[str]) -> Iterator[Document]:
    for kind, name, body in con.execute(f"SELECT kind, name, body FROM documents {where}", values):
        yield Document(kind, name, json.loads(body))


def get_setting(con: sqlite3.Connection, key: str) -> str | None:
    """Return the string stored under `key` in the SQLite ``settings`` table, or None if there is none."""
    row = con.execute("SELECT value FROM settings WHERE key = ?", [key]).fetchone()
    return None if row is None else str(row[0])


def set_setting(con: sqlite3.Connection, key: str, value: str) -> None:
    """Insert or replace the string stored under `key` in the SQLite ``settings`` table."""
    con.execute(
        "INSERT INTO settings VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value", [key, value]
    )


_CHANGE_COUNTER_KEY: Final = "resources.changes"


class ItemNotFoundError(ColocationError):
    """The requested REST resource, or one of its parents, is not in the database."""


class ItemConflictError(ColocationError):
    """A REST resource with this path is already stored, or the change conflicts with another stored resource."""


@dataclass(frozen=True, slots=True)
class TreeItem:
    """A stored REST resource, such as a hardware intent, with its URL path and its decoded JSON body."""

    path: str
    body: Any

    @property
    def name(self) -> str:
        """The resource's name, which is the last segment of its URL path."""
        return self.path.rpartition("/")[2]


def add_item(con: sqlite3.Connection, parent: str, collection: str, path: str, body: object, at: datetime) -> None:
    """Store a new REST resource under the path `parent`, which is an empty string at the top level.

    Raises:
        ItemNotFoundError: If the parent does not exist.
        ItemConflictError: If the item already exists.
    """
    require_item(con, parent)
    if _item_exists(con, path):
        raise ItemConflictError(f"{path}: already exists")
    con.execute(
        "INSERT INTO resources (path, parent, collection, body, updated, revision) VALUES (?, ?, ?, ?, ?, 1)",
        [path, parent or None, collection, json.dumps(body, allow_nan=False), to_micros(at)],
    )
    _record_change(con)


def update_item(con: sqlite3.Connection, path: str, body: object, at: datetime, *, childless: bool) -> None:
    """Replace the JSON body of the REST resource that is stored at a path.

    Raises:
        ItemNotFoundError: If the item does not exist.
        ItemConflictError: If `childless` is set and the item has children.
    """
    require_item(con, path)
    if childless:
        _require_no_children(con, path)
    con.execute(
        "UPDATE resources SET body = ?, updated = ?, revision = revision + 1 WHERE path = ?",
        [json.dumps(body, allow_nan=False), to_micros(at), path],
    )
    _record_change(con)


def delete_item(con: sqlite3.Connection, path: str) -> None:
    """Delete the REST resource that is stored at a path.

    Raises:
        ItemNotFoundError: If the item does not exist.
        ItemConflictError: If the item has children.
    """
    require_item(con, path)
    _require_no_children(con, path)
    con.execute("DELETE FROM resources WHERE path = ?", [path])
    _record_change(con)


def require_item(con: sqlite3.Connection, path: str) -> None:
    """Raise `ItemNotFoundError` unless a REST resource is stored at the path. The root (empty path) always exists."""
    if path and not _item_exists(con, path):
        raise ItemNotFoundError(f"{path}: does not exist")


def get_item(con: sqlite3.Connection, path: str) -> TreeItem:
    """Return the REST resource that is stored at a path, or raise `ItemNotFoundError`."""
    item = next(_select_items(con, "path = ?", path), None)
    if item is None:
        raise ItemNotFoundError(f"{path}: does not exist")
    return item


def list_items(con: sqlite3.Connection, collection: str) -> list[TreeItem]:
    """Return the stored REST resources under a collection's URL path, sorted by name."""
    return list(_select_items(con, "collection = ? ORDER BY path", collection))


def list_descendants(con: sqlite3.Connection, path: str) -> list[TreeItem]:
    """Return all stored REST resources below a URL path, parents first. The empty path returns all resources."""
    if not path:
        return list(_select_items(con, "path > ? ORDER BY path", ""))
    # "0" follows "/" in ASCII, so this range query can use the primary key.
    return list(_select_items(con, "path > ? AND path < ? ORDER BY path", f"{path}/", f"{path}0"))


def count_changes(con: sqlite3.Connection) -> int:
    """Return a counter that increases whenever a stored REST resource is created, updated or deleted."""
    return int(get_setting(con, _CHANGE_COUNTER_KEY) or 0)


def _record_change(con: sqlite3.Connection) -> None:
    set_setting(con, _CHANGE_COUNTER_KEY, str(count_changes(con) + 1))


def _item_exists(con: sqlite3.Connection, path: str) -> bool:
    return con.execute("SELECT 1 FROM resources WHERE path = ?", [path]).fetchone() is not None


def _require_no_children(con: sqlite3.Connection, path: str) -> None:
    child = con.execute("SELECT path FROM resources WHERE parent = ? ORDER BY path LIMIT 1", [path]).fetchone()
    if child is not None:
        raise ItemConflictError(f"{path}: delete its child {child[0].removeprefix(path)[1:]} first")


def _select_items(con: sqlite3.Connection, where: str, *values: str) -> Iterator[TreeItem]:
    for path, body in con.execute(f"SELECT path, body FROM resources WHERE {where}", values):
        yield TreeItem(path, json.loads(body))


class ControlDump(msgspec.Struct, array_like=True):
    """The version of the control store and the rows of its tables, as replicas download them."""

    schema: int
    settings: list[tuple[str, str]] = []
    documents: list[tuple[str, str, str, int, int]] = []
    resources: list[tuple[str, str | None, str, str, int, int]] = []


_DUMP_COLUMNS: Final = {
    "settings": "key, value",
    "documents": "kind, name, body, updated, revision",
    "resources": "path, parent, collection, body, updated, revision",
}
#: The last version that changed the columns of a dump.
_DUMP_VERSION: Final = 4


def dump_control_store(control: ControlStore) -> bytes:
    """Serialise the control store as deterministic JSON. A missing file is dumped as empty and is not created."""
    if not control.path.exists():
        return msgspec.json.encode(ControlDump(_DUMP_VERSION))

    def work(con: sqlite3.Connection) -> bytes:
        rows = (con.execute(f"SELECT {columns} FROM {name} ORDER BY 1, 2") for name, columns in _DUMP_COLUMNS.items())
        return msgspec.json.encode([_DUMP_VERSION, *(cursor.fetchall() for cursor in rows)])

    return control.read(work)


def restore_control_store(control: ControlStore, content: bytes) -> None:
    """Replace the control store's content with a dump, in one transaction. A damaged file is moved aside first.

    Raises:
        BadInput: If the dump is malformed or has a different schema version.
    """
    try:
        copy = msgspec.json.decode(content, type=ControlDump)
    except JSON_ERRORS:
        raise BadInput("the copy of the control store cannot be read") from None
    if copy.schema != _DUMP_VERSION:
        raise BadInput(
            f"the copy of the control store has schema {copy.schema}, but this version requires {_DUMP_VERSION}"
        )

    def work(con: sqlite3.Connection) -> None:
        con.execute("PRAGMA defer_foreign_keys = ON")
        for name, columns in _DUMP_COLUMNS.items():
            con.execute(f"DELETE FROM {name}")
            placeholders = ", ".join("?" for _ in columns.split(","))
            con.executemany(f"INSERT INTO {name} ({columns}) VALUES ({placeholders})", getattr(copy, name))

    try:
        control.write(work)
    except CorruptFileError:
        kept = damaged_files.keep(control.path, "the control store was corrupt and was restored from a copy")
        with suppress(FileNotFoundError):
            Path(f"{control.path}-wal").replace(f"{kept}-wal")
        Path(f"{control.path}-shm").unlink(missing_ok=True)
        control.path.unlink()
        control.write(work)


def replace_control_store(control: ControlStore, content: bytes) -> list[Path]:
    """Restore a dump while servers are running, and return the file that keeps the previous content, if any."""
    kept = []
    with suppress(CorruptFileError):
        if (previous := dump_control_store(control)) not in (
            content,
            msgspec.json.encode(ControlDump(_DUMP_VERSION)),
        ):
            kept.append(damaged_files.name_kept_file(control.path, ".replaced-"))
            restore_control_store(ControlStore(kept[0]), previous)
    restore_control_store(control, content)
    # Servers reload when the counter changes, and the restored value might equal the one that they know.
    control.write(lambda con: set_setting(con, _CHANGE_COUNTER_KEY, str(time.time_ns() // 1000)))
    return kept
