"""Kill a Spark worker while it runs a task, and track which tasks were interrupted."""

import os
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.spark.conftest import TIMEOUT_S, Cluster, kill_tree, list_descendants

#: A stage ID and a partition ID.
Part = tuple[int, int]


@dataclass(frozen=True)
class TaskAttempt:
    """One attempt at a task, as recorded in the driver's status store."""

    part: Part
    executor: str
    status: str


class WorkerKiller(threading.Thread):
    """Kills one worker in the middle of a task.

    `arm` suspends the worker's Python processes between two steps, so their next input stays unread in their sockets.
    Once such input is waiting and the driver lists the task as running, the worker and its descendants are killed.

    Attributes:
        interrupted: The tasks that the worker was running when it was killed.
        worker_pids: All descendants of any worker that were seen.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self._status: StatusStore | None = None
        self._cluster, self._target = cluster, cluster.workers[1]
        self._stop_requested = threading.Event()
        self._stopped: list[int] = []
        self.executor = ""
        self.interrupted: set[Part] = set()
        self.worker_pids: set[int] = set()

    def arm(self, spark: Any) -> None:
        """Suspend the worker, so that it is killed as soon as it receives a task."""
        self._status = StatusStore(spark)
        programs = {pid: _command_line(pid) for pid in list_descendants(self._target.pid)}
        [self.executor] = {
            argv[argv.index("--executor-id") + 1] for argv in programs.values() if _EXECUTOR_CLASS in argv
        }
        pythons = [pid for pid, argv in programs.items() if "python" in argv[0]]
        for pid in pythons:
            os.kill(pid, signal.SIGSTOP)
        assert pythons
        self._stopped = pythons

    def run(self) -> None:
        until = None
        try:
            while not self._stop_requested.wait(0.2):
                for worker in self._cluster.workers:
                    self.worker_pids |= set(list_descendants(worker.pid))
                if not self._stopped or self._target.poll() is not None:
                    continue
                until = until or time.monotonic() + TIMEOUT_S
                if self._status and _has_unread_data(self._stopped):
                    running = self._status.list_attempts(self._status.active_stages())
                    self.interrupted = {
                        attempt.part
                        for attempt in running
                        if self._ran_on_target(attempt) and attempt.status == "RUNNING"
                    }
                if self.interrupted or time.monotonic() > until:
                    kill_tree(self._target)
        finally:  # never leave a suspended worker behind, or the fit would hang
            if self._target.poll() is None:
                kill_tree(self._target)

    def stop(self) -> None:
        """Stop watching."""
        self._stop_requested.set()
        self.join()

    def outcomes(self) -> tuple[set[Part], set[Part]]:
        """Return the tasks that failed on the killed worker, and those of them that succeeded elsewhere.

        Waits until the driver has recorded both for all interrupted tasks.
        """
        assert self._status
        until = time.monotonic() + TIMEOUT_S
        while True:
            attempts = list(self._status.list_attempts({stage for stage, _ in self.interrupted}))
            failed = {
                attempt.part for attempt in attempts if self._ran_on_target(attempt) and attempt.status == "FAILED"
            }
            succeeded = {
                attempt.part
                for attempt in attempts
                if not self._ran_on_target(attempt) and attempt.status == "SUCCESS"
            }
            if self.interrupted <= failed & succeeded or time.monotonic() > until:
                return failed, failed & succeeded
            time.sleep(0.1)

    def _ran_on_target(self, attempt: TaskAttempt) -> bool:
        return attempt.executor == self.executor


@dataclass
class StatusStore:
    """The driver's status store, which backs the Spark UI and REST API."""

    spark: Any
    store: Any = field(init=False)

    def __post_init__(self) -> None:
        self.store = self.spark.sparkContext._jsc.sc().statusStore()

    def active_stages(self) -> Iterable[int]:
        """Return the IDs of the running stages."""
        stage_ids: list[int] = self.spark.sparkContext.statusTracker().getActiveStageIds()
        return stage_ids

    def list_attempts(self, stages: Iterable[int]) -> Iterator[TaskAttempt]:
        """Yield all task attempts of the given stages, including those of resubmitted stages."""
        for stage in stages:
            for attempt in range(self.store.lastStageAttempt(stage).attemptId() + 1):
                tasks = self.store.taskList(stage, attempt, 1000)
                for task in (tasks.apply(number) for number in range(tasks.size())):
                    yield TaskAttempt((stage, task.partitionId()), task.executorId(), task.status())


_EXECUTOR_CLASS = "org.apache.spark.executor.CoarseGrainedExecutorBackend"


def _command_line(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    except OSError:  # the process has exited
        return [""]


def _has_unread_data(pids: Iterable[int]) -> bool:
    """Return whether any of the processes has a socket with unread data or a pending connection."""
    open_files = set()
    for pid in pids:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            open_files.add(str(descriptor.readlink()))
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]:
            fields = line.split()
            if f"socket:[{fields[9]}]" in open_files and int(fields[4].partition(":")[2], 16) > 0:
                return True
    return False
