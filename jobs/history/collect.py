"""The collection job, which queries every configured source and writes the results to the store.

Sources are collected independently, so a failing source does not affect the others. The job is idempotent and can run
concurrently with itself, because each watermark advances in the same transaction as its rows. A range that a source
does not deliver completely is recorded as a gap, and later collections retry it.
"""

import secrets
import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

import structlog
from duckdb import DuckDBPyConnection
from filelock import FileLock

from featurestore.store.engine.database import Store
from featurestore.store.tables import queries, traced_pods
from featurestore.store.writes import decision_spool, gaps, ingest
from featurestore.store.writes.ingest import IngestResult
from interference.registry.snapshot_builder import publish_snapshot
from interference.registry.snapshot_file import load_snapshot
from jobs.config import ClusterSettings, Settings
from jobs.history.size_limit import enforce_max_size
from jobs.history.sources import SOURCES, CollectedSource, Collector, configured_sources, reconcile_action_pods
from jobs.history.window_collection import configured_window_sources
from pipeline.collectors.windows.cluster_selection import SeveralClusters
from pipeline.errors import BadInput, ColocationError, SourceError
from pipeline.importers.traces.batches import sum_no_runs
from pipeline.records import Batch, Gap, NoRuns, Period

_log = structlog.get_logger(__name__)

#: Sources mostly wait for remote servers, so several are collected in parallel.
_MAX_CONCURRENT_SOURCES = 8
#: Usage and windows are matched with the nodes and pods that these sources store, so they are collected later.
_BEFORE_USAGE = ("nodes", "placements")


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
        message: The first failure or rejected record, or why the source was skipped. For traces, it also counts
            the spans that were no runs.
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
        for source in (
            *configured_sources(settings, cluster, store),
            *configured_window_sources(settings, cluster, store, now),
        )
        if not only or source.name in only
    ]
    if only and not work:
        raise BadInput(f"clusters: no cluster is configured to collect {', '.join(only)}")
    with ThreadPoolExecutor(_MAX_CONCURRENT_SOURCES) as pool:

        def collect_one(
            cluster: str, source: CollectedSource, after: list[Future[CollectionResult]]
        ) -> CollectionResult:
            wait(after)
            outcome = _collect_source(settings, cluster, source, store, now)
            progress(outcome)
            return outcome

        started = now()
        futures: list[Future[CollectionResult]] = []
        for cluster, source in work:
            after = [
                future
                for future, (other, earlier) in zip(futures, work, strict=False)
                if other is cluster and source.name in ("usage", "windows") and earlier.name in _BEFORE_USAGE
            ]
            futures.append(pool.submit(collect_one, cluster.name, source, after))
        outcomes = [future.result() for future in futures]
    failures = store.read(_list_failures)
    _record_runs(store, outcomes, started, now())
    has_new_drives = any(outcome.source == "disks" and outcome.rows for outcome in outcomes)
    if has_new_drives or store.read(_list_failures) != failures:
        _refresh_snapshot(store, settings.store.snapshot)
    for cluster in selected:
        if cluster.openwhisk is not None and (not only or "windows" in only):
            reconcile_action_pods(store, cluster, started)
        may_name_pods = not only or not {"traces", "placements", "windows"}.isdisjoint(only)
        if may_name_pods and store.read(partial(traced_pods.has_traced_pods, cluster=cluster.name)):
            store.write(partial(traced_pods.confirm_workloads, cluster=cluster.name))
    decision_spool.flush_spool(store, settings.store.spool)  # in case no supervisor is running
    has_new_runs = any(outcome.source in ("activations", "traces") and outcome.rows for outcome in outcomes)
    if has_new_runs and (note := enforce_max_size(settings.store, store)):
        _log.warning(note)
    return outcomes


def _list_failures(con: DuckDBPyConnection) -> set[tuple[str, str]]:
    """Return the cluster and the name of each source whose last run failed."""
    health = queries.read_source_health(con).to_pylist()
    return {(row["cluster"], row["source"]) for row in health if row["outcome"] == "failed"}


def _refresh_snapshot(store: Store, path: Path) -> None:
    """Publish the present drives and health. The snapshot keeps its time, which shows how old the results are."""
    if not path.exists():
        return
    try:
        publish_snapshot(store, path, load_snapshot(path).created)
    except ColocationError as error:  # The rows are stored, and the next training publishes them.
        _log.warning("failed to update the snapshot", error=str(error))


def exit_code(outcomes: Sequence[CollectionResult]) -> int:
    """Return 0 if every source succeeded, 2 if the settings must select a cluster, and otherwise 3."""
    if any(outcome.reason == SeveralClusters.REASON for outcome in outcomes):
        return 2
    return 0 if all(outcome.outcome == "ok" for outcome in outcomes) else 3


def plan_windows(
    watermark: datetime | None, now: datetime, first: timedelta, overlap: timedelta, slice_: timedelta
) -> Iterator[Period]:
    """Split the time since the last collection into windows of at most `slice_`.

    The windows start `overlap` before `watermark`, the time up to which data is already stored, and end at `now`.
    Without a watermark, they cover the period `first` before `now`. Each window is committed with its own watermark,
    so an interrupted collection resumes where it stopped. A watermark in the future, which occurs after the clock is
    set back, is treated as `now`.
    """
    since = now - first if watermark is None else min(watermark, now) - overlap
    while since < now:
        until = min(since + slice_, now)
        yield Period(since, until)
        since = until


def plan_retries(
    open_gaps: Sequence[gaps.StoredGap], before: datetime, overlap: timedelta, slice_: timedelta
) -> list[Period]:
    """Cover the gaps, up to the time `before`, with windows of at most `slice_` that start `overlap` earlier.

    `open_gaps` must be sorted by time. The range that has waited longest for a retry comes first, so that one that
    always fails does not block the others.
    """
    ranges: list[tuple[datetime, Period]] = []
    for gap in open_gaps:
        if gap.since > before:
            break
        tried = gap.last_tried
        since = gap.since - overlap
        until = min(gap.until, before)
        if ranges and since <= ranges[-1][1].until and until - ranges[-1][1].since <= slice_:
            earlier, merged = ranges.pop()
            tried = min(tried, earlier)
            since = merged.since
        ranges.append((tried, Period(since, until)))
    return [
        window
        for _, span in sorted(ranges, key=lambda item: item[0])
        for window in plan_windows(span.since, span.until, slice_, timedelta(0), slice_)
    ]


def _select_clusters(settings: Settings, names: Sequence[str]) -> list[ClusterSettings]:
    if not settings.clusters:
        raise BadInput("no cluster is configured; add a [[clusters]] section to colocate.toml")
    by_name = {cluster.name: cluster for cluster in settings.clusters}
    for name in names:
        if name not in by_name:
            raise BadInput(f"cluster {name!r}: not configured; the configured clusters are {', '.join(by_name)}")
    return [by_name[name] for name in names] if names else list(settings.clusters)


def _collect_source(
    settings: Settings, cluster: str, source: CollectedSource, store: Store, now: Callable[[], datetime]
) -> CollectionResult:
    started = now()
    report = _SourceReport(source.skip_reason)
    try:
        with page_directory(settings.store.spool, source.name) as spool, source.open_collector() as collector:
            _SourceCollection(settings, cluster, source, store, started, collector, spool, report).run()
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
        report.describe(),
        (now() - started).total_seconds(),
    )


class _SourceReport:
    """Accumulates the row counts and the outcome while one data source is collected, window by window."""

    def __init__(self, skip_reason: str) -> None:
        self.rows = self.duplicates = self.rejected = 0
        self.outcome = "ok"
        self.reason = ""
        self.message = skip_reason
        self.no_runs: tuple[NoRuns, ...] = ()

    def describe(self) -> str:
        no_runs = f"these spans are no runs: {'; '.join(map(str, self.no_runs))}" if self.no_runs else ""
        return "; ".join(filter(None, (self.message, no_runs)))

    def add_batch(self, batch: Batch, *, last: bool) -> None:
        # Early windows may predate the server's data, so an empty result counts only in the last window.
        failures = [failure for failure in batch.failures if last or failure.reason != "empty"]
        self.rejected += len(batch.rejected)
        if failures:
            self.outcome = "partial"
            self.reason = failures[0].reason
            self.message = str(failures[0])
        elif batch.rejected and not self.message:
            self.message = f"{batch.rejected[0].what}: {batch.rejected[0].why}"

    def add_gap(self, message: str) -> None:
        if self.outcome == "ok":
            self.message = f"{message}; the gap will be retried"

    def add_ingested(self, written: IngestResult) -> None:
        self.rows += written.rows
        self.duplicates += written.duplicates
        self.rejected += written.rejected
        self.no_runs = sum_no_runs(self.no_runs + written.no_runs)
        if self.outcome == "failed" and self.rows:
            self.outcome = "partial"

    def add_failure(self, reason: str, message: str) -> None:
        self.outcome = "partial" if self.rows else "failed"
        self.reason = reason
        self.message = message


@dataclass(frozen=True, slots=True)
class _SourceCollection:
    """One collection from one source: first the time since the last collection, and then the open gaps."""

    settings: Settings
    cluster: str
    source: CollectedSource
    store: Store
    started: datetime
    collector: Collector
    spool: Path
    report: _SourceReport

    @property
    def key(self) -> gaps.SourceKey:
        return self.cluster, self.source.name, self.source.scope

    def run(self) -> None:
        if self.source.slice is None:
            has_more = True
            while has_more:
                batch = self.collector(Period(self.started, self.started), self.spool)
                self._ingest(batch, None, last=True)
                has_more = batch.has_more
            return
        schedule = self.settings.schedule
        watermark, progress, open_gaps = self.store.read(
            lambda con: (
                queries.read_watermark(con, *self.key),
                gaps.read_progress(con, self.key),
                gaps.read_open_gaps(con, self.key),
            )
        )
        if progress is not None:
            progress = self.source.resume_from(progress)
        windows = list(plan_windows(progress, self.started, schedule.backfill, schedule.overlap, self.source.slice))
        for window in windows:
            failure = self._collect(window, last=window is windows[-1])
            if failure is not None and failure.affects_all_queries:
                return
        before = windows[0].since if windows else self.started
        overlap = schedule.overlap if watermark else timedelta(0)  # stay within the first collection's range
        for window in plan_retries(open_gaps, before, overlap, self.source.slice):
            if self._collect(window, last=False) is not None:
                return  # the next collection starts with another gap
        for window in self.source.list_incomplete(before) if progress else ():
            if self._collect(window, last=False) is not None:
                return
        if remaining := self.store.read(lambda con: gaps.read_open_gaps(con, self.key)):
            self.store.write(lambda con: gaps.drop_leading_gaps(con, self.key))
            remaining = self.store.read(lambda con: gaps.read_open_gaps(con, self.key))
        if remaining:
            self.report.add_gap(remaining[-1].message)

    def _collect(self, window: Period, *, last: bool) -> SourceError | None:
        """Collect and store one window. Return the error if a request failed, which makes the window a gap."""
        try:
            batch = self.collector(window, self.spool)
        except SourceError as error:
            if error.source == "store":
                raise
            self.report.add_failure(error.reason, str(error))
            failed = self._failed_attempt(window, error)
            self.store.write(lambda con: gaps.record_attempt(con, self.key, failed))
            return error
        if batch.watermark is not None:
            reached = Period(window.since, batch.watermark)
            attempt = gaps.Attempt(reached, batch.gaps, self.started, self.settings.schedule.retry_gaps_for)
            self._ingest(batch, attempt, last=last)
            return None
        failure = next((failure for failure in reversed(batch.failures) if failure.reason != "empty"), None)
        self._ingest(batch, self._failed_attempt(window, failure) if failure else None, last=last)
        return failure

    def _failed_attempt(self, window: Period, error: SourceError) -> gaps.Attempt:
        gap = Gap(window.since, window.until, error.reason, str(error))
        return gaps.Attempt(window, [gap], self.started, self.settings.schedule.retry_gaps_for)

    def _ingest(self, batch: Batch, attempt: gaps.Attempt | None, *, last: bool) -> None:
        self.report.add_batch(batch, last=last)
        written = ingest.ingest(
            self.store,
            self.cluster,
            batch,
            collected=self.started,
            source=self.source.name,
            attempt=attempt,
        )
        self.report.add_ingested(written)
        for path in batch.files:
            path.unlink(missing_ok=True)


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
        if not unsuccessful:
            status = "ok"
        elif all(part.outcome == "failed" for part in parts):
            status = "failed"
        else:
            status = "partial"
        rows = sum(part.rows for part in parts)
        rejected = sum(part.refused for part in parts)
        reason, message = (unsuccessful[0].reason, unsuccessful[0].message) if unsuccessful else ("", "")
        runs.append(queries.JobRun(cluster, source, started, finished, rows, rejected, status, reason, message))

    def record(con: DuckDBPyConnection) -> None:
        for job_run in runs:
            queries.record_run(con, job_run)

    if runs:
        store.write(record)


_PAGE_DIRECTORY_PREFIX = "pages-"


def prepare_spool(spool: Path) -> None:
    """Create the spool directory, and delete the temporary downloads that crashed collections left in it.

    Raises:
        BadInput: If the directory cannot be created.
    """
    try:
        spool.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise BadInput(f"store.path: {spool}: {error.strerror}") from None
    for leftover in spool.glob(f"{_PAGE_DIRECTORY_PREFIX}*"):
        if leftover.is_dir():
            with suppress(OSError), _lock_pages(leftover):  # A directory that is in use cannot be locked.
                shutil.rmtree(leftover, ignore_errors=True)


@contextmanager
def page_directory(spool: Path, name: str) -> Iterator[Path]:
    """Yield a locked temporary directory for the API result pages that a collector downloads.

    After a crash, `prepare_spool` deletes it.

    Raises:
        BadInput: If the directory cannot be created.
    """
    directory = spool / f"{_PAGE_DIRECTORY_PREFIX}{name}-{secrets.token_hex(8)}"
    with ExitStack() as stack:
        try:
            stack.enter_context(_lock_pages(directory))
            directory.mkdir(mode=0o700)  # `prepare_spool` sees it only once it is locked.
        except OSError as error:
            raise BadInput(f"store.path: {spool}: {error.strerror}") from None
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        yield directory


@contextmanager
def _lock_pages(directory: Path) -> Iterator[None]:
    """Lock a directory, or raise `OSError`. The lock file is outside it, since Windows cannot delete an open file."""
    path = directory.with_name(f".{directory.name}.lock")
    lock = FileLock(path)
    lock.acquire(blocking=False)
    try:
        yield
    finally:
        lock.release()
        path.unlink(missing_ok=True)
