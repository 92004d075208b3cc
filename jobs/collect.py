"""The collection job, which queries every configured source and writes the results to the store.

Sources are collected independently, so a failing source does not affect the others. The job is idempotent and can run
concurrently with itself, because each watermark advances in the same transaction as its rows.
"""

import fcntl
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import structlog
from duckdb import DuckDBPyConnection

from featurestore.store import decision_spool, ingest, queries
from featurestore.store.database import Store
from featurestore.store.ingest import IngestResult
from jobs.config import ClusterSettings, Settings
from jobs.config.client_factories import SOURCES, Source, configured_sources
from jobs.runtime import tracing
from pipeline.errors import BadInput, ColocationError, SourceError
from pipeline.records import Batch, Window

_log = structlog.get_logger(__name__)

#: Sources mostly wait for remote servers, so several are collected in parallel.
_MAX_CONCURRENT_SOURCES = 8


@dataclass(frozen=True, slots=True)
class CollectionResult:
    """The result of collecting one data source of one cluster, as ``colocate collect -o json`` prints it.

    Attributes:
        scope: Part of the source that is collected separately, such as one OpenWhisk namespace.
        rows: Number of rows written to the store.
        duplicates: Number of rows that were already stored.
        refused: Number of records rejected as invalid. The field keeps this name because it is published.
        outcome: ``ok``, ``partial`` or ``failed``.
        reason: Error code of the failure, or "".
        message: The first failure or rejected record, or why the source was skipped. Otherwise it is empty.
    """

    cluster: str
    source: str
    scope: str
    rows: int
    duplicates: int
    refused: int
    outcome: str
    reason: str
    message: str
    seconds: float


def run(
    settings: Settings,
    *,
    now: Callable[[], datetime],
    only: Sequence[str] = (),
    clusters: Sequence[str] = (),
    store: Store | None = None,
    progress: Callable[[CollectionResult], None] = lambda _: None,
) -> list[CollectionResult]:
    """Collect the selected sources and record the job runs in the store.

    Args:
        settings: Application settings.
        now: Returns the current time, up to which data is collected.
        only: Source names. Defaults to all.
        clusters: Cluster names. Defaults to all.
        store: Store to write to. Defaults to the configured store.
        progress: Called with the result of each source.

    Returns:
        One result per source and scope. Failures of a source are reported here and are not raised.

    Raises:
        BadInput: If a name is unknown, nothing is configured, or the store is unusable.
    """
    for name in only:
        if name not in SOURCES:
            raise BadInput(f"source {name!r}: must be one of {', '.join(SOURCES)}")
    selected = _select_clusters(settings, clusters)
    store = store or Store(settings.store.path, settings.store.deadline)
    store.read(lambda con: None)  # report an unusable store once, before querying any source
    prepare_spool(settings.store.spool)
    work = [
        (cluster, source)
        for cluster in selected
        for source in configured_sources(settings, cluster, store)
        if not only or source.name in only
    ]
    if only and not work:
        raise BadInput(f"clusters: no cluster is configured to collect {', '.join(only)}")
    with ThreadPoolExecutor(_MAX_CONCURRENT_SOURCES) as pool:

        def collect_one(item: tuple[ClusterSettings, Source]) -> CollectionResult:
            outcome = _collect_traced(settings, item[0].name, item[1], store, now)
            progress(outcome)
            return outcome

        started = now()
        outcomes = list(pool.map(collect_one, work))
    _record_runs(store, outcomes, started, now())
    decision_spool.flush_spool(store, settings.store.spool)  # in case no supervisor is running
    return outcomes


def exit_code(outcomes: Sequence[CollectionResult]) -> int:
    """Return 0 if every source succeeded, and 3 (partial failure) otherwise."""
    return 0 if all(outcome.outcome == "ok" for outcome in outcomes) else 3


def plan_windows(
    watermark: datetime | None, now: datetime, first: timedelta, overlap: timedelta, slice_: timedelta
) -> Iterator[Window]:
    """Split the time since the last collection into windows of at most `slice_`.

    The windows start `overlap` before `watermark`, the time up to which data is already stored, and end at `now`.
    Without a watermark, they cover the period `first` before `now`. Each window is committed with its own watermark,
    so an interrupted collection resumes where it stopped. A watermark in the future, which occurs after the clock is
    set back, is treated as `now`.
    """
    since = now - first if watermark is None else min(watermark, now) - overlap
    while since < now:
        until = min(since + slice_, now)
        yield Window(since, until)
        since = until


def _select_clusters(settings: Settings, names: Sequence[str]) -> list[ClusterSettings]:
    if not settings.clusters:
        raise BadInput("no cluster is configured; add a [[clusters]] section to colocate.toml")
    by_name = {cluster.name: cluster for cluster in settings.clusters}
    for name in names:
        if name not in by_name:
            raise BadInput(f"cluster {name!r}: not configured; the configured clusters are {', '.join(by_name)}")
    return [by_name[name] for name in names] if names else list(settings.clusters)


def _collect_traced(
    settings: Settings, cluster: str, source: Source, store: Store, now: Callable[[], datetime]
) -> CollectionResult:
    attributes = {"cluster": cluster, "source": source.name, "scope": source.scope}
    with tracing.span(f"collect {source.name}", attributes) as set_attributes:
        outcome = _collect_source(settings, cluster, source, store, now)
        counts = {"rows": outcome.rows, "duplicates": outcome.duplicates, "refused": outcome.refused}
        set_attributes({**counts, "outcome": outcome.outcome, "reason": outcome.reason})
        return outcome


def _collect_source(
    settings: Settings, cluster: str, source: Source, store: Store, now: Callable[[], datetime]
) -> CollectionResult:
    started = now()
    report = _SourceReport(source.skip_reason)
    try:
        with page_directory(settings.store.spool, source.name) as spool, source.open_collector() as collector:
            windows = list(_windows_to_collect(settings, cluster, source, store, started))
            for window in windows:
                batch = collector(window, spool)
                report.add_batch(batch, last=window is windows[-1])
                report.add_ingested(
                    ingest.ingest(
                        store,
                        cluster,
                        batch,
                        collected=started,
                        overlap=settings.schedule.overlap,
                        source=source.name,
                    )
                )
                for path in batch.files:
                    path.unlink(missing_ok=True)
                if batch.failures and batch.watermark is None:
                    break  # the next collection resumes here, so no window is skipped
    except SourceError as error:
        report.add_failure(error.reason, str(error))
    except ColocationError as error:
        report.add_failure("input", str(error))
    except OSError as error:  # network failures are raised as SourceError
        report.add_failure("spool", f"{error.filename or settings.store.spool}: {error.strerror}")
    except Exception as error:  # a bug in one collector must not stop the others
        _log.exception("collector failed", cluster=cluster, source=source.name)
        report.add_failure("internal", f"{type(error).__name__} in collector {source.name}")
    return CollectionResult(
        cluster,
        source.name,
        source.scope,
        report.rows,
        report.duplicates,
        report.rejected,
        report.outcome,
        report.reason,
        report.message,
        (now() - started).total_seconds(),
    )


class _SourceReport:
    """Accumulates the row counts and the outcome while one data source is collected, window by window."""

    def __init__(self, skip_reason: str) -> None:
        self.rows = self.duplicates = self.rejected = 0
        self.outcome, self.reason, self.message = "ok", "", skip_reason

    def add_batch(self, batch: Batch, *, last: bool) -> None:
        # Early windows may predate the server's data, so an empty result counts only in the last window.
        failures = [failure for failure in batch.failures if last or failure.reason != "empty"]
        self.rejected += len(batch.rejected)
        if failures:
            self.outcome, self.reason, self.message = "partial", failures[0].reason, str(failures[0])
        elif batch.rejected and not self.message:
            self.message = f"{batch.rejected[0].what}: {batch.rejected[0].why}"

    def add_ingested(self, written: IngestResult) -> None:
        self.rows += written.rows
        self.duplicates += written.duplicates
        self.rejected += written.rejected

    def add_failure(self, reason: str, message: str) -> None:
        self.outcome, self.reason, self.message = "partial" if self.rows else "failed", reason, message


def _record_runs(store: Store, outcomes: Sequence[CollectionResult], started: datetime, finished: datetime) -> None:
    """Add one entry per cluster and data source to the store's log of job runs.

    A source can have several results, such as one per OpenWhisk namespace. The run is failed if all of them failed,
    and partial if only some succeeded.
    """
    by_source: dict[tuple[str, str], list[CollectionResult]] = {}
    for outcome in outcomes:
        by_source.setdefault((outcome.cluster, outcome.source), []).append(outcome)
    runs = []
    for (cluster, source), parts in by_source.items():
        unsuccessful = [part for part in parts if part.outcome != "ok"]
        status = (
            "ok" if not unsuccessful else "failed" if all(part.outcome == "failed" for part in parts) else "partial"
        )
        rows, rejected = sum(part.rows for part in parts), sum(part.refused for part in parts)
        reason, message = (unsuccessful[0].reason, unsuccessful[0].message) if unsuccessful else ("", "")
        runs.append(queries.JobRun(cluster, source, started, finished, rows, rejected, status, reason, message))

    def record(con: DuckDBPyConnection) -> None:
        for job_run in runs:
            queries.record_run(con, job_run)

    if runs:
        store.write(record)


def _windows_to_collect(
    settings: Settings, cluster: str, source: Source, store: Store, now: datetime
) -> Iterator[Window]:
    if source.slice is None:
        yield Window(now, now)
        return
    schedule = settings.schedule
    watermark = store.read(lambda con: queries.read_watermark(con, cluster, source.name, source.scope))
    yield from plan_windows(watermark, now, schedule.first_window, schedule.overlap, source.slice)


def utc_now() -> datetime:
    """Return the current time in UTC."""
    return datetime.now(UTC)


_PAGE_DIRECTORY_PREFIX = "pages-"
_LOCK_FILE = "lock"


def prepare_spool(spool: Path) -> None:
    """Create the spool directory, and delete the temporary downloads that crashed collections left in it.

    Raises:
        BadInput: If the directory cannot be created.
    """
    try:
        spool.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise BadInput(f"store.spool: {spool}: {error.strerror}") from None
    for leftover in spool.glob(f"{_PAGE_DIRECTORY_PREFIX}*"):
        try:
            with (leftover / _LOCK_FILE).open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(leftover, ignore_errors=True)
        except OSError:  # still in use, or already deleted
            continue


@contextmanager
def page_directory(spool: Path, name: str) -> Iterator[Path]:
    """Yield a locked temporary directory for the API result pages that a collector downloads.

    After a crash, `prepare_spool` deletes it.

    Raises:
        BadInput: If the directory cannot be created.
    """
    try:
        directory = Path(tempfile.mkdtemp(prefix=f".{name}-", dir=spool))
        lock = (directory / _LOCK_FILE).open("w")
        fcntl.flock(lock, fcntl.LOCK_EX)  # released by the kernel when this process exits
        directory = directory.rename(
            spool / f"{_PAGE_DIRECTORY_PREFIX}{directory.name[1:]}"
        )  # clean-up sees it only once it is locked
    except OSError as error:
        raise BadInput(f"store.spool: {spool}: {error.strerror}") from None
    with lock:
        try:
            yield directory
        finally:
            shutil.rmtree(directory, ignore_errors=True)
