"""Background jobs run at a lower CPU priority than workers."""

import os

import pytest

from jobs.scheduler import processes


@pytest.mark.parametrize(("quiet", "more"), [(True, 10), (False, 0)])
def test_only_background_jobs_are_niced(quiet: bool, more: int) -> None:
    wanted = min(os.getpriority(os.PRIO_PROCESS, 0) + more, 19)
    arguments = ("-n", "1", "-r", "1", f"import os; os._exit(os.getpriority(os.PRIO_PROCESS, 0) != {wanted})")
    process = processes.start_child("timeit", arguments, quiet=quiet)
    assert process.wait(60) == 0
