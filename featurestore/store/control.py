"""The control store: what was asked for, by many small writers, in SQLite with a write-ahead log.

The same shape of helper as `featurestore.store.database`: open, one transaction, close.

Items of a tree in the control store: each has a path, and exists under its parent alone.

Functions of one connection, for `Control.write` and `Control.read`: whoever checks and changes in one of these does
both in one transaction, so that of two writers the later one sees what the earlier one did.

The control store as one document, for replicas that only read it: every row, as it stands.
"""

import json
import random
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from featurestore.store import migrations
from pipeline.errors import JSON_ERRORS, BadInput, ColocationError, PermanentError, TemporaryError

T = TypeVar("T")

_MIGRATIONS_FOLDER = "control"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class RevisionConflictError(ColocationError):
    """A document was changed by somebody else since it was read."""


class ControlStore:
    """The SQLite file at *path*, which is created and migrated when it is first used.

    *deadline* is how long to wait while others write. Holds nothing between calls; may be shared by threads.
    """

    def __init__(self, path: Path, deadline: timedelta = timedelta(seconds=10)) -> None:
        self.path = Path(path)
        self.deadline = deadline

    def write(self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Do *work* in one transaction and return what it returns; on any exception nothing of it stays.

        Raises `BadInput` where the file is no control store and `Temporary` when the deadline passes.
        """
        return self._transact(work, "BEGIN IMMEDIATE")

    def read(self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Do *work* on one consistent state, beside writers; otherwise as `write`."""
        return self._transact(work, "BEGIN")

    def _transact(self, work: Callable[[sqlite3.Connection], T], begin: str) -> T:
        until = time.monotonic() + self.deadline.total_seconds()
        pause = 0.005
        while True:
            try:
                with closing(self._open(until)) as con:
                    self._migrate(con)
                    con.execute(begin)
                    try:
                        result = work(con)
                        con.execute("COMMIT")
                    except BaseException:
                        if con.in_transaction:
                            con.execute("ROLLBACK")
                        raise
                    return result
            except sqlite3.OperationalError as error:
                # SQLite's own waiting does not cover the change to a write-ahead log and stale reads.
                if not _is_busy(error):
                    raise self._translate_error(error) from error
                if time.monotonic() + pause > until:
                    waited = f"{self.deadline.total_seconds():g} s"
                    raise TemporaryError(
                        "control", "locked", f"{self.path}: locked for longer than {waited}"
                    ) from error
            except sqlite3.DatabaseError as error:
                raise self._translate_error(error) from error
            time.sleep(random.uniform(pause / 2, pause))
            pause = min(pause * 1.5, 0.1)

    def _open(self, until: float) -> sqlite3.Connection:
        con = sqlite3.connect(self.path, timeout=max(0.0, until - time.monotonic()), isolation_level=None)
        try:
            con.execute("PRAGMA journal_mode = WAL")
            con.execute("PRAGMA foreign_keys = ON")
        except BaseException:
            con.close()
            raise
        return con

    def _migrate(self, con: sqlite3.Connection) -> None:
        newest = migrations.latest_version(_MIGRATIONS_FOLDER)
        [at] = con.execute("PRAGMA user_version").fetchone()
        if at == newest:
            return
        con.execute("BEGIN IMMEDIATE")
        try:
            [at] = con.execute("PRAGMA user_version").fetchone()  # another process may have been faster
            if at > newest:
                raise BadInput(f"{self.path}: written by a newer version (schema {at}, this one knows {newest})")
            for number, script in migrations.load_scripts(_MIGRATIONS_FOLDER):
                if number > at:
                    for statement in _split_statements(script):
                        con.execute(statement)
                    con.execute(f"PRAGMA user_version = {number:d}")
            con.execute("COMMIT")
        except BaseException:
            if con.in_transaction:
                con.execute("ROLLBACK")
            raise

    def _translate_error(self, error: sqlite3.DatabaseError) -> ColocationError:
        if self.path.is_dir():
            return BadInput(f"{self.path}: is a directory, not an SQLite file")
        if not self.path.parent.is_dir():
            return BadInput(f"{self.path}: no such directory as {self.path.parent}")
        text = str(error)
        if "not a database" in text:
            return BadInput(f"{self.path}: not an SQLite database")
        if "malformed" in text:
            return BadInput(f"{self.path}: a damaged SQLite database")
        if "unable to open" in text or "readonly" in text:
            return BadInput(f"{self.path}: cannot be opened for writing")
        return PermanentError("control", "io", f"{self.path}: {text}")


def _is_busy(error: sqlite3.OperationalError) -> bool:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)


def _split_statements(script: str) -> Iterator[str]:
    """Split *script* where a statement is complete: executescript would commit the transaction around it."""
    statement = ""
    for part in script.splitlines(keepends=True):
        statement += part
        if sqlite3.complete_statement(statement):
            yield statement
            statement = ""


@dataclass(frozen=True, slots=True)
class Document:
    """One thing that was asked for; *revision* grows by one with each change."""

    kind: str
    name: str
    body: Any
    updated: datetime
    revision: int


def put_document(
    con: sqlite3.Connection, kind: str, name: str, body: object, at: datetime, *, expected: int | None = None
) -> int:
    """Write a document and return its new revision.

    *expected* is the revision that was read, 0 for none: raises `Conflict` where it is another by now.
    """
    known = get_document(con, kind, name)
    revision = 0 if known is None else known.revision
    if expected is not None and expected != revision:
        raise RevisionConflictError(f"{kind} {name}: changed meanwhile (revision {revision}, not {expected})")
    con.execute(
        """
        INSERT INTO documents (kind, name, body, updated, revision) VALUES (?, ?, ?, ?, ?)
        ON CONFLICT (kind, name) DO UPDATE
        SET body = excluded.body, updated = excluded.updated, revision = excluded.revision
        """,
        [kind, name, json.dumps(body, allow_nan=False), to_microseconds(at), revision + 1],
    )
    return revision + 1


def get_document(con: sqlite3.Connection, kind: str, name: str) -> Document | None:
    """Return the document, or None."""
    return next(_select_documents(con, "WHERE kind = ? AND name = ?", [kind, name]), None)


def list_documents(con: sqlite3.Connection, kind: str) -> list[Document]:
    """Return the documents of *kind*, in order of name."""
    return list(_select_documents(con, "WHERE kind = ? ORDER BY name", [kind]))


def delete_document(con: sqlite3.Connection, kind: str, name: str) -> bool:
    """Remove the document; returns whether there was one."""
    return con.execute("DELETE FROM documents WHERE kind = ? AND name = ?", [kind, name]).rowcount > 0


def to_microseconds(at: datetime) -> int:
    """Return *at* (aware) as the store keeps times."""
    return (at - _EPOCH) // timedelta(microseconds=1)


def _select_documents(con: sqlite3.Connection, where: str, values: list[str]) -> Iterator[Document]:
    for kind, name, body, updated, revision in con.execute(
        f"SELECT kind, name, body, updated, revision FROM documents {where}", values
    ):
        yield Document(kind, name, json.loads(body), _EPOCH + timedelta(microseconds=updated), revision)


def get_setting(con: sqlite3.Connection, key: str) -> str | None:
    """Return the value of a setting, or None."""
    row = con.execute("SELECT value FROM settings WHERE key = ?", [key]).fetchone()
    return None if row is None else str(row[0])


def set_setting(con: sqlite3.Connection, key: str, value: str) -> None:
    """Write a setting."""
    con.execute(
        "INSERT INTO settings VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value", [key, value]
    )


_CHANGE_COUNTER_KEY: Final = "resources.changes"


class ItemNotFoundError(ColocationError):
    """The item, or one of its parents, does not exist."""


class ItemConflictError(ColocationError):
    """The item exists already, or something else stands in the way of the change."""


@dataclass(frozen=True, slots=True)
class TreeItem:
    """One item: its *path*, and its *body* as plain JSON values."""

    path: str
    body: Any

    @property
    def name(self) -> str:
        """The last part of the path."""
        return self.path.rpartition("/")[2]


def add_item(con: sqlite3.Connection, parent: str, collection: str, path: str, body: object, at: datetime) -> None:
    """Create an item below *parent* ("" for none); raises `Missing` without the parent, `Taken` where it exists."""
    require_item(con, parent)
    if _item_exists(con, path):
        raise ItemConflictError(f"{path}: exists already")
    con.execute(
        "INSERT INTO resources (path, parent, collection, body, updated, revision) VALUES (?, ?, ?, ?, ?, 1)",
        [path, parent or None, collection, json.dumps(body, allow_nan=False), to_microseconds(at)],
    )
    _record_change(con)


def update_item(con: sqlite3.Connection, path: str, body: object, at: datetime, *, childless: bool) -> None:
    """Replace the body of an item; raises `Missing`, and with *childless* `Taken` where it has children."""
    require_item(con, path)
    if childless:
        _require_no_children(con, path)
    con.execute(
        "UPDATE resources SET body = ?, updated = ?, revision = revision + 1 WHERE path = ?",
        [json.dumps(body, allow_nan=False), to_microseconds(at), path],
    )
    _record_change(con)


def delete_item(con: sqlite3.Connection, path: str) -> None:
    """Delete an item; raises `Missing`, and `Taken` where it has children."""
    require_item(con, path)
    _require_no_children(con, path)
    con.execute("DELETE FROM resources WHERE path = ?", [path])
    _record_change(con)


def require_item(con: sqlite3.Connection, path: str) -> None:
    """Raise `Missing` where there is no item at *path*; "" is the root, which is always there."""
    if path and not _item_exists(con, path):
        raise ItemNotFoundError(f"{path}: does not exist")


def get_item(con: sqlite3.Connection, path: str) -> TreeItem:
    """Return one item; raises `Missing`."""
    found = next(_select_items(con, "path = ?", path), None)
    if found is None:
        raise ItemNotFoundError(f"{path}: does not exist")
    return found


def list_items(con: sqlite3.Connection, collection: str) -> list[TreeItem]:
    """Return the items of a collection, in order of their names."""
    return list(_select_items(con, "collection = ? ORDER BY path", collection))


def list_descendants(con: sqlite3.Connection, path: str) -> list[TreeItem]:
    """Return everything below *path* ("" for everything there is), parents before their children."""
    if not path:
        return list(_select_items(con, "path > ? ORDER BY path", ""))
    # "0" is the character that follows "/": a range, which the primary key answers.
    return list(_select_items(con, "path > ? AND path < ? ORDER BY path", f"{path}/", f"{path}0"))


def count_changes(con: sqlite3.Connection) -> int:
    """Return a number that grows with every change of any item."""
    return int(get_setting(con, _CHANGE_COUNTER_KEY) or 0)


def _record_change(con: sqlite3.Connection) -> None:
    set_setting(con, _CHANGE_COUNTER_KEY, str(count_changes(con) + 1))


def _item_exists(con: sqlite3.Connection, path: str) -> bool:
    return con.execute("SELECT 1 FROM resources WHERE path = ?", [path]).fetchone() is not None


def _require_no_children(con: sqlite3.Connection, path: str) -> None:
    child = con.execute("SELECT path FROM resources WHERE parent = ? ORDER BY path LIMIT 1", [path]).fetchone()
    if child is not None:
        raise ItemConflictError(
            f"{path}: has {child[0].removeprefix(path)[1:]} below it, which has to be deleted first"
        )


def _select_items(con: sqlite3.Connection, where: str, *values: str) -> Iterator[TreeItem]:
    for path, body in con.execute(f"SELECT path, body FROM resources WHERE {where}", values):
        yield TreeItem(path, json.loads(body))


_FOLDER_COPIED: Final = "control"


class _Dump(msgspec.Struct, array_like=True):
    schema: int
    settings: list[tuple[str, str]] = []
    documents: list[tuple[str, str, str, int, int]] = []
    resources: list[tuple[str, str | None, str, str, int, int]] = []


#: What is copied, in the order in which a parent comes before its children.
_DUMP_COLUMNS: Final = {
    "settings": "key, value",
    "documents": "kind, name, body, updated, revision",
    "resources": "path, parent, collection, body, updated, revision",
}


def dump_control_store(control: ControlStore) -> bytes:
    """Return all rows as JSON, the same bytes for the same rows; a store that is not there yet has none."""
    if not control.path.exists():
        return msgspec.json.encode(_Dump(migrations.latest_version(_FOLDER_COPIED)))

    def work(con: sqlite3.Connection) -> bytes:
        rows = (con.execute(f"SELECT {columns} FROM {name} ORDER BY 1, 2") for name, columns in _DUMP_COLUMNS.items())
        return msgspec.json.encode([migrations.latest_version(_FOLDER_COPIED), *(each.fetchall() for each in rows)])

    return control.read(work)


def restore_control_store(control: ControlStore, content: bytes) -> None:
    """Make the store hold the rows of *content* and no others, in one transaction.

    Raises `BadInput` where *content* is no such document or of another version, and as `Control.write` does.
    """
    try:
        copy = msgspec.json.decode(content, type=_Dump)
    except JSON_ERRORS:
        raise BadInput("the copy of the control store cannot be read") from None
    if copy.schema != (known := migrations.latest_version(_FOLDER_COPIED)):
        raise BadInput(f"the copy of the control store is of schema {copy.schema}, this version knows {known}")

    def work(con: sqlite3.Connection) -> None:
        con.execute("PRAGMA defer_foreign_keys = ON")
        for name, columns in _DUMP_COLUMNS.items():
            con.execute(f"DELETE FROM {name}")
            places = ", ".join("?" for _ in columns.split(","))
            con.executemany(f"INSERT INTO {name} ({columns}) VALUES ({places})", getattr(copy, name))

    control.write(work)
