"""Access to the DuckDB file: `Store` opens it, runs one transaction and closes it again.

DuckDB locks out all other processes while the file is open for writing, so no process keeps it open. Slow work is
prepared in an in-memory database (`staging_connection`), and the file is locked only for the final transaction.
"""

import copy
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import BinaryIO, Self

import duckdb
import filelock
import structlog
from duckdb import DuckDBPyConnection

from featurestore.store.engine import migrations, recovery, rollback_journal
from pipeline.errors import BadInput, ColocationError, CorruptFileError, PermanentError, TemporaryError
from pipeline.file_io import atomic_write
from pipeline.process.cpu_limit import available_cpus
from pipeline.retry import retry_while_locked

#: Transactions that lock the file for longer than this are logged.
MAX_LOCK_TIME = timedelta(seconds=2)
#: A writer that has waited this long for read-only connections continues on a copy of the file.
MAX_READ_TIME = timedelta(seconds=30)
#: Pause between consecutive transactions, so that waiting processes, which poll ten times a second, get the lock.
YIELD_DELAY_S = 0.05

_log = structlog.get_logger(__name__)

# Errors caused by the environment, such as a full disk, and not by a statement.
_ENVIRONMENT_ERRORS = (duckdb.OperationalError, duckdb.FatalException)

# The file lock belongs to the process. A second handle in this process would not be blocked, and closing it would
# release the first handle's lock. Threads therefore also take one of these locks, keyed by the real path.
_FILE_LOCKS: dict[str, threading.Lock] = {}
_FILE_LOCKS_GUARD = threading.Lock()


#: Default number of DuckDB threads per connection.
_DEFAULT_THREADS = min(4, available_cpus())

#: Setting the limit, even to the same value, makes DuckDB return cached memory to the operating system.
_SET_MEMORY_LIMIT = "SET memory_limit = '1GB'"
#: A shorter transaction leaves little cached memory, which the next one would have to request again.
_MIN_RELEASE_S = 0.25
#: Settings restored whenever a staging connection is reused. The progress bar would write to standard output.
_RESET_SETTINGS = f"{_SET_MEMORY_LIMIT}; SET TimeZone = 'UTC'; SET enable_progress_bar = false"


@contextmanager
def staging_connection(spill: Path | None = None, threads: int = _DEFAULT_THREADS) -> Iterator[DuckDBPyConnection]:
    """Yield a connection to an in-memory DuckDB database, with the time zone set to UTC.

    Databases are pooled, because creating one takes longer than a short transaction. Temporary tables are dropped
    when the block exits. `spill` is the directory for data that exceeds the memory limit.

    Raises:
        PermanentError: If memory or disk space runs out.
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
            "store", "out_of_memory", f"failed to stage data for the store: {_first_line(error)}"
        ) from error
    except _ENVIRONMENT_ERRORS as error:
        where = f" in {spill}" if spill is not None else ""
        raise PermanentError(
            "store", "io", f"failed to stage data for the store{where}: {_first_line(error)}"
        ) from error


@contextmanager
def single_threaded(con: DuckDBPyConnection) -> Iterator[None]:
    """Limit a connection to one thread within the block.

    In a parallel insert, each thread starts its own row group. Recompressing the partial groups at commit takes
    longer than the insert itself.
    """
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
    """A small pool of idle in-memory databases, keyed by spill directory.

    A forked child starts with an empty pool. It must not close the inherited databases, because closing waits for
    threads that exist only in the parent.
    """

    _MAX_IDLE = 2

    def __init__(self) -> None:
        self._idle: list[tuple[Path | None, DuckDBPyConnection]] = []
        self._lock = threading.Lock()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset_after_fork)

    def acquire(self, spill: Path | None) -> DuckDBPyConnection | None:
        """Take an idle in-memory database that uses this directory for temporary files, or return None."""
        with self._lock:
            for index, (directory, database) in enumerate(self._idle):
                if directory == spill:
                    del self._idle[index]
                    return database
        return None

    def release(self, spill: Path | None, database: DuckDBPyConnection) -> None:
        """Keep an in-memory database for reuse, or close it if it has written temporary files, to delete them."""
        if spill is not None and spill.exists():
            database.close()
            return
        with self._lock:
            self._idle.insert(0, (spill, database))
            excess = self._idle[self._MAX_IDLE :]
            self._idle = self._idle[: self._MAX_IDLE]
        for _, evicted in excess:
            evicted.close()

    def _reset_after_fork(self) -> None:
        self._parents = self._idle
        self._idle = []
        self._lock = threading.Lock()


_staging_pool = _StagingPool()


class FileHeaders:
    """Context manager that detects whether another process commits while this one opens a DuckDB file.

    DuckDB 2.0.1 reads the headers before it takes the file lock. If another process commits in between, DuckDB
    continues from the old state, which loses that commit and reads freed blocks. Every state changes the
    headers, so comparing them detects the race.

    Leaving the block closes the file, which releases any lock that this process has on it.

    Attributes:
        descriptor: The file, open for reading, or -1 if it cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> Self:
        try:
            self.descriptor = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError, AttributeError:  # DuckDB will report a clearer error; Windows lacks these flags
            self.descriptor = -1
        self._before = self._read()
        return self

    def __exit__(self, *_: object) -> None:
        if self.descriptor >= 0:
            os.close(self.descriptor)

    def changed(self) -> bool:
        """Return whether the DuckDB file's headers changed since entry, or the file was replaced."""
        with suppress(OSError):
            if not os.path.samestat(os.fstat(self.descriptor), self._path.stat()):
                return True
        return self._read() != self._before

    def _read(self) -> bytes:
        try:
            return os.pread(self.descriptor, rollback_journal.HEADER_BYTES, 0) if self.descriptor >= 0 else b""
        except OSError:  # it is a directory
            return b""


class _MigrationRequired(Exception):
    """The DuckDB file has an old schema, which must be migrated before the file can be read."""


class Store:
    """A DuckDB file, which is created and migrated on first use.

    A store keeps nothing open between calls. It can be shared between threads and passed to child processes.
    `deadline` is how long to wait while another process has the file locked.
    """

    def __init__(self, path: Path, deadline: timedelta = timedelta(seconds=30)) -> None:
        self.path = Path(path)
        self.deadline = deadline
        self._con: DuckDBPyConnection | None = None

    @property
    def spill_directory(self) -> Path:
        """The directory, next to the database file, to which DuckDB writes data that exceeds its memory limit."""
        return self.path.with_name(f"{self.path.name}.tmp")

    @property
    def slice_directory(self) -> Path:
        """The directory, next to the database file, that holds the fitted slices of all clusters."""
        path = self.path.resolve()  # every symbolic link to the store must lead to the same directory
        return path.with_name(f"{path.name}.slices")

    def write[T](self, work: Callable[[DuckDBPyConnection], T], prepared: DuckDBPyConnection | None = None) -> T:
        """Run a function in one transaction and return its result. Any exception rolls the transaction back.

        Args:
            work: Function that receives the connection. It can refer to the store's tables by unqualified names.
            prepared: Staging connection to use, so that `work` can read its temporary tables.

        Raises:
            BadInput: If the file is not a valid store.
            CorruptFileError: If the file is damaged.
            TemporaryError: If the file is still locked when the deadline passes.
        """
        return self._transact(prepared or self._con, work, read_only=False)

    def write_each(self, works: Iterable[Callable[[DuckDBPyConnection], object]]) -> None:
        """Run each function in its own transaction, pausing in between so that other processes get the lock."""
        for work in works:
            self.write(work)
            time.sleep(YIELD_DELAY_S)

    def read[T](self, work: Callable[[DuckDBPyConnection], T], prepared: DuckDBPyConnection | None = None) -> T:
        """Run a function in one read-only transaction, which can overlap with other readers. Raises like `write`.

        `work` must return values or Arrow tables, not relations or cursors, because the file is closed afterwards.
        It can write to another database of the connection `prepared`.
        """
        return self._transact(prepared or self._con, work, read_only=True)

    def verify(self) -> None:
        """Read all stored data to find damage, one table per transaction. Raises like `write`."""
        for table in self.read(recovery.list_tables):
            self.read(partial(recovery.verify_table, table=table))

    @contextmanager
    def exclude_writers(self) -> Iterator[BinaryIO]:
        """Wait until no process writes, and keep it so. Yield the open file, which is not checked for damage.

        Raises:
            TemporaryError: If the file is still locked when the deadline passes.
        """
        until = time.monotonic() + self.deadline.total_seconds()
        with self._thread_lock(until), self._copy_lock(), ExitStack() as stack:

            def lock() -> BinaryIO:
                rollback_journal.finish_write(self.path)  # The awaited writer may have crashed.
                return stack.enter_context(recovery.exclude_writers(self.path))

            yield retry_while_locked(until)(lock)

    @contextmanager
    def session(self, threads: int = _DEFAULT_THREADS) -> Iterator[Store]:
        """Yield a `Store` for the same file that reuses one DuckDB connection, for many calls from one thread.

        The file is still opened and closed for each call.
        """
        with staging_connection(self.spill_directory, threads) as con:
            yield self.through(con)

    def through(self, con: DuckDBPyConnection) -> Store:
        """Return a `Store` for the same file whose calls use a connection, as if each got it as `prepared`."""
        clone = copy.copy(self)
        clone._con = con
        return clone

    def _transact[T](
        self, prepared: DuckDBPyConnection | None, work: Callable[[DuckDBPyConnection], T], *, read_only: bool
    ) -> T:
        until = time.monotonic() + self.deadline.total_seconds()
        # The lock comes first, so that waiting threads do not each create a staging database.
        connection = staging_connection(self.spill_directory) if prepared is None else nullcontext(prepared)
        with self._thread_lock(until), connection as con:
            try:
                if not self.path.exists():
                    with suppress(OSError):  # A journal would belong to a file that was moved away.
                        recovery.journal_path(self.path).unlink()
                    migrations.create_store(self.path)
                elif not (self.path.is_file() or self.path.is_dir()):  # opening a pipe would block
                    raise BadInput(f"{self.path}: is a pipe or a device, not a DuckDB file")
                try:
                    return self._run_attached(con, work, until, read_only=read_only)
                except _MigrationRequired:
                    self._run_attached(con, lambda _: None, until, read_only=False)
                    return self._run_attached(con, work, until, read_only=read_only)
            except duckdb.Error as error:
                if recovery.is_damage(error):
                    problem = f"corrupt DuckDB database ({_first_line(error)})"
                    raise CorruptFileError(f"{self.path}: {problem}; {recovery.RESTORE_ADVICE}") from error
                if isinstance(error, duckdb.IOException):
                    raise _translate_error(self.path, error) from error
                if isinstance(error, duckdb.OutOfMemoryException):
                    raise PermanentError("store", "out_of_memory", f"{self.path}: {_first_line(error)}") from error
                if isinstance(error, _ENVIRONMENT_ERRORS):  # for example, the disk is full at commit
                    raise PermanentError("store", "io", f"{self.path}: {_first_line(error)}") from error
                raise

    def _run_attached[T](
        self, con: DuckDBPyConnection, work: Callable[[DuckDBPyConnection], T], until: float, *, read_only: bool
    ) -> T:
        with self._wait_and_attach(con, until, read_only):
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

    def _wait_and_attach(self, con: DuckDBPyConnection, until: float, read_only: bool) -> ExitStack:
        awaited = self.path.stat()
        try:
            return retry_while_locked(until)(self._attach, con, read_only)
        except TemporaryError:
            if read_only or self.deadline < MAX_READ_TIME:
                raise
        self._leave_readers_behind(awaited)
        until = time.monotonic() + self.deadline.total_seconds()
        return retry_while_locked(until)(self._attach, con, read_only)

    def _leave_readers_behind(self, awaited: os.stat_result) -> None:
        """Replace the file by a copy. Read-only connections keep the original, with the data that it has now.

        Raises:
            TemporaryError: If a writer has the file open, or there is no space for the copy.
        """
        path = self.path.resolve()
        try:
            with self._copy_lock():
                if not os.path.samestat(awaited, path.stat()):  # Another waiting process was faster.
                    return
                with recovery.exclude_writers(path) as source, atomic_write(path, sync=True) as target:
                    shutil.copyfileobj(source, target, 1 << 20)
                    shutil.copymode(path, target.name)
        except OSError, TemporaryError:
            raise self._locked_error() from None
        _log.warning("a read-only connection held the store and now sees old data; use colocate sql", path=str(path))

    def _copy_lock(self) -> filelock.BaseFileLock:
        """Return the lock of those who copy or replace the file, whom its shared lock does not keep apart."""
        path = self.path.resolve()
        return filelock.FileLock(path.with_name(f".{path.name}.lock"))

    def _attach(self, con: DuckDBPyConnection, read_only: bool) -> ExitStack:
        """Attach the DuckDB file under the name ``store``, and return a context manager that detaches it.

        Raises:
            TemporaryError: If another process has the file locked or has just changed it.
        """
        rollback_journal.finish_write(self.path)
        if recovery.log_path(self.path).exists():
            try:
                with suppress(OSError):  # DuckDB reports what matters, such as missing permissions
                    recovery.recover_log(self.path)
            except TemporaryError:
                raise self._locked_error() from None
        with ExitStack() as stack:
            # The headers must stay open until DETACH, because closing them releases the lock.
            headers = stack.enter_context(FileHeaders(self.path))
            try:
                # DuckDB takes the start of a relative path such as "a:b/c" for the name of an extension.
                path = str(self.path.absolute())
                con.execute("ATTACH ? AS store (READ_ONLY)" if read_only else "ATTACH ? AS store", [path])
            except duckdb.Error as error:
                if recovery.is_locked(error) or headers.changed():
                    raise self._locked_error() from None
                if "replaying WAL" in str(error) and not recovery.is_damage(error):
                    advice = f"make its directory writable, or move {recovery.log_path(self.path)} away"
                    raise BadInput(f"{self.path}: {_first_line(error)}; {advice}") from error
                raise
            if headers.changed():
                con.execute("DETACH store")
                raise self._locked_error()
            stack.callback(rollback_journal.finish_write, self.path)
            stack.callback(self._detach, con, time.monotonic())
            if not read_only and headers.descriptor >= 0:
                with suppress(OSError):  # DuckDB reports a full disk, unless the transaction still fits
                    rollback_journal.save_blocks(con, self.path, headers.descriptor)
            return stack.pop_all()

    def _detach(self, con: DuckDBPyConnection, opened: float) -> None:
        con.execute("USE memory")
        con.execute("DETACH store")
        seconds = time.monotonic() - opened
        if seconds > _MIN_RELEASE_S:
            con.execute(_SET_MEMORY_LIMIT)
        if seconds > MAX_LOCK_TIME.total_seconds():
            _log.info("slow store transaction", path=str(self.path), seconds=round(seconds, 2))

    @contextmanager
    def _thread_lock(self, until: float) -> Iterator[None]:
        with _FILE_LOCKS_GUARD:
            lock = _FILE_LOCKS.setdefault(os.path.realpath(self.path), threading.Lock())
        if not lock.acquire(timeout=max(0.0, until - time.monotonic())):
            raise self._locked_error()
        try:
            yield
        finally:
            lock.release()

    def _locked_error(self) -> TemporaryError:
        waited = f"{self.deadline.total_seconds():g} s"
        problem = f"{self.path}: locked by another process for longer than {waited}"
        return TemporaryError("store", "locked", f"{problem}; close any DuckDB session on it, and use colocate sql")


def _roll_back(con: DuckDBPyConnection) -> None:
    try:
        con.execute("ROLLBACK")
    except duckdb.Error:  # a fatal error has already ended the transaction; report that error
        _log.debug("nothing to roll back")


def _first_line(error: Exception) -> str:
    """Return the first line of an error, followed by the original error if DuckDB includes one."""
    first, _, rest = str(error).partition("\n")
    cause = rest.partition("Original error: ")[2].partition("\n")[0]
    return f"{first.rstrip()} {cause}" if cause else first


def _translate_error(path: Path, error: duckdb.Error) -> ColocationError:
    if path.is_dir():
        return BadInput(f"{path}: is a directory, not a DuckDB file")
    if not path.parent.is_dir():
        return BadInput(f"{path}: directory {path.parent} does not exist")
    text = _first_line(error)
    if "not a valid DuckDB database" in text:
        return CorruptFileError(f"{path}: not a DuckDB database; correct store.path, {recovery.RESTORE_ADVICE}")
    if "Permission denied" in text or "Read-only file system" in text or "Cannot open file" in text:
        return BadInput(f"{path}: cannot be opened for writing ({text})")
    return PermanentError("store", "io", f"{path}: {text}")


@dataclass(frozen=True, slots=True)
class StagedBatch:
    """Metadata of collected rows that wait in a temporary table to be merged into the store.

    `complete` is true if the rows list all objects of their kind, so that missing ones count as deleted.
    """

    cluster: str
    at: datetime
    complete: bool


#: Merges the staged batch into its table and returns the number of rows inserted, updated or deleted.
Merge = Callable[[DuckDBPyConnection, StagedBatch], int]


def execute_counting(con: DuckDBPyConnection, statement: str, values: Sequence[object] | Mapping[str, object]) -> int:
    """Run a statement and return the number of rows that it inserted, updated or deleted."""
    row = con.execute(statement, values).fetchone()
    return int(row[0]) if row is not None else 0
