"""``colocate serve``: the supervisor, which owns the scheduler and the writer and keeps the serving processes.

It opens the listening socket, runs collections and learning as child processes with a limit, writes decisions and
what it sees of nodes and pods to the history, replaces serving processes that end, and takes everything with it when
it ends. As a replica (`replica.writer`) it has no history of its own: it fetches and hands back instead.
"""

import contextlib
import os
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import structlog

from featurestore.store import decisions, queries, spool
from featurestore.store.database import Store
from jobs.config import Settings, served_cluster_name
from jobs.regions.manager import RegionServices
from jobs.runtime import listener, logs, status, tracing
from jobs.runtime.periodic import PeriodicTask
from jobs.runtime.signals import ShutdownEvent, install_shutdown_handlers
from jobs.runtime.status import health_from_table
from jobs.runtime.tls import create_tls_context
from jobs.server.webhook import unwritten
from jobs.supervisor import processes
from jobs.supervisor.processes import WorkerPool
from jobs.supervisor.replica import Replica
from jobs.supervisor.republish import Republisher
from jobs.supervisor.scheduler import ScheduledJob, Scheduler, job_names, plan_jobs
from jobs.supervisor.status_writer import StatusWriter
from jobs.supervisor.watches import HistoryWatches
from pipeline.errors import TemporaryError

_log = structlog.get_logger(__name__)

#: How often the serving processes are looked at, decisions are written to the history, and it is read what became of
#: them, in seconds.
_POLL_INTERVAL_S, _FLUSH_INTERVAL_S, _OUTCOME_INTERVAL_S = 0.2, 10.0, 30.0

#: How long what became of decisions waits for the store before it is put off to the next turn.
_STORE_TIMEOUT = timedelta(seconds=3)

#: How long the last flush may take in seconds; what it does not get to lies in the spool for the next start.
_FINAL_FLUSH_TIMEOUT_S = 10.0


def serve(settings: Settings, config_path: Path | None, *, schedule: bool) -> int:
    """Serve until SIGTERM, SIGINT or SIGHUP; returns the exit code. Raises `BadInput` before anything starts."""
    logs.configure(logs.LEVELS[settings.log.level], settings.log.form)
    served_cluster_name(settings)
    create_tls_context(settings.serve)
    tracing.check_settings(settings.trace)
    schedule = schedule and settings.schedule.built_in and settings.replica.writer is None
    jobs = plan_jobs(settings, config_path) if schedule else []
    with (
        listener.bind_socket(settings.serve) as sock,
        # What is still being written into it must not make the end an error.
        tempfile.TemporaryDirectory(prefix=f"colocate-serve-{os.getpid()}-", ignore_cleanup_errors=True) as name,
    ):
        return _Supervisor(settings, config_path, jobs, sock.fileno(), Path(name)).run(sock.getsockname())


class _Supervisor:
    def __init__(
        self,
        settings: Settings,
        config_path: Path | None,
        jobs: Sequence[ScheduledJob],
        descriptor: int,
        directory: Path,
    ) -> None:
        self._config_path = config_path
        self._descriptor = descriptor
        self._directory = directory
        self._workers = settings.serve.workers
        self._unwritten = unwritten.shared(self._workers)
        self._stopping = ShutdownEvent()
        self._store = Store(settings.store.path, settings.store.deadline)
        self._spool = settings.store.spool
        self._status_writer = StatusWriter(directory / status.STATUS_FILE, job_names(jobs))
        self._scheduler = Scheduler(jobs, self._status_writer, self._report_source_health) if jobs else None
        self._watches = HistoryWatches(settings, self._status_writer, self._report_source_health) if jobs else None
        self._regions: RegionServices | None = None
        self._republisher: Republisher | None = None
        if settings.replica.writer is None:
            self._regions = RegionServices(settings, directory, follow=bool(jobs) and settings.regions.follow)
            self._republisher = Republisher(settings, config_path, directory)
            self._flusher = PeriodicTask("decisions", _FLUSH_INTERVAL_S, self._flush_decisions, run_on_close=True)
            self._refresher = PeriodicTask("outcomes", _OUTCOME_INTERVAL_S, self._report_outcomes)
        else:
            replica, every = (
                Replica(settings, self._status_writer.set_writer_status),
                settings.replica.every.total_seconds(),
            )
            self._flusher = PeriodicTask("decisions", every, replica.forward_decisions, run_on_close=True)
            self._refresher = PeriodicTask("snapshot", every, replica.fetch)

    def run(self, address: tuple[object, ...]) -> int:
        install_shutdown_handlers(self._stopping.set)
        _log.info("listening", host=address[0], port=address[1], workers=self._workers)
        servers = WorkerPool(self._start_worker, self._workers, self._status_writer.worker_restarted)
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
                code = servers.poll()
        finally:
            _log.info("shutting down")
            self._close(servers)
            if self._unwritten is not None:
                os.close(self._unwritten)
        return code or 0

    def _close(self, servers: WorkerPool) -> None:
        """End all parts side by side, since each may take seconds of the time that ending has (`ending.LIMIT`); then
        write what they decided last."""
        parts: list[Callable[[], None]] = [self._refresher.close, servers.stop]
        if self._republisher is not None:
            parts.append(self._republisher.close)
        if self._regions is not None:
            parts.append(self._regions.close)
        if self._watches is not None:
            parts.append(self._watches.close)
        if self._scheduler is not None:
            parts.append(self._scheduler.stop)
        with ThreadPoolExecutor(len(parts)) as beside:
            ending = [beside.submit(part) for part in parts]
        self._flusher.close(timeout=_FINAL_FLUSH_TIMEOUT_S)
        for each in ending:
            each.result()

    def _start_worker(self, slot: int) -> processes.Process:
        config = ("--config", str(self._config_path)) if self._config_path is not None else ()
        given = ("--descriptor", str(self._descriptor), "--directory", str(self._directory), "--slot", str(slot))
        if (shared := self._unwritten) is None:
            return processes.start_child("jobs.server.main", (*config, *given), (self._descriptor,))
        more = ("--unwritten", str(shared))
        return processes.start_child("jobs.server.main", (*config, *given, *more), (self._descriptor, shared))

    def _report_source_health(self) -> None:
        """Say how the sources fare as soon as a collection has ended, not only with the next snapshot."""
        try:
            self._status_writer.set_source_health(health_from_table(self._store.read(queries.read_source_health)))
        except Exception as error:
            _log.warning("health not read", error=f"{type(error).__name__}: {error}")

    def _report_outcomes(self) -> None:
        if self._store.path.exists():
            # Numbers that change with the learning can wait for who holds the store; ending must not wait for them.
            with contextlib.suppress(TemporaryError):
                found = Store(self._store.path, _STORE_TIMEOUT).read(decisions.summarize_outcomes)
                self._status_writer.set_outcomes([status.OutcomeStatus(**row) for row in found.to_pylist()])

    def _flush_decisions(self) -> None:
        try:
            self._status_writer.decisions_flushed(spool.flush_spool(self._store, self._spool).rows)
        except Exception:
            self._status_writer.flush_failed()
            raise
