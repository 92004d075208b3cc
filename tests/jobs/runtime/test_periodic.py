"""Tests for periodic background tasks."""

import os
import sys
import threading

import pytest

from jobs.runtime.periodic import PeriodicTask


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has per-thread nice values")
def test_background_thread_has_lower_priority():
    priorities: list[int] = []
    worked = threading.Event()

    def work() -> None:
        priorities.append(os.getpriority(os.PRIO_PROCESS, 0))
        worked.set()

    before = os.getpriority(os.PRIO_PROCESS, 0)
    thread = PeriodicTask("test", 60.0, work)
    thread.start()
    assert worked.wait(30)
    thread.close()
    assert priorities[0] == min(before + 5, 19)
    assert os.getpriority(os.PRIO_PROCESS, 0) == before
