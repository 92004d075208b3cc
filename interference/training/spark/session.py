"""Connect to Spark, and translate its failures into errors whose reasons the health page shows."""

import os
import shutil
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from pipeline.errors import PermanentError
from pipeline.process.cpu_limit import THREAD_VARIABLES

SOURCE = "spark"

_SETTINGS = {
    "spark.ui.enabled": "false",
    "spark.log.level": "ERROR",
    "spark.ui.showConsoleProgress": "false",
    # The driver fetches the result of every slice.
    "spark.driver.maxResultSize": "0",
    # Local workers must not import files in the working directory.
    "spark.executorEnv.PYTHONSAFEPATH": "1",
    # Each task gets one core, so numerical libraries must not start threads of their own.
    **{f"spark.executorEnv.{name}": "1" for name in THREAD_VARIABLES},
}


_CONNECT_TIMEOUT_S = 10.0
_DEFAULT_MASTER_PORT = 7077
#: Spark itself waits forever for a worker.
_WORKER_TIMEOUT_S = 120


@contextmanager
def open_context(master: str) -> Iterator[Any]:
    """Yield a `SparkContext` that has a worker. Settings that are not set here come from Spark's own configuration.

    Raises:
        PermanentError: If pyspark or Java is missing, the master is unreachable, no worker is free, or a job fails.
    """
    try:
        from py4j.protocol import Py4JError
        from pyspark import SparkConf, SparkContext
        from pyspark.errors import PySparkException
    except ImportError:
        raise _build_error(
            master, "spark_not_installed", "pyspark is not installed; see docs/how-to/spark.md"
        ) from None
    _check_java(master)
    _check_master(master)
    if master.startswith("local"):  # Other machines use the python3 on their own PATH.
        os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    try:
        context = SparkContext(master, "colocate learn", conf=SparkConf().setAll(list(_SETTINGS.items())))
    except Exception as error:  # py4j raises several unrelated types if the JVM cannot start or connect
        raise _build_error(master, "spark_unreachable", summarize_error(str(error))) from error
    watchdog = _WorkerWatchdog(context)
    watchdog.start()
    try:
        context.parallelize([0], 1).count()  # The number of cores is known only after the workers have registered.
        yield context
    except (PySparkException, Py4JError) as error:
        if watchdog.has_timed_out:
            problem = (
                f"no worker took a task for {_WORKER_TIMEOUT_S} s; check that one is free and can reach the driver"
            )
            raise _build_error(master, "spark_no_workers", problem) from error
        raise _build_error(master, "spark_task_failed", summarize_error(str(error))) from error
    except ConnectionError as error:
        raise _build_error(master, "spark_task_failed", "the driver's JVM has exited; check its memory") from error
    finally:
        watchdog.stop()
        with suppress(Py4JError, OSError):  # the JVM may already have exited
            context.stop()


class _WorkerWatchdog(threading.Thread):
    """Cancels the jobs of a `SparkContext` once they have waited too long without a running task."""

    def __init__(self, context: Any) -> None:
        super().__init__(daemon=True)
        self._spark = context
        self._is_done = threading.Event()
        self.has_timed_out = False

    def run(self) -> None:
        from py4j.protocol import Py4JError

        waited_s = 0
        with suppress(Py4JError, OSError):  # If the JVM has exited, the jobs report it.
            tracker = self._spark.statusTracker()
            while not self._is_done.wait(1):
                stages = [tracker.getStageInfo(stage) for stage in tracker.getActiveStageIds()]
                is_running = any(stage and stage.numActiveTasks for stage in stages)
                waited_s = waited_s + 1 if stages and not is_running else 0
                self.has_timed_out |= waited_s >= _WORKER_TIMEOUT_S
                if self.has_timed_out:
                    self._spark.cancelAllJobs()

    def stop(self) -> None:
        self._is_done.set()
        self.join()


def _build_error(master: str, reason: str, problem: str) -> PermanentError:
    return PermanentError(SOURCE, reason, f"Spark at {master}: {problem}")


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


def _check_java(master: str) -> None:
    """Check that Java is where Spark looks for it: in JAVA_HOME if that is set, and otherwise in PATH."""
    home = os.environ.get("JAVA_HOME")
    if not (shutil.which("java", path=Path(home, "bin")) if home else shutil.which("java")):
        where = f"JAVA_HOME ({home})" if home else "PATH, and JAVA_HOME is not set"
        raise _build_error(master, "spark_not_installed", f"Java was not found in {where}; install Java 17 or newer")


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
    raise _build_error(master, "spark_unreachable", f"cannot connect to the Spark master: {reason}")
