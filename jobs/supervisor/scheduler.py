"""The built-in scheduler: what runs when, each run as a child process with a limit.

APScheduler's defaults drop a run that is a second late and let a hung job block its later runs for ever; here late
runs are made up for once, each run has an end, and what was missed or overrun is counted. Intervals in UTC only: a
cron trigger at midnight in a zone with daylight saving would skip a day.

What runs when: the settings' intervals as jobs of the built-in scheduler.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Lock

import structlog
from apscheduler.events import EVENT_JOB_MAX_INSTANCES, EVENT_JOB_MISSED, JobExecutionEvent, JobSubmissionEvent
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.interval import IntervalTrigger

from jobs.config import Settings
from jobs.supervisor.processes import JobRunner
from jobs.supervisor.status_writer import StatusWriter, job_outcome

_log = structlog.get_logger(__name__)

#: Children at once; each collects from all clusters, and the store admits one writer at a time anyway.
_MAX_CONCURRENT_JOBS = 3

#: A run later than this is missed; until then it is made up for.
_MISFIRE_GRACE_TIME = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class ScheduledJob:
    """A command that is run *every* so often; *after_first* waits for the first runs of all jobs without it."""

    name: str
    module: str
    arguments: tuple[str, ...]
    interval: timedelta
    timeout: timedelta
    after_first: bool = False


class Scheduler:
    """Runs *jobs* until stopped; *afterwards* is called after each run, in the thread of the run."""

    def __init__(
        self, jobs: Sequence[ScheduledJob], status_writer: StatusWriter, after_run: Callable[[], None] = lambda: None
    ) -> None:
        self._jobs = {job.name: job for job in jobs}
        self._status_writer = status_writer
        self._after_run = after_run
        self._runner = JobRunner()
        self._lock = Lock()
        self._first_run_pending = {job.name for job in jobs if not job.after_first}
        self._scheduler = BackgroundScheduler(
            timezone=UTC,
            executors={"default": ThreadPoolExecutor(_MAX_CONCURRENT_JOBS)},
            job_defaults={
                "coalesce": True,
                "max_instances": 1,
                "misfire_grace_time": int(_MISFIRE_GRACE_TIME.total_seconds()),
            },
        )
        self._scheduler.add_listener(self._on_missed, EVENT_JOB_MISSED)
        self._scheduler.add_listener(self._on_overrun, EVENT_JOB_MAX_INSTANCES)

    def start(self) -> None:
        """Begin; every job that waits for none runs at once."""
        now = datetime.now(UTC)
        for job in self._jobs.values():
            first = now if job.name in self._first_run_pending or not self._first_run_pending else now + job.interval
            trigger = IntervalTrigger(seconds=max(1, int(job.interval.total_seconds())), timezone=UTC)
            self._scheduler.add_job(self._run, trigger, (job,), id=job.name, next_run_time=first)
        self._scheduler.start()

    def stop(self) -> None:
        """Start nothing more, end what runs, and wait for it."""
        if self._scheduler.running:
            self._scheduler.pause()
            self._runner.stop()
            self._scheduler.shutdown(wait=True)

    def _run(self, job: ScheduledJob) -> None:
        self._status_writer.job_started(job.name)
        ended = self._runner.run(job.module, job.arguments, job.timeout.total_seconds())
        if ended is None:
            return
        how = job_outcome(ended)
        self._status_writer.job_ended(job.name, how, ended.seconds)
        if how != "ok":
            _log.warning("job ended", job=job.name, outcome=how, code=ended.code, seconds=round(ended.seconds, 1))
        self._after_run()
        self._release_dependents(job)

    def _release_dependents(self, job: ScheduledJob) -> None:
        """Once every job has run for the first time, run those that waited for it."""
        with self._lock:
            waited = bool(self._first_run_pending)
            self._first_run_pending.discard(job.name)
            if not waited or self._first_run_pending:
                return
        for other in self._jobs.values():
            if other.after_first:
                self._scheduler.modify_job(other.name, next_run_time=datetime.now(UTC))

    def _on_missed(self, event: JobExecutionEvent) -> None:
        self._status_writer.job_missed(event.job_id)
        _log.warning("job missed", job=event.job_id, due=str(event.scheduled_run_time))

    def _on_overrun(self, event: JobSubmissionEvent) -> None:
        self._status_writer.job_overran(event.job_id)
        _log.warning("job overrun: its former run has not ended", job=event.job_id)


def job_names(jobs: Iterable[ScheduledJob]) -> list[str]:
    """The names of *jobs*, for the board."""
    return [job.name for job in jobs]


def plan_jobs(settings: Settings, config_path: Path | None) -> list[ScheduledJob]:
    """Return what runs when: one job a source that is configured, over all clusters, and learning after them."""
    schedule = settings.schedule
    config = ("--config", str(config_path)) if config_path is not None else ()
    every: dict[str, timedelta] = {}
    if any(cluster.kubernetes is not None for cluster in settings.clusters):
        every |= {
            "nodes": schedule.nodes,
            "workflows": schedule.workflows,
            "placements": schedule.placements,
        }
        if settings.disks.collect:
            every["disks"] = schedule.disks
    if any(cluster.prometheus is not None for cluster in settings.clusters):
        every["usage"] = schedule.usage
    if any(cluster.openwhisk is not None for cluster in settings.clusters):
        every["activations"] = schedule.activations
    if not every:
        return []
    jobs = [_cli_job(name, (*config, "collect", name), span, schedule.job_limit) for name, span in every.items()]
    if "nodes" in every and settings.hosts.change_nodes:
        reconcile = (*config, "hosts", "reconcile", "--change-nodes")
        jobs.append(_cli_job("hosts", reconcile, settings.hosts.reconcile, schedule.job_limit))
    return [*jobs, _cli_job("learn", (*config, "learn"), schedule.learn, schedule.job_limit, after_first=True)]


def _cli_job(
    name: str, arguments: Sequence[str], every: timedelta, limit: timedelta, after_first: bool = False
) -> ScheduledJob:
    return ScheduledJob(name, "jobs.cli", tuple(arguments), every, limit, after_first)
