"""Open and configure a Spark session."""

import os
import shutil
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from pipeline.cpu_limit import THREAD_VARIABLES
from pipeline.errors import BadInput, PermanentError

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
