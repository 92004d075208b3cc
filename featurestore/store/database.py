"""The one helper that opens the DuckDB file: open, one transaction, close, with retry.

DuckDB admits one process while the file is open for writing, so nobody keeps it open: work that takes long prepares
outside (`staging`) and holds the file for one transaction only, `HOLD` at most; a longer hold is logged.

Whether a DuckDB file changed while it was being opened.

What all merges share: the batch that is staged, and the number of rows that a statement changed.
"""

import copy
import os
import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final, Self, TypeVar

import duckdb
import structlog
from duckdb import DuckDBPyConnection

from featurestore.store import migrations
from pipeline.errors import BadInput, ColocationError, CorruptFileError, PermanentError, TemporaryError

# The file's own header and the two of which the one with the higher number holds.
_HEADER_BYTES: Final = 3 * 4096


class FileHeaders:
    """The headers of the DuckDB file at *path* between entering and leaving; each checkpoint changes them.

    DuckDB (2.0.1) reads them as it asks what kind of file this is, before it has the lock. Where another process ends
    a transaction in between, it goes on from what was before: that transaction would be lost, and blocks be read that
    it freed. To leave closes the file, and with it gives away any lock that this process has on it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> Self:
        try:
            self._file = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:  # which DuckDB tells better
            self._file = -1
        self._before = self._read()
        return self

    def __exit__(self, *_: object) -> None:
        if self._file >= 0:
            os.close(self._file)

    def changed(self) -> bool:
        """Return whether they are others than on entering."""
        return self._read() != self._before

    def _read(self) -> bytes:
        try:
            return os.pread(self._file, _HEADER_BYTES, 0)
        except OSError:  # not open, or nothing that has content, such as a directory
            return b""


T = TypeVar("T")

#: No transaction should hold the file longer.
MAX_LOCK_TIME = timedelta(seconds=2)
#: Seconds for which the file is free after one of many parts: others ask for it ten times a second, and would find it
#: taken.
YIELD_DELAY_S = 0.05

_log = structlog.get_logger(__name__)

# What the machine and not a statement of ours is the reason of.
_ENVIRONMENT_ERRORS = (duckdb.OperationalError, duckdb.FatalException)
# Of a block whose checksum is wrong, as it is read: an error of no kind of its own.
_CORRUPT_MESSAGE = "Corrupt database file"

# The lock on the file belongs to the process and not to a handle, so that a second handle in this process would be
# let in, and closing it would give the first one's lock away: threads take turns here.
_FILE_LOCKS: dict[str, threading.Lock] = {}
_FILE_LOCKS_GUARD = threading.Lock()


#: Threads of a connection that is not asked to have fewer.
_DEFAULT_THREADS = min(4, os.cpu_count() or 1)

#: DuckDB gives what its allocator keeps back to the system when this is set, be it as it was: in a quarter of a
#: millisecond, where a scan of a hundred million rows has left 800 MB.
_SET_MEMORY_LIMIT = "SET memory_limit = '1GB'"
#: What holds for each staging, whatever the work before it set; the bar would go to stdout, unasked.
_RESET_SETTINGS = f"{_SET_MEMORY_LIMIT}; SET TimeZone = 'UTC'; SET enable_progress_bar = false"


@contextmanager
def staging_connection(spill: Path | None = None, threads: int = _DEFAULT_THREADS) -> Iterator[DuckDBPyConnection]:
    """Yield a connection to an in-memory DuckDB in UTC to prepare work in; what exceeds its memory goes to *spill*.

    To make one takes longer than a short transaction, so one that was left in order is used again, by one at a time;
    what the connection held is gone by then. It works in so many *threads*.
    """
    try:
        database = _staging_pool.acquire(spill) or _connect_in_memory(spill)
        try:
            with database.cursor() as con:
                con.execute(f"{_RESET_SETTINGS}; SET threads = {threads}")
                yield con
        except BaseException:
            database.close()
            raise
        _staging_pool.release(spill, database)
    except duckdb.OutOfMemoryException as error:
        raise PermanentError(
            "store", "out_of_memory", f"preparing what is to be stored: {_first_line(error)}"
        ) from error
    except _ENVIRONMENT_ERRORS as error:
        where = f" in {spill}" if spill is not None else ""
        raise PermanentError("store", "io", f"preparing what is to be stored{where}: {_first_line(error)}") from error


@contextmanager
def single_threaded(con: DuckDBPyConnection) -> Iterator[None]:
    """Let *con* write by one thread: of several each begins a row group, and those that are not whole are compressed
    again when the transaction ends, which takes longer than all else of it."""
    [[threads]] = con.execute("SELECT current_setting('threads')").fetchall()
    con.execute("SET threads = 1")
    try:
        yield
    finally:
        con.execute(f"SET threads = {threads}")


def _connect_in_memory(spill: Path | None) -> DuckDBPyConnection:
    return duckdb.connect(
        ":memory:",
        config={
            "autoinstall_known_extensions": "false",
            "temp_directory": str(spill) if spill is not None else "",
        },
    )


class _StagingPool:
    """In-memory databases that nobody uses, the last few by where they spill. A child process begins with none: the
    threads of these are not in it, and to close one would wait for them."""

    _MAX_IDLE = 2

    def __init__(self) -> None:
        self._idle: list[tuple[Path | None, DuckDBPyConnection]] = []
        self._lock = threading.Lock()
        os.register_at_fork(after_in_child=self._reset_after_fork)

    def acquire(self, spill: Path | None) -> DuckDBPyConnection | None:
        """Return one that spills to *spill*, which is the caller's from then on; None where there is none."""
        with self._lock:
            for at, (where, database) in enumerate(self._idle):
                if where == spill:
                    del self._idle[at]
                    return database
        return None

    def release(self, spill: Path | None, database: DuckDBPyConnection) -> None:
        """Keep *database*, unless it has spilled: what it wrote goes when it is closed."""
        if spill is not None and spill.exists():
            database.close()
            return
        with self._lock:
            self._idle.insert(0, (spill, database))
            rest, self._idle = self._idle[self._MAX_IDLE :], self._idle[: self._MAX_IDLE]
        for _, each in rest:
            each.close()

    def _reset_after_fork(self) -> None:
        self._parents, self._idle, self._lock = self._idle, [], threading.Lock()


_staging_pool = _StagingPool()


class _MigrationRequired(Exception):
    """The file is to be migrated before it can be read."""


class Store:
    """The DuckDB file at *path*, which is created and migrated when it is first used.

    *deadline* is how long to wait for the file while another process holds it. A store holds nothing between calls,
    may be shared by threads, and is handed to a child process as it is.
    """

    def __init__(self, path: Path, deadline: timedelta = timedelta(seconds=30)) -> None:
        self.path = Path(path)
        self.deadline = deadline
        self._con: DuckDBPyConnection | None = None
        self._keeping = False

    @property
    def spill_directory(self) -> Path:
        """Where prepared work goes that exceeds memory: beside the file, as DuckDB itself has it."""
        return self.path.with_name(f"{self.path.name}.tmp")

    def write(self, work: Callable[[DuckDBPyConnection], T], prepared: DuckDBPyConnection | None = None) -> T:
        """Do *work* in one transaction and return what it returns; on any exception nothing of it stays.

        The tables of the store are found by their bare names. *prepared* is a `staging` connection whose temporary
        tables the work reads. Raises `BadInput` where the file is no store and `Temporary` when the deadline passes.
        """
        if prepared is not None:
            return self._transact(prepared, work, read_only=False)
        with self._connection() as con:
            return self._transact(con, work, read_only=False)

    def write_each(self, works: Iterable[Callable[[DuckDBPyConnection], object]]) -> None:
        """Do each of *works* in a transaction of its own, as `write`; for a moment after it the file is others'."""
        for work in works:
            self.write(work)
            time.sleep(YIELD_DELAY_S)

    def read(self, work: Callable[[DuckDBPyConnection], T]) -> T:
        """Do *work* in one read-only transaction, beside other readers; otherwise as `write`.

        *work* returns values or Arrow tables, never a relation or a cursor: the file is closed afterwards.
        """
        with self._connection() as con:
            return self._transact(con, work, read_only=True)

    @contextmanager
    def session(self, threads: int = _DEFAULT_THREADS) -> Iterator["Store"]:
        """Yield the same store for the many calls of one thread, which share one connection to prepare work in.

        To make that takes longer than a short transaction. The file is opened and closed at each call nevertheless.
        DuckDB works on each call in so many *threads*.
        """
        with staging_connection(self.spill_directory, threads) as con:
            same = copy.copy(self)
            same._con = con
            yield same

    def keeping(self) -> "Store":
        """Return the same store, which gives no memory back to the system after each call: the heap is that of all
        threads, and those that work beside it would have to get each page anew."""
        same = copy.copy(self)
        same._keeping = True
        return same

    def _connection(self) -> AbstractContextManager[DuckDBPyConnection]:
        return staging_connection(self.spill_directory) if self._con is None else nullcontext(self._con)

    def _transact(self, con: DuckDBPyConnection, work: Callable[[DuckDBPyConnection], T], *, read_only: bool) -> T:
        until = time.monotonic() + self.deadline.total_seconds()
        with self._thread_lock(until):
            try:
                if not self.path.exists():
                    migrations.create_store(self.path)
                elif not (self.path.is_file() or self.path.is_dir()):  # to open a pipe would wait for its other end
                    raise BadInput(f"{self.path}: is a pipe or a device, not a DuckDB file")
                try:
                    return self._run_attached(con, work, until, read_only=read_only)
                except _MigrationRequired:
                    self._run_attached(con, lambda _: None, until, read_only=False)
                    return self._run_attached(con, work, until, read_only=read_only)
            except duckdb.IOException as error:
                raise _translate_error(self.path, error) from error
            except duckdb.OutOfMemoryException as error:
                raise PermanentError("store", "out_of_memory", f"{self.path}: {_first_line(error)}") from error
            except _ENVIRONMENT_ERRORS as error:  # such as a disk that is full when the transaction commits
                raise PermanentError("store", "io", f"{self.path}: {_first_line(error)}") from error
            except duckdb.Error as error:
                if not _first_line(error).startswith(_CORRUPT_MESSAGE):
                    raise
                raise _translate_error(self.path, error) from error

    def _run_attached(
        self, con: DuckDBPyConnection, work: Callable[[DuckDBPyConnection], T], until: float, *, read_only: bool
    ) -> T:
        with self._open(con, until, read_only):
            con.execute("USE store")
            if not migrations.migrate(con, self.path, read_only=read_only):
                raise _MigrationRequired
            con.execute("BEGIN")
            try:
                result = work(con)
                con.execute("COMMIT")
            except BaseException:
                _roll_back(con)
                raise
            return result

    @contextmanager
    def _open(self, con: DuckDBPyConnection, until: float, read_only: bool) -> Iterator[None]:
        """Have the file in *con* as ``store``, as it is."""
        pause = 0.005
        while True:
            with FileHeaders(self.path) as headers:  # not closed before the file is: that would give the lock away
                if self._attach(con, read_only, headers):
                    opened = time.monotonic()
                    try:
                        yield
                    finally:
                        self._detach(con, opened)
                    return
            if time.monotonic() + pause > until:
                raise self._locked_error()
            time.sleep(random.uniform(pause / 2, pause))
            pause = min(pause * 1.5, 0.1)

    def _attach(self, con: DuckDBPyConnection, read_only: bool, headers: FileHeaders) -> bool:
        """Return whether the file is attached; it is not while another process has it or has just had it."""
        try:
            con.execute("ATTACH ? AS store (READ_ONLY)" if read_only else "ATTACH ? AS store", [str(self.path)])
        except duckdb.Error as error:
            if "Could not set lock" in str(error) or headers.changed():
                return False
            raise
        if headers.changed():
            con.execute("DETACH store")
            return False
        return True

    def _detach(self, con: DuckDBPyConnection, opened: float) -> None:
        con.execute("USE memory")
        con.execute("DETACH store")
        held = time.monotonic() - opened
        if not self._keeping:
            con.execute(_SET_MEMORY_LIMIT)
        if held > MAX_LOCK_TIME.total_seconds():
            _log.warning("store held long", path=str(self.path), seconds=round(held, 2))

    @contextmanager
    def _thread_lock(self, until: float) -> Iterator[None]:
        with _FILE_LOCKS_GUARD:
            turn = _FILE_LOCKS.setdefault(os.path.realpath(self.path), threading.Lock())
        if not turn.acquire(timeout=max(0.0, until - time.monotonic())):
            raise self._locked_error()
        try:
            yield
        finally:
            turn.release()

    def _locked_error(self) -> TemporaryError:
        waited = f"{self.deadline.total_seconds():g} s"
        return TemporaryError("store", "locked", f"{self.path}: held by another process for longer than {waited}")


def _roll_back(con: DuckDBPyConnection) -> None:
    try:
        con.execute("ROLLBACK")
    except duckdb.Error:  # a fatal error has ended the transaction already; the first error is what counts
        _log.debug("nothing to roll back")


def _first_line(error: Exception) -> str:
    """Return the first line of an error, and its cause where that stands behind it, as of a file that is closed."""
    first, _, rest = str(error).partition("\n")
    cause = rest.partition("Original error: ")[2].partition("\n")[0]
    return f"{first.rstrip()} {cause}" if cause else first


def _translate_error(path: Path, error: duckdb.Error) -> ColocationError:
    if path.is_dir():
        return BadInput(f"{path}: is a directory, not a DuckDB file")
    if not path.parent.is_dir():
        return BadInput(f"{path}: no such directory as {path.parent}")
    text = _first_line(error)
    if "not a valid DuckDB database" in text:
        return BadInput(f"{path}: not a DuckDB database")
    if "Could not read enough bytes" in text or "Corrupt" in text:
        return CorruptFileError(f"{path}: a damaged DuckDB database ({text})")
    if "Permission denied" in text or "Read-only file system" in text or "Cannot open file" in text:
        return BadInput(f"{path}: cannot be opened for writing ({text})")
    return PermanentError("store", "io", f"{path}: {text}")


@dataclass(frozen=True, slots=True)
class StagedBatch:
    """A batch that is staged: of *cluster*, as it was at *at*; *whole* as in `pipeline.records.Batch`."""

    cluster: str
    at: datetime
    complete: bool


#: Merge the staged batch; returns the number of rows that are new, changed or gone.
Merge = Callable[[DuckDBPyConnection, StagedBatch], int]


def execute_counting(con: DuckDBPyConnection, statement: str, values: dict[str, object]) -> int:
    """Run *statement* and return how many rows it inserted, updated or deleted."""
    row = con.execute(statement, values).fetchone()
    return int(row[0]) if row is not None else 0
