"""Run collection and training periodically, each run in a child process with a timeout.

By default, APScheduler drops a run that is one second late, and a hung job blocks its later runs forever. This
scheduler runs a late job once, enforces a timeout, and counts missed and overlapping runs. It uses UTC intervals,
because a cron trigger can skip a day when daylight saving time changes.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Lock

import structlog
from apscheduler.events import EVENT_JOB_MAX_INSTANCES, EVENT_JOB_MISSED, JobExecutionEvent, JobSubmissionEvent
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.interval import IntervalTrigger

from jobs.config import Settings
from jobs.scheduler.processes import JobRunner
from jobs.scheduler.status_writer import StatusWriter, job_outcome
from pipeline.package_names import qualify_module

_log = structlog.get_logger(__name__)

#: More would not help, because the store allows only one writer at a time.
_MAX_CONCURRENT_JOBS = 3

#: A run that is later than this is skipped and counted as missed.
_MISFIRE_GRACE_TIME = timedelta(hours=1)

#: What every collection needs. The modules of training would double the memory, and it runs rarely.
_COLLECTION_IMPORTS = (
    "colocation_advisor.cli.commands.collect",
    qualify_module("jobs.history.collect"),
    qualify_module("jobs.trial.guardrail"),
    qualify_module("pipeline.clients.kubeconfig"),
    qualify_module("pipeline.clients.kubernetes"),
    qualify_module("pipeline.clients.openwhisk"),
    qualify_module("pipeline.clients.prometheus"),
    "pandas",
    "pyarrow.dataset",
    "rich.progress",
)


@dataclass(frozen=True, slots=True)
class ScheduledJob:
    """A periodic command. With `after_first`, its first run waits until all other jobs have run once.

    The modules in `imports` are loaded once for all runs, and stay in memory. Another job can ask for an early run
    by creating the file `request`.
    """

    name: str
    module: str
    arguments: tuple[str, ...]
    interval: timedelta
    timeout: timedelta
    after_first: bool = False
    imports: tuple[str, ...] = ()
    request: Path | None = None


class Scheduler:
    """Runs jobs until it is stopped. Calls `after_run` in the job's thread after each run."""

    def __init__(
        self, jobs: Sequence[ScheduledJob], status_writer: StatusWriter, after_run: Callable[[], None] = lambda: None
    ) -> None:
        self._jobs = {job.name: job for job in jobs}
        self._status_writer = status_writer
        self._after_run = after_run
        self._runner = JobRunner(sorted({module for job in jobs for module in job.imports}))
        self._lock = Lock()
        self._is_stopping = False
        self._running: set[str] = set()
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
        """Start the scheduler. Jobs that do not wait for others run immediately."""
        now = datetime.now(UTC)
        for job in self._jobs.values():
            first = now if job.name in self._first_run_pending or not self._first_run_pending else now + job.interval
            trigger = IntervalTrigger(seconds=max(1, int(job.interval.total_seconds())), timezone=UTC)
            self._scheduler.add_job(self._run, trigger, (job,), id=job.name, next_run_time=first)
        self._scheduler.start()

    def stop(self) -> None:
        """Stop scheduling, terminate the running jobs, and wait for them."""
        # APScheduler waits for the jobs while it holds the lock that modify_job needs, so no job may call that now.
        with self._lock:
            self._is_stopping = True
        if self._scheduler.running:
            self._scheduler.pause()
            self._runner.stop()
            self._scheduler.shutdown(wait=True)

    def _run(self, job: ScheduledJob) -> None:
        self._status_writer.job_started(job.name)
        self._running.add(job.name)
        exit_status = self._runner.run(job.module, job.arguments, job.timeout.total_seconds())
        self._running.discard(job.name)
        if exit_status is None:
            return
        result = job_outcome(exit_status)
        self._status_writer.job_ended(job.name, result, exit_status.seconds)
        if result != "ok":
            _log.warning(
                "job did not succeed",
                job=job.name,
                outcome=result,
                code=exit_status.code,
                seconds=round(exit_status.seconds, 1),
            )
        self._after_run()
        self._release_dependents(job)

    def _release_dependents(self, job: ScheduledJob) -> None:
        """Start the jobs that are requested, and those that wait for initial data once all others have run once."""
        with self._lock:
            waited = bool(self._first_run_pending)
            self._first_run_pending.discard(job.name)
            if self._is_stopping or self._first_run_pending:
                return
            for other in self._jobs.values():
                is_requested = other.name not in self._running and other.request and _take_request(other.request)
                if is_requested or (waited and other.after_first):
                    self._scheduler.modify_job(other.name, next_run_time=datetime.now(UTC))

    def _on_missed(self, event: JobExecutionEvent) -> None:
        self._status_writer.job_missed(event.job_id)
        _log.warning("job missed its scheduled time", job=event.job_id, due=str(event.scheduled_run_time))

    def _on_overrun(self, event: JobSubmissionEvent) -> None:
        self._status_writer.job_overran(event.job_id)
        _log.warning("job skipped because its previous run is still active", job=event.job_id)


def _take_request(path: Path) -> bool:
    """Delete a request, and return whether there was one."""
    try:
        path.unlink()
    except OSError:
        return False
    return True


def job_names(jobs: Iterable[ScheduledJob]) -> list[str]:
    """Return the names of the jobs."""
    return [job.name for job in jobs]


def plan_jobs(settings: Settings, config_path: Path | None) -> list[ScheduledJob]:
    """Return one collection job per configured source, covering all clusters, followed by the training job."""
    schedule = settings.schedule
    config = ("--config", str(config_path)) if config_path is not None else ()
    intervals: dict[str, timedelta] = {}
    if any(cluster.kubernetes is not None for cluster in settings.clusters):
        intervals |= {
            "nodes": timedelta(days=1),  # changes are watched in between
            "workflows": schedule.collect,
            "placements": schedule.collect,
            "workloads": schedule.collect,
        }
        if settings.disks.collect:
            intervals["disks"] = schedule.collect
    if any(cluster.prometheus is not None for cluster in settings.clusters):
        intervals["usage"] = schedule.collect
    if any(cluster.prometheus is not None and cluster.prometheus.windows for cluster in settings.clusters):
        intervals["windows"] = schedule.collect
    if any(cluster.openwhisk is not None for cluster in settings.clusters):
        intervals["activations"] = schedule.collect
    if any(cluster.invoker_namespace for cluster in settings.clusters):
        intervals["invoker-logs"] = min(schedule.collect, timedelta(minutes=1))  # the kubelet rotates logs
    if any(cluster.collects_traces for cluster in settings.clusters):
        intervals["traces"] = schedule.collect
    if not intervals:
        return []
    jobs = [
        _cli_job(name, (*config, "collect", name), interval, schedule.job_limit)
        for name, interval in intervals.items()
    ]
    if "nodes" in intervals and settings.streams.namespaces:
        jobs.append(_cli_job("streams", (*config, "streams", "reconcile"), timedelta(minutes=1), schedule.job_limit))
    learn = (*config, "learn", "--time-limit", f"{schedule.job_limit.total_seconds():g}")
    training = _cli_job("learn", learn, schedule.learn, schedule.job_limit, after_first=True)
    return [*jobs, replace(training, request=settings.store.fit_request)]


def _cli_job(
    name: str, arguments: Sequence[str], interval: timedelta, timeout: timedelta, after_first: bool = False
) -> ScheduledJob:
    return ScheduledJob(
        name, "colocation_advisor.cli", tuple(arguments), interval, timeout, after_first, _COLLECTION_IMPORTS
    )
