"""The priority of background jobs, and their isolation from each other."""

import os

import pytest

from jobs.scheduler import processes


@pytest.mark.parametrize(("quiet", "more"), [(True, 10), (False, 0)])
def test_only_background_jobs_are_niced(quiet: bool, more: int) -> None:
    wanted = min(os.getpriority(os.PRIO_PROCESS, 0) + more, 19)
    arguments = ("-n", "1", "-r", "1", f"import os; os._exit(os.getpriority(os.PRIO_PROCESS, 0) != {wanted})")
    process = processes.start_child("timeit", arguments, quiet=quiet)
    assert process.wait(60) == 0


@pytest.mark.parametrize("target", ["getpid", "getppid"], ids=["job", "fork server"])
def test_next_job_runs_after_a_crash(target: str) -> None:
    runner = processes.JobRunner(["colorsys"])

    def run(statement: str) -> int:
        status = runner.run("timeit", ["-n", "1", "-r", "1", f"import os, sys, time; {statement}"], 60)
        assert status is not None
        return status.code

    try:
        assert run(f"os.kill(os.{target}(), 9); time.sleep(60)") == -9
        assert run("os._exit(7 if 'colorsys' in sys.modules else 1)") == 7
    finally:
        runner.stop()
