"""The scheduler's timeouts, outcomes, skipped runs, startup order and shutdown."""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from jobs.runtime import status_files
from jobs.runtime.status_files import SupervisorStatus
from jobs.scheduler import processes, schedule
from jobs.scheduler.processes import ExitStatus
from jobs.scheduler.schedule import ScheduledJob, Scheduler, job_names
from jobs.scheduler.status_writer import StatusWriter, job_outcome
from testbed.programs.processes import is_alive
from testbed.programs.waiting import wait_until

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")

Run = Callable[..., Scheduler]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "status.json"


@pytest.fixture
def run(path: Path, repository: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    monkeypatch.setenv("PYTHONPATH", str(repository))
    monkeypatch.setattr(processes, "GRACE_PERIOD_S", 0.2)
    started: list[Scheduler] = []

    def start(*jobs: ScheduledJob) -> Scheduler:
        work = Scheduler(jobs, StatusWriter(path, job_names(jobs)))
        started.append(work)
        work.start()
        return work

    yield start
    for work in started:
        work.stop()


def _job(name: str, *arguments: str, every: float = 60, limit: float = 30, after_first: bool = False) -> ScheduledJob:
    return ScheduledJob(
        name, "tests.support.child", arguments, timedelta(seconds=every), timedelta(seconds=limit), after_first
    )


def _status(path: Path) -> SupervisorStatus:
    current = status_files.read_status(path)
    assert current is not None
    return current


def test_job_outcomes_are_counted(run: Run, path: Path) -> None:
    run(_job("good", "exit", "0"), _job("half", "exit", "3"), _job("bad", "exit", "1"))
    wait_until(lambda: all(job.runs for job in _status(path).jobs.values()))
    jobs = _status(path).jobs
    assert jobs["good"].runs == {"ok": 1}
    assert jobs["half"].runs == {"partial": 1}
    assert jobs["bad"].runs == {"failed": 1}
    assert jobs["good"].last_success > 0
    assert jobs["bad"].last_success == 0
    assert not any(job.running for job in jobs.values())


def test_a_request_starts_a_job_early_and_once(run: Run, path: Path, tmp_path: Path) -> None:
    request = tmp_path / "request"
    run(_job("collect", "exit", "0", every=0.2), replace(_job("learn", "exit", "0", every=3600), request=request))
    wait_until(lambda: _status(path).jobs["learn"].runs)
    request.touch()
    wait_until(lambda: _status(path).jobs["learn"].runs == {"ok": 2})
    assert not request.exists()


@pytest.mark.slow
def test_hung_job_is_killed_with_its_children(run: Run, path: Path, tmp_path: Path) -> None:
    pid_file = tmp_path / "pids"
    run(_job("hung", "hang", str(pid_file), limit=3))
    wait_until(pid_file.exists)
    pids = [int(pid) for pid in pid_file.read_text().split()]
    assert all(is_alive(pid) for pid in pids)
    wait_until(lambda: _status(path).jobs["hung"].runs == {"timeout": 1})
    wait_until(lambda: not any(is_alive(pid) for pid in pids))


@pytest.mark.slow
def test_overlapping_run_is_counted_as_overrun(run: Run, path: Path, tmp_path: Path) -> None:
    run(_job("slow", "hang", str(tmp_path / "pids"), every=1))
    wait_until(lambda: _status(path).jobs["slow"].overrun >= 1)
    assert _status(path).jobs["slow"].running


@pytest.mark.slow
def test_late_run_is_counted_as_missed(run: Run, path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "_MAX_CONCURRENT_JOBS", 1)
    monkeypatch.setattr(schedule, "_MISFIRE_GRACE_TIME", timedelta(seconds=1))
    run(_job("first", "hang", str(tmp_path / "pids"), limit=2.5), _job("second", "exit", "0"))
    wait_until(lambda: sum(job.missed for job in _status(path).jobs.values()) == 1)


def test_training_runs_right_after_first_collections(run: Run, path: Path) -> None:
    learn = _job("learn", "exit", "0", every=3600, after_first=True)
    run(learn, _job("nodes", "exit", "0", every=3600), _job("usage", "exit", "1", every=3600))
    wait_until(lambda: _status(path).jobs["learn"].runs == {"ok": 1})
    jobs = _status(path).jobs
    first = [jobs[name].last_start + jobs[name].last_seconds for name in ("nodes", "usage")]
    assert jobs["learn"].last_start >= max(first) - 0.01
    assert jobs["nodes"].runs == {"ok": 1}


@pytest.mark.slow
def test_stop_terminates_jobs_and_starts_no_more(run: Run, path: Path, tmp_path: Path) -> None:
    pid_file = tmp_path / "pids"
    work = run(_job("hung", "hang", str(pid_file), every=1))
    wait_until(pid_file.exists)
    pids = [int(pid) for pid in pid_file.read_text().split()]
    work.stop()
    assert not is_alive(pids[0])
    wait_until(lambda: not is_alive(pids[1]))  # stop() kills the grandchild but cannot wait for it
    pid_file.unlink()
    time.sleep(1.5)
    assert not pid_file.exists()


@pytest.mark.slow
def test_stop_returns_while_the_last_first_collection_is_finishing(
    path: Path, repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(repository))
    finishing = threading.Event()

    def finish_during_shutdown() -> None:
        finishing.set()
        wait_until(lambda: not work._scheduler.running)
        time.sleep(0.2)

    jobs = [_job("nodes", "exit", "0"), _job("learn", "exit", "0", after_first=True)]
    work = Scheduler(jobs, StatusWriter(path, job_names(jobs)), finish_during_shutdown)
    work.start()
    assert finishing.wait(60)
    stopper = threading.Thread(target=work.stop, daemon=True)
    stopper.start()
    stopper.join(60)
    assert not stopper.is_alive()


@pytest.mark.parametrize(
    ("code", "timed_out", "word"),
    [(0, False, "ok"), (3, False, "partial"), (2, False, "failed"), (-9, False, "failed"), (-15, True, "timeout")],
)
def test_outcomes_follow_the_exit_codes_of_commands(code: int, timed_out: bool, word: str) -> None:
    assert job_outcome(ExitStatus(code, 1.0, timed_out)) == word
