"""Write the supervisor's status file, which the worker reads to export metrics."""

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from threading import Lock

from featurestore.store.writes.gaps import GapSummary
from jobs.runtime import status_files
from jobs.scheduler.processes import ExitStatus

#: Job outcome by exit code. All other codes are failures.
OUTCOMES = {0: "ok", 3: "partial"}


def job_outcome(exit_status: ExitStatus) -> str:
    """Classify a scheduled job's exit status as ok, partial (only part of the work succeeded), failed or timeout."""
    return "timeout" if exit_status.timed_out else OUTCOMES.get(exit_status.code, "failed")


class StatusWriter:
    """Holds the supervisor's status and rewrites the status file after every change. Thread-safe."""

    def __init__(self, path: Path, names: Iterable[str], now: Callable[[], float] = time.time) -> None:
        self._path = path
        self._now = now
        self._lock = Lock()
        self._status = status_files.SupervisorStatus(jobs={name: status_files.ScheduledJobStatus() for name in names})
        self._write()

    def job_started(self, name: str) -> None:
        """Record that a job has started."""
        with self._lock:
            job = self._status.jobs[name]
            job.running = True
            job.last_start = self._now()
            self._write()

    def job_ended(self, name: str, outcome: str, seconds: float) -> None:
        """Record the outcome and duration of a job run."""
        with self._lock:
            job = self._status.jobs[name]
            job.running = False
            job.last_seconds = seconds
            job.runs[outcome] = job.runs.get(outcome, 0) + 1
            if outcome == "ok":
                job.last_success = self._now()
            self._write()

    def job_missed(self, name: str) -> None:
        """Count a run that was skipped because it was too late."""
        with self._lock:
            self._status.jobs[name].missed += 1
            self._write()

    def job_overran(self, name: str) -> None:
        """Count a run that was skipped because the previous one was still active."""
        with self._lock:
            self._status.jobs[name].overrun += 1
            self._write()

    def worker_restarted(self) -> None:
        """Count a worker restart."""
        with self._lock:
            self._status.restarts += 1
            self._write()

    def set_source_health(self, health: list[status_files.SourceHealth]) -> None:
        """Update the health of the data sources."""
        with self._lock:
            self._status.health = health
            self._write()

    def set_outcomes(self, outcomes: list[status_files.OutcomeStatus]) -> None:
        """Update the summary of whether admitted pods ran on their recommended nodes, and how fast they were."""
        with self._lock:
            if outcomes != self._status.outcomes:
                self._status.outcomes = outcomes
                self._write()

    def set_gaps(self, gaps: list[GapSummary]) -> None:
        """Update the summary of the time ranges that the sources did not deliver."""
        with self._lock:
            if gaps != self._status.gaps:
                self._status.gaps = gaps
                self._write()

    def set_damage(self, kept: dict[str, int], unusable: list[str]) -> None:
        """Update the number of damaged files that were kept, by kind, and the kinds that need a manual restore."""
        with self._lock:
            if (kept, unusable) != (self._status.damaged_files, self._status.unusable_files):
                self._status.damaged_files = kept
                self._status.unusable_files = unusable
                self._write()

    def set_disk_free_ratio(self, ratio: float) -> None:
        """Update the share of the store's disk that is free."""
        with self._lock:
            self._status.disk_free_ratio = ratio
            self._write()

    def set_run_capacity(self, capacity: status_files.RunCapacity | None) -> None:
        """Update how many runs fit into the store."""
        with self._lock:
            self._status.run_capacity = capacity
            self._write()

    def set_watches(self, watches: list[status_files.WatchStatus]) -> None:
        """Update the status of the watches."""
        with self._lock:
            self._status.watches = watches
            self._write()

    def set_writer_status(self, writer: status_files.WriterStatus) -> None:
        """Update the status of a replica's connection to its writer."""
        with self._lock:
            self._status.writer = writer
            self._write()

    def decisions_flushed(self, count: int) -> None:
        """Count decisions that were written to the store."""
        if count:
            with self._lock:
                self._status.decisions_flushed += count
                self._write()

    def flush_failed(self) -> None:
        """Count a failed attempt to write decisions to the store."""
        with self._lock:
            self._status.flush_errors += 1
            self._write()

    def _write(self) -> None:
        self._status.written = self._now()
        status_files.write_status(self._status, self._path)
