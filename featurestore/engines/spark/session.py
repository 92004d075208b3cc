"""The connection to a Spark cluster: one session, set up for kernels that compute by themselves.

How many tasks of each step Spark had to try again, as its status tracker knows.
"""

import os
import shutil
import socket
import sys
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from pipeline.errors import BadInput, PermanentError

#: A task is one thread of one process: libraries that start more only wait for each other.
_THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMBA_NUM_THREADS")

_SETTINGS = {
    "spark.sql.session.timeZone": "UTC",
    "spark.ui.enabled": "false",
    "spark.log.level": "ERROR",
    "spark.ui.showConsoleProgress": "false",
    # Names of nodes and clusters are texts, whatever they look like.
    "spark.sql.sources.partitionColumnTypeInference.enabled": "false",
    # A group of few bytes may be hours of work.
    "spark.sql.adaptive.coalescePartitions.enabled": "false",
    # What victims say comes to the driver as a whole.
    "spark.driver.maxResultSize": "0",
    # A row is a parcel, of megabytes: ten thousand of them at a time would be all that a task has.
    "spark.sql.inMemoryColumnarStorage.batchSize": "16",
    # Only parcels are kept, and those of records are compressed already.
    "spark.sql.inMemoryColumnarStorage.compressed": "false",
    # What one victim needed stays with the process for the next.
    "spark.executorEnv.MALLOC_MMAP_THRESHOLD_": str(32 * 1024**2),
    "spark.executorEnv.MALLOC_TRIM_THRESHOLD_": str(256 * 1024**2),
    **{f"spark.executorEnv.{name}": "1" for name in _THREAD_VARIABLES},
}


#: Seconds in which a master takes a connection.
_CONNECT_TIMEOUT_S = 10.0
#: Where a standalone master listens unless told otherwise.
_DEFAULT_MASTER_PORT = 7077


@contextmanager
def open_session(master: str) -> Iterator[Any]:
    """Yield a session at *master*, of which other settings come from Spark's own configuration.

    Raises `BadInput` where pyspark or Java is not installed, `Permanent` where the master cannot be reached or what
    is done in the session fails.
    """
    try:
        from py4j.protocol import Py4JError
        from pyspark.errors import PySparkException
        from pyspark.sql import SparkSession
    except ImportError:
        raise BadInput("--engine spark: pyspark is not installed; see docs/how-to/spark.md") from None
    _check_java()
    _check_master(master)
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    builder = SparkSession.builder.master(master).appName("colocate learn")
    for name, value in _SETTINGS.items():
        builder = builder.config(name, value)
    try:
        spark = builder.getOrCreate()
    except Exception as error:  # py4j has errors of its own for a JVM that does not start or reach its master
        raise PermanentError("spark", "unreachable", f"--master {master}: {summarize_error(str(error))}") from error
    try:
        cores = spark.sparkContext.defaultParallelism
        spark.conf.set("spark.sql.shuffle.partitions", str(3 * cores))
        # Directories are listed by so many tasks, and not by one each: there is one for each day and node.
        spark.conf.set("spark.sql.sources.parallelPartitionDiscovery.parallelism", str(8 * cores))
        yield spark
    except (PySparkException, Py4JError) as error:
        raise PermanentError("spark", "failed", f"--master {master}: {summarize_error(str(error))}") from error
    finally:
        with suppress(Py4JError, OSError):  # of a virtual machine that is gone
            spark.stop()


def summarize_error(said: str) -> str:
    """Return what of an error of Spark, a text of many lines, says what went wrong.

    That is the last line of a worker's traceback, or else the first cause in the virtual machine that is not only the
    head of another.
    """
    lines = [each.strip() for each in said.split("\nJVM stacktrace:")[0].splitlines() if each.strip()]
    _, _, traceback = said.partition("Traceback (most recent call last):\n")
    for each in traceback.splitlines():
        if each and not each[0].isspace():
            return each
    causes = [
        each.removeprefix(": ").removeprefix("Caused by: ")
        for each in lines
        if each.startswith((": ", "Caused by: ")) and not each.endswith(":")
    ]
    return (causes or lines or [""])[0]


def _check_java() -> None:
    """Find Java where Spark looks for it: in the path only where no home is named."""
    home = os.environ.get("JAVA_HOME")
    if not (shutil.which("java", path=Path(home, "bin")) if home else shutil.which("java")):
        where = f"JAVA_HOME ({home})" if home else "PATH, and JAVA_HOME is not set"
        raise BadInput(f"--engine spark: there is no Java in {where}; Spark needs 17 or newer")


def _check_master(master: str) -> None:
    """Find that one of a standalone cluster's masters answers; Spark would try for minutes."""
    if not master.startswith("spark://"):
        return
    why = ""
    for place in master.removeprefix("spark://").split(","):
        try:
            address = urlsplit(f"//{place}")
            with socket.create_connection(
                (address.hostname or "", address.port or _DEFAULT_MASTER_PORT), _CONNECT_TIMEOUT_S
            ):
                return
        except (OSError, ValueError) as error:
            why = getattr(error, "strerror", None) or str(error)
    raise PermanentError("spark", "unreachable", f"--master {master}: no master answers: {why}")


#: Spark records what happened after it went on; so long is waited for that, in seconds.
_STATUS_TIMEOUT_S = 30.0


class RetryTracker:
    """Jobs between two calls of `step` belong to the former; each learning has groups of its own."""

    def __init__(self, spark: Any) -> None:
        self._context = spark.sparkContext
        self._run_id = uuid.uuid4().hex
        self._steps: list[str] = []

    def start_step(self, name: str) -> None:
        """Jobs from here on belong to step *name*."""
        self._steps.append(name)
        self._context.setJobGroup(self._job_group(name), f"colocate learn: {name}")

    def count_retries(self) -> Mapping[str, int]:
        """Return of each step but the last how many tasks were tried again.

        Those whose try failed, or whose output was lost, within a stage; and all of a stage that was begun anew, for
        what an earlier stage had left on a worker that is gone. The last step must have run a job: events arrive in
        order, so that once one of its is known to be over, all about those before is known.
        """
        tracker, (*steps, last) = self._context.statusTracker(), self._steps
        until = time.monotonic() + _STATUS_TIMEOUT_S
        while not self._has_finished_job(tracker, last) and time.monotonic() < until:
            time.sleep(0.02)
        counted: set[int] = set()
        return {name: self._count_step_retries(tracker, name, counted) for name in steps}

    def _has_finished_job(self, tracker: Any, name: str) -> bool:
        jobs = [tracker.getJobInfo(job) for job in tracker.getJobIdsForGroup(self._job_group(name))]
        return any(job is not None and job.status != "RUNNING" for job in jobs)

    def _count_step_retries(self, tracker: Any, name: str, counted: set[int]) -> int:
        """Return how many tasks of stages that are not *counted* yet were tried again, and count those stages."""
        stages: set[int] = set()
        for job in tracker.getJobIdsForGroup(self._job_group(name)):
            found = tracker.getJobInfo(job)
            stages |= set() if found is None else set(found.stageIds)
        infos = [tracker.getStageInfo(stage) for stage in sorted(stages - counted)]
        counted |= stages
        return sum(
            info.numFailedTasks + (info.numTasks if info.currentAttemptId > 0 else 0)
            for info in infos
            if info is not None
        )

    def _job_group(self, name: str) -> str:
        return f"{name}-{self._run_id}"
