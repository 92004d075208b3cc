"""Open and configure a Spark session, and count the tasks that Spark retried."""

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

from pipeline.cpu_limit import THREAD_VARIABLES
from pipeline.errors import BadInput, PermanentError

_SETTINGS = {
    "spark.sql.session.timeZone": "UTC",
    "spark.ui.enabled": "false",
    "spark.log.level": "ERROR",
    "spark.ui.showConsoleProgress": "false",
    # Node and cluster names are strings even if they look like numbers.
    "spark.sql.sources.partitionColumnTypeInference.enabled": "false",
    # A small partition can take hours to process, so do not merge partitions by size.
    "spark.sql.adaptive.coalescePartitions.enabled": "false",
    # The driver collects the statistics of all victims.
    "spark.driver.maxResultSize": "0",
    # One row is a packed batch of several megabytes, so the default of 10,000 rows is too large.
    "spark.sql.inMemoryColumnarStorage.batchSize": "16",
    # Only packed batches are cached, and those of table records are already compressed.
    "spark.sql.inMemoryColumnarStorage.compressed": "false",
    # Let a worker reuse freed memory for the next victim.
    "spark.executorEnv.MALLOC_MMAP_THRESHOLD_": str(32 * 1024**2),
    "spark.executorEnv.MALLOC_TRIM_THRESHOLD_": str(256 * 1024**2),
    # Each task gets one core, so numerical libraries must not start threads of their own.
    **{f"spark.executorEnv.{name}": "1" for name in THREAD_VARIABLES},
}


_CONNECT_TIMEOUT_S = 10.0
_DEFAULT_MASTER_PORT = 7077


@contextmanager
def open_session(master: str) -> Iterator[Any]:
    """Open a Spark session. Settings that are not set here come from Spark's own configuration.

    Raises:
        BadInput: If pyspark or Java is not installed.
        PermanentError: If the master is unreachable or a Spark job fails.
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
    except Exception as error:  # py4j raises several unrelated types if the JVM cannot start or connect
        raise PermanentError("spark", "unreachable", f"--master {master}: {summarize_error(str(error))}") from error
    try:
        cores = spark.sparkContext.defaultParallelism
        spark.conf.set("spark.sql.shuffle.partitions", str(3 * cores))
        # There is one directory per day and node; by default each would get its own listing task.
        spark.conf.set("spark.sql.sources.parallelPartitionDiscovery.parallelism", str(8 * cores))
        yield spark
    except (PySparkException, Py4JError) as error:
        raise PermanentError("spark", "failed", f"--master {master}: {summarize_error(str(error))}") from error
    finally:
        with suppress(Py4JError, OSError):  # the JVM may already have exited
            spark.stop()


def summarize_error(message: str) -> str:
    """Extract the most informative line from a multi-line Spark error.

    This is the exception line of a worker's traceback if there is one, and otherwise the first JVM cause with a
    message.
    """
    lines = [text.strip() for text in message.split("\nJVM stacktrace:")[0].splitlines() if text.strip()]
    _, _, traceback = message.partition("Traceback (most recent call last):\n")
    for text in traceback.splitlines():
        if text and not text[0].isspace():
            return text
    causes = [
        text.removeprefix(": ").removeprefix("Caused by: ")
        for text in lines
        if text.startswith((": ", "Caused by: ")) and not text.endswith(":")
    ]
    return (causes or lines or [""])[0]


def _check_java() -> None:
    """Check that Java is where Spark looks for it: in JAVA_HOME if that is set, and otherwise in PATH."""
    home = os.environ.get("JAVA_HOME")
    if not (shutil.which("java", path=Path(home, "bin")) if home else shutil.which("java")):
        where = f"JAVA_HOME ({home})" if home else "PATH, and JAVA_HOME is not set"
        raise BadInput(f"--engine spark: Java was not found in {where}; install Java 17 or newer")


def _check_master(master: str) -> None:
    """Check that a standalone master accepts connections, because Spark would retry for minutes."""
    if not master.startswith("spark://"):
        return
    reason = ""
    for endpoint in master.removeprefix("spark://").split(","):
        try:
            address = urlsplit(f"//{endpoint}")
            with socket.create_connection(
                (address.hostname or "", address.port or _DEFAULT_MASTER_PORT), _CONNECT_TIMEOUT_S
            ):
                return
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or str(error)
    raise PermanentError("spark", "unreachable", f"--master {master}: cannot connect to the Spark master: {reason}")


#: Spark's status tracker is updated asynchronously; this is the longest wait for it.
_STATUS_TIMEOUT_S = 30.0


class RetryTracker:
    """Counts retried tasks per training step, using one Spark job group for each step."""

    def __init__(self, spark: Any) -> None:
        self._context = spark.sparkContext
        self._run_id = uuid.uuid4().hex
        self._steps: list[str] = []

    def start_step(self, name: str) -> None:
        """Assign all following Spark jobs to the named step."""
        self._steps.append(name)
        self._context.setJobGroup(self._job_group(name), f"colocate learn: {name}")

    def count_retries(self) -> Mapping[str, int]:
        """Return the number of retried tasks for every step except the last.

        The count includes failed tasks and all tasks of a resubmitted stage. The last step must have run a job:
        status events arrive in order, so the earlier steps are fully recorded once that job is seen to have finished.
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
        """Count the Spark tasks that were retried during the training step `name`.

        Steps can share Spark stages, so stage IDs in `counted` are skipped, and this step's IDs are added to it.
        """
        stages: set[int] = set()
        for job in tracker.getJobIdsForGroup(self._job_group(name)):
            job_info = tracker.getJobInfo(job)
            stages |= set() if job_info is None else set(job_info.stageIds)
        infos = [tracker.getStageInfo(stage) for stage in sorted(stages - counted)]
        counted |= stages
        return sum(
            info.numFailedTasks + (info.numTasks if info.currentAttemptId > 0 else 0)
            for info in infos
            if info is not None
        )

    def _job_group(self, name: str) -> str:
        return f"{name}-{self._run_id}"
