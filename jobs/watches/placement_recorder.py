"""Watch pods and nodes while serving, and write their changes to the store within seconds.

Scheduled collections continue as a fallback. While the store is busy, changes are buffered up to a limit. Beyond it,
the objects are listed again, and only pods that were created and deleted in the meantime are lost.
"""

from collections import deque
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from math import isfinite

import msgspec
import structlog
from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes.action_pods import read_function_index
from featurestore.store.writes.ingest import ingest
from jobs.config import ClusterSettings, KubernetesSettings, StoreSettings, client_factories
from jobs.runtime.periodic import PeriodicTask
from jobs.runtime.status_files import WatchStatus
from jobs.scheduler.status_writer import StatusWriter
from jobs.watches.watch_batches import Batcher, NodeBatcher, PodBatcher, TimedBatch
from pipeline import objects
from pipeline.clients.watch import LazySource, Watcher, WatchSource
from pipeline.errors import ColocationError, SourceError
from pipeline.function_names import FunctionIndex

_log = structlog.get_logger(__name__)

#: Changes are written at this interval, or earlier if this many objects are pending.
WRITE_INTERVAL_S = 5.0
_EARLY_WRITE_THRESHOLD = 1000

#: Maximum wait for the store. A failed write is retried in the next interval.
_STORE_TIMEOUT = timedelta(seconds=3)

#: Intervals for recording a run, and for reloading the function names that identify unlabelled pods.
RUN_RECORD_INTERVAL = timedelta(minutes=1)
_FUNCTION_REFRESH_INTERVAL = timedelta(minutes=5)

#: Number of consecutive watch errors after which a run is recorded as failed.
_FAILURE_THRESHOLD = 3


class HistoryWatch:
    """Watches one resource of one cluster and writes its changes to the store."""

    def __init__(self, cluster: str, source: WatchSource, batcher: Batcher, wake_writer: Callable[[], None]) -> None:
        """Create the watch. `wake_writer` is called when pending changes should be written immediately."""
        self.cluster = cluster
        self.batcher = batcher
        self.watcher = Watcher(
            source,
            batcher.path,
            on_replace=self._on_list,
            on_event=self._on_event,
            on_error=self._on_error,
            field_selector=batcher.field_selector,
        )
        self._wake_writer = wake_writer
        self._unwritten: deque[TimedBatch] = deque()
        self._lists = self._rows = self._rejected = 0
        self._error: tuple[datetime, Exception] | None = None
        self._watermark: datetime | None = None
        self._last_recorded_at = _now()
        self._next_record_at = self._last_recorded_at

    def write(self, store: Store) -> None:
        """Write the pending changes.

        Raises:
            ColocationError: If the store cannot be written. The changes stay pending.
        """
        self._ingest_unwritten(store)
        last_contact = self._last_contact()
        self._unwritten.extend(self.batcher.take())
        self._ingest_unwritten(store)
        self._watermark = last_contact

    def due_run(self, now: datetime) -> queries.JobRun | None:
        """Report the rows stored or rejected since the last report, or return None if none is due yet."""
        failing = self._persistent_error()
        if now < self._next_record_at or not (self.watcher.synced.is_set() or failing is not None):
            return None
        self._rejected += self.batcher.take_rejected_count()
        reason = message = ""
        if failing is not None:
            reason = failing.reason if isinstance(failing, SourceError) else "internal"
            message = self.watcher.last_error
        outcome = "ok" if failing is None else "failed"
        return queries.JobRun(
            self.cluster,
            self.batcher.table,
            self._last_recorded_at,
            now,
            self._rows,
            self._rejected,
            outcome,
            reason,
            message,
        )

    def record(self, con: DuckDBPyConnection, run: queries.JobRun) -> None:
        """Save the watch's progress report in the database, and advance the time up to which its data is complete."""
        queries.record_run(con, run)
        if self._watermark is not None:
            queries.advance_watermark(con, self.cluster, self.batcher.table, "", self._watermark)

    def mark_recorded(self, run: queries.JobRun) -> None:
        """After a progress report is saved, subtract its rows from the watch's counters and schedule the next one."""
        self._rows -= run.rows
        self._rejected -= run.refused
        self._last_recorded_at = run.finished
        self._next_record_at = run.finished + RUN_RECORD_INTERVAL

    def status(self) -> WatchStatus:
        """Return the watch's status for the metrics."""
        alive = self._last_contact()
        unsent = sum(part.batch.rows.num_rows for part in self._unwritten if part.batch.rows is not None)
        return WatchStatus(
            cluster=self.cluster,
            resource=self.batcher.path.rpartition("/")[2],
            alive=alive.timestamp() if alive is not None else None,
            lists=self._lists,
            waiting=self.batcher.pending_count() + unsent,
        )

    def _persistent_error(self) -> Exception | None:
        """Return the last error if the watch failed repeatedly and has not recovered."""
        if self._error is None or self.watcher.failures < _FAILURE_THRESHOLD:
            return None
        at, error = self._error
        alive = self._last_contact()
        return error if alive is None or alive < at else None

    def _last_contact(self) -> datetime | None:
        age = self.watcher.staleness()
        return _now() - timedelta(seconds=age) if isfinite(age) else None

    def _ingest_unwritten(self, store: Store) -> None:
        while self._unwritten:
            part = self._unwritten[0]
            try:
                written = ingest(
                    store,
                    self.cluster,
                    part.batch,
                    collected=part.at,
                    source=self.batcher.table,
                )
                self._rows += written.rows
            except ColocationError:
                raise
            except Exception:  # a bug must not block later batches; the next full list repairs the gap
                _log.exception(
                    "failed to store watched changes; dropping the batch",
                    cluster=self.cluster,
                    source=self.batcher.table,
                )
            self._unwritten.popleft()

    def _on_list(self, raws: Sequence[msgspec.Raw]) -> None:
        self._lists += 1
        self.batcher.replace(raws, _now())
        self._wake_writer()

    def _on_event(self, kind: str, raw: msgspec.Raw) -> None:
        self.batcher.event(kind, raw, _now())
        if self.batcher.pending_count() == _EARLY_WRITE_THRESHOLD:
            self._wake_writer()

    def _on_error(self, error: Exception) -> None:
        self._error = _now(), error
        _log.warning("watch failed", cluster=self.cluster, source=self.batcher.table, error=self.watcher.last_error)


class HistoryWatches:
    """The pod and node watches of all clusters, and the thread that writes their changes."""

    def __init__(
        self,
        clusters: Sequence[ClusterSettings],
        store: StoreSettings,
        status_writer: StatusWriter,
        after_record: Callable[[], None] = lambda: None,
        interval: float = WRITE_INTERVAL_S,
    ) -> None:
        """Create a pod and a node watch per cluster. `after_record` is called after each job run log update."""
        self._store = Store(store.path, min(_STORE_TIMEOUT, store.deadline))
        self._status_writer = status_writer
        self._after_record = after_record
        self._writer = PeriodicTask("watches", interval, self._write_changes, run_on_close=True)
        self._namespaces = {cluster.name: cluster.function_namespaces for cluster in clusters}
        self._pods: dict[str, PodBatcher] = {}
        self._watches: list[HistoryWatch] = []
        self._functions_read_at: datetime | None = None
        self._started = self._closing = False
        for cluster in clusters:
            if cluster.kubernetes is not None:
                self._add(cluster.name, cluster.kubernetes)
                self._pods[cluster.name].functions = FunctionIndex(namespaces=cluster.function_namespaces)

    def start(self) -> None:
        """Start watching in background threads."""
        if self._watches:
            self._writer.start()

    def close(self, timeout: float = 10.0) -> None:
        """Stop the watches and write pending changes, waiting at most `timeout` seconds."""
        self._closing = True
        for watch in self._watches:
            watch.watcher.stop()
        self._writer.close(timeout)

    def _add(self, cluster: str, settings: KubernetesSettings) -> None:
        source = LazySource(partial(client_factories.connect_kubernetes, settings))
        reader = partial(objects.parse_node, bandwidth_label=settings.bandwidth_label, disk_label=settings.disk_label)
        pods = self._pods[cluster] = PodBatcher(settings.function_labels)
        self._watches += [
            HistoryWatch(cluster, source, batcher, self._writer.wake) for batcher in (NodeBatcher(reader), pods)
        ]

    def _write_changes(self) -> None:
        try:
            self._refresh_functions()
        except ColocationError as error:
            _log.warning("failed to read function names", error=str(error))
        if not self._started and not self._closing:
            self._started = True
            for watch in self._watches:
                watch.watcher.start()
        try:
            for watch in self._watches:
                watch.write(self._store)
            self._record_runs()
        except ColocationError as error:
            _log.warning("store is unavailable; watched changes will be retried", error=str(error))
        self._status_writer.set_watches([watch.status() for watch in self._watches])

    def _refresh_functions(self) -> None:
        """Periodically reload function names, so that pods without labels can be identified by name."""
        now = _now()
        if self._closing or (
            self._functions_read_at is not None and now < self._functions_read_at + _FUNCTION_REFRESH_INTERVAL
        ):
            return
        for cluster, batcher in self._pods.items():
            read = partial(read_function_index, cluster=cluster, namespaces=self._namespaces[cluster])
            batcher.functions = self._store.read(read)
        self._functions_read_at = now

    def _record_runs(self) -> None:
        now = _now()
        due = [(watch, run) for watch in self._watches if (run := watch.due_run(now)) is not None]

        def work(con: DuckDBPyConnection) -> None:
            for watch, run in due:
                watch.record(con, run)

        if due:
            self._store.write(work)
            for watch, run in due:
                watch.mark_recorded(run)
            self._after_record()


def _now() -> datetime:
    return datetime.now(UTC)
