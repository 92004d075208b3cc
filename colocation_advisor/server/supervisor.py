"""Entry point of ``colocate serve``.

The supervisor opens the listening socket, starts the worker and restarts it if it exits. It does the same for the
receiver of traces. It runs collection and training as child processes, and writes decisions and watched changes to
the store. A replica (`replica.writer`) has no store: it fetches the writer's snapshot and forwards its decisions.
"""

import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import structlog

from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.tables import decisions, queries
from featurestore.store.writes import decision_spool, gaps
from jobs.config import Settings, served_cluster_name
from jobs.history.damaged_files import find_kept_files
from jobs.history.size_limit import estimate_capacity
from jobs.replica_sync import SYNC_INTERVAL_S, Replica
from jobs.runtime import listen_socket, logs, status_files
from jobs.runtime.periodic import PeriodicTask
from jobs.runtime.signals import ShutdownEvent, install_shutdown_handlers
from jobs.runtime.status_files import health_from_table
from jobs.runtime.tls import create_tls_context
from jobs.scheduler import processes
from jobs.scheduler.processes import WorkerProcess
from jobs.scheduler.republish import Republisher
from jobs.scheduler.schedule import ScheduledJob, Scheduler, job_names, plan_jobs
from jobs.scheduler.status_writer import StatusWriter
from jobs.streams.regions.operator_deployer import RegionServices
from jobs.watches.placement_recorder import HistoryWatches
from pipeline.errors import CorruptFileError, TemporaryError

_log = structlog.get_logger(__name__)

#: Intervals for polling the worker, flushing decisions to the store, and reading decision outcomes.
_POLL_INTERVAL_S = 0.2
_FLUSH_INTERVAL_S = 10.0
_OUTCOME_INTERVAL_S = 30.0
#: The estimate reads the layout of the largest tables, and changes slowly.
_CAPACITY_INTERVAL = timedelta(minutes=15)

#: Maximum wait for the store when reading outcomes. A failed read is retried in the next interval.
_STORE_TIMEOUT = timedelta(seconds=3)

#: Decisions that the final flush misses stay in the spool until the next start.
_FINAL_FLUSH_TIMEOUT_S = 10.0


def serve(settings: Settings, config_path: Path | None, *, schedule: bool) -> int:
    """Run the supervisor until it receives SIGTERM, SIGINT or SIGHUP, and return the exit code.

    `config_path` is passed to child processes. Collection and training run only if `schedule` is set.

    Raises:
        BadInput: If the settings are invalid. Nothing has been started at that point.
    """
    logs.configure(logs.LEVELS[settings.log.level])
    served_cluster_name(settings)
    create_tls_context(settings.serve)
    collects = schedule and settings.replica.writer is None
    jobs = plan_jobs(settings, config_path) if collects and settings.schedule.built_in else []
    receives = settings.replica.writer is None and any(cluster.receives_traces for cluster in settings.clusters)
    with (
        listen_socket.bind_socket(settings.serve) as sock,
        listen_socket.bind_traces_socket(settings.serve) if receives else contextlib.nullcontext() as traces_socket,
        # Files that are still being written must not make the shutdown fail.
        tempfile.TemporaryDirectory(prefix=f"colocate-serve-{os.getpid()}-", ignore_cleanup_errors=True) as name,
    ):
        supervisor = _Supervisor(settings, config_path, jobs, sock.fileno(), Path(name), watch=collects)
        return supervisor.run(sock.getsockname(), traces_socket)


class _Supervisor:
    def __init__(
        self,
        settings: Settings,
        config_path: Path | None,
        jobs: Sequence[ScheduledJob],
        descriptor: int,
        directory: Path,
        *,
        watch: bool,
    ) -> None:
        self._config_option = ("--config", str(config_path)) if config_path is not None else ()
        self._descriptor = descriptor
        self._directory = directory
        self._stopping = ShutdownEvent()
        self._store = Store(settings.store.path, settings.store.deadline)
        self._files = settings.store
        self._spool = settings.store.spool
        self._status_writer = StatusWriter(directory / status_files.STATUS_FILE, job_names(jobs))
        self._scheduler = Scheduler(jobs, self._status_writer, self._report_source_health) if jobs else None
        self._watches = (
            HistoryWatches(settings.clusters, settings.store, self._status_writer, self._report_source_health)
            if watch
            else None
        )
        self._next_capacity = datetime.now(UTC)
        self._regions: RegionServices | None = None
        self._republisher: Republisher | None = None
        if settings.replica.writer is None:
            self._regions = RegionServices(settings, directory, follow=bool(jobs) and settings.streams.collect)
            self._republisher = Republisher(settings, config_path)
            self._flusher = PeriodicTask("decisions", _FLUSH_INTERVAL_S, self._flush_decisions, run_on_close=True)
            self._refresher = PeriodicTask("outcomes", _OUTCOME_INTERVAL_S, self._report_outcomes)
        else:
            replica = Replica(settings.replica, settings.store, self._status_writer.set_writer_status)
            self._flusher = PeriodicTask("decisions", SYNC_INTERVAL_S, replica.forward_decisions, run_on_close=True)
            self._refresher = PeriodicTask("snapshot", SYNC_INTERVAL_S, replica.fetch)

    def run(self, address: tuple[object, ...], traces_socket: socket.socket | None) -> int:
        install_shutdown_handlers(self._stopping.set)
        _log.info("listening", host=address[0], port=address[1])
        workers = [WorkerProcess(self._start_worker, self._status_writer.worker_restarted)]
        if traces_socket is not None:
            _log.info("receiving traces", port=traces_socket.getsockname()[1])
            workers.append(WorkerProcess(partial(self._start_receiver, traces_socket.fileno()), lambda: None))
        code: int | None = None
        try:
            self._flusher.start()
            self._refresher.start()
            if self._republisher is not None:
                self._republisher.start()
            if self._scheduler is not None:
                self._scheduler.start()
            if self._watches is not None:
                self._watches.start()
            if self._regions is not None:
                self._regions.start()
            while not self._stopping.wait(_POLL_INTERVAL_S) and code is None:
                code = next(filter(None, [worker.poll() for worker in workers]), None)
        finally:
            _log.info("shutting down")
            self._close(workers)
        return code or 0

    def _close(self, workers: Sequence[WorkerProcess]) -> None:
        """Stop all components concurrently to meet the shutdown deadline, then flush the last decisions."""
        parts: list[Callable[[], None]] = [self._refresher.close, *(worker.stop for worker in workers)]
        if self._republisher is not None:
            parts.append(self._republisher.close)
        if self._regions is not None:
            parts.append(self._regions.close)
        if self._watches is not None:
            parts.append(self._watches.close)
        if self._scheduler is not None:
            parts.append(self._scheduler.stop)
        with ThreadPoolExecutor(len(parts)) as executor:
            futures = [executor.submit(part) for part in parts]
        self._flusher.close(timeout=_FINAL_FLUSH_TIMEOUT_S)
        for future in futures:
            future.result()

    def _start_worker(self) -> processes.Process:
        arguments = (*self._config_option, "--descriptor", str(self._descriptor), "--directory", str(self._directory))
        return processes.start_child("colocation_advisor.server.main", arguments, (self._descriptor,))

    def _start_receiver(self, descriptor: int) -> processes.Process:
        arguments = (*self._config_option, "--descriptor", str(descriptor))
        return processes.start_child("colocation_advisor.server.trace_receiver", arguments, (descriptor,), quiet=True)

    def _report_source_health(self) -> None:
        """Publish source health right after a collection, without waiting for the next snapshot."""
        try:
            self._status_writer.set_source_health(health_from_table(self._store.read(queries.read_source_health)))
            self._status_writer.set_gaps(self._store.read(gaps.summarize_gaps))
        except Exception as error:
            _log.warning("failed to read source health", error=f"{type(error).__name__}: {error}")

    def _report_outcomes(self) -> None:
        """Publish the outcomes of decisions, the gaps in the history, the free disk space and any damaged files."""
        # The directory may not exist yet, and some network file systems report no size.
        with contextlib.suppress(OSError, ZeroDivisionError):
            disk = shutil.disk_usage(self._store.path.resolve().parent)
            self._status_writer.set_disk_free_ratio(disk.free / disk.total)
        unusable = []
        control = ControlStore(self._files.control, _STORE_TIMEOUT)
        for kind, path, read in (
            ("database", self._store.path, self._read_outcomes_and_gaps),
            ("control", control.path, lambda: control.read(lambda con: None)),
        ):
            try:
                # These change slowly, so skip this read if the store is busy instead of delaying a shutdown.
                with contextlib.suppress(TemporaryError):
                    if path.exists():
                        read()
            except CorruptFileError as error:
                _log.error("damaged file", error=str(error))
                unusable.append(kind)
        kept = {kind: len(files) for kind, files in find_kept_files(self._files).items()}
        self._status_writer.set_damage(kept, unusable)

    def _read_outcomes_and_gaps(self) -> None:
        outcomes, missing, health = Store(self._store.path, _STORE_TIMEOUT).read(
            lambda con: (decisions.summarize_outcomes(con), gaps.summarize_gaps(con), queries.read_source_health(con))
        )
        self._status_writer.set_source_health(health_from_table(health))  # Another process may have collected.
        self._status_writer.set_gaps(missing)
        self._status_writer.set_outcomes([status_files.OutcomeStatus(**row) for row in outcomes.to_pylist()])
        self._report_capacity()

    def _report_capacity(self) -> None:
        now = datetime.now(UTC)
        if now < self._next_capacity or (max_bytes := self._files.resolve_max_size()) is None:
            return
        seconds = Store(self._store.path, _STORE_TIMEOUT).read(lambda con: estimate_capacity(con, max_bytes, now))
        if seconds is None:
            self._status_writer.set_run_capacity(None)
            return
        self._status_writer.set_run_capacity(status_files.RunCapacity(seconds, self._files.retention.total_seconds()))
        self._next_capacity = now + _CAPACITY_INTERVAL

    def _flush_decisions(self) -> None:
        try:
            self._status_writer.decisions_flushed(decision_spool.flush_spool(self._store, self._spool).rows)
        except Exception:
            self._status_writer.flush_failed()
            raise
