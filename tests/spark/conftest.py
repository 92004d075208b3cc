"""Fixtures for a real Spark cluster on loopback, with one standalone master and two workers.

Set ``COLOCATION_SPARK_TESTS=1`` to run this suite. It needs pyspark (the ``spark`` extra) and Java.
"""

import importlib.util
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
import venv
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from testbed.programs import ports

REPOSITORY = Path(__file__).resolve().parents[2]
#: Starting a JVM can take tens of seconds on a busy machine.
TIMEOUT_S = 240.0

#: The JVMs only live for a minute, so optimizing compilation would cost more than it saves.
JVM_OPTIONS = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"

SETTINGS = {
    "spark.driver.extraJavaOptions": JVM_OPTIONS,
    "spark.executor.extraJavaOptions": JVM_OPTIONS,
    "spark.driver.host": "127.0.0.1",
    "spark.driver.bindAddress": "127.0.0.1",
    "spark.executor.memory": "1g",
    "spark.locality.wait": "0s",
    # Wait for both workers before scheduling.
    "spark.cores.max": "2",
    "spark.scheduler.minRegisteredResourcesRatio": "1.0",
    "spark.scheduler.maxRegisteredResourcesWaitingTime": "240s",
}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    reason = _skip_reason()
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.spark)
            item.add_marker(pytest.mark.slow)
            if reason:
                item.add_marker(pytest.mark.skip(reason=reason))


def _skip_reason() -> str:
    if os.environ.get("COLOCATION_SPARK_TESTS") != "1":
        return "set COLOCATION_SPARK_TESTS=1 to run the Spark tests"
    if importlib.util.find_spec("pyspark") is None:
        return "pyspark is not installed (the extra [spark])"
    return "" if shutil.which("java") else "Java is not installed"


@dataclass(frozen=True)
class Cluster:
    """The master URL and the worker processes."""

    url: str
    workers: tuple[subprocess.Popen[bytes], ...]


def list_descendants(pid: int) -> list[int]:
    """Return the IDs of all descendants of a process."""
    parents: dict[int, list[int]] = {}
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            fields = (entry / "stat").read_text().rpartition(")")[2].split()
        except OSError:  # the process has exited
            continue
        parents.setdefault(int(fields[1]), []).append(int(entry.name))
    descendants, pending = [], [pid]
    while pending:
        children = parents.get(pending.pop(), [])
        descendants += children
        pending += children
    return descendants


def kill_tree(process: subprocess.Popen[bytes]) -> None:
    """Kill a process and its descendants at once, like a power failure."""
    for pid in [*list_descendants(process.pid), process.pid]:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            continue
    process.wait()


@pytest.fixture(scope="session", autouse=True)
def spark_directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Write Spark's configuration for this process and its children.

    pyspark shares one JVM between all sessions and reads the configuration only once.
    """
    import pyspark

    spark_directory = tmp_path_factory.mktemp("spark")
    (spark_directory / "spark-defaults.conf").write_text(
        "".join(f"{name} {value}\n" for name, value in SETTINGS.items())
    )
    environment = {
        "SPARK_HOME": str(Path(pyspark.__file__).parent),
        "SPARK_CONF_DIR": str(spark_directory),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_DAEMON_JAVA_OPTS": JVM_OPTIONS,
        "SPARK_LOCAL_DIRS": str(spark_directory / "local"),
    }
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment.items():
            patch.setenv(name, value)
        yield spark_directory


@pytest.fixture(autouse=True)
def default_python(monkeypatch: pytest.MonkeyPatch) -> None:
    """Undo the choice of the interpreter that an earlier test's local master has made."""
    monkeypatch.delenv("PYSPARK_PYTHON", raising=False)


def _install_worker(directory: Path) -> None:
    """Create an environment with its own interpreter and copy of the estimators. It borrows the libraries."""
    venv.create(directory, symlinks=True)
    [packages] = directory.glob("lib/*/site-packages")
    (packages / "libraries.pth").write_text("\n".join(path for path in sys.path if path.endswith("site-packages")))
    for name in ("interference", "featurestore", "pipeline"):
        shutil.copytree(REPOSITORY / name, packages / name)


@pytest.fixture(scope="session")
def cluster(spark_directory: Path) -> Iterator[Cluster]:
    """The cluster of the tests that leave it intact."""
    with start_cluster(spark_directory) as started:
        yield started


@contextmanager
def start_cluster(spark_directory: Path) -> Iterator[Cluster]:
    """Start a master and two workers. Their Python is in ``worker``, which is only on their own PATH."""
    _install_worker(spark_directory / "worker")
    environment = {**os.environ, "PATH": f"{spark_directory}/worker/bin:{os.environ['PATH']}", "PYTHONPATH": ""}
    port, ui_port = ports.free_port(), ports.free_port()
    started: list[subprocess.Popen[bytes]] = []

    def start(name: str, *arguments: str) -> subprocess.Popen[bytes]:
        with (spark_directory / f"{len(started)}.log").open("wb") as log:
            program = Path(os.environ["SPARK_HOME"]) / "bin" / "spark-class"
            command = [str(program), f"org.apache.spark.deploy.{name}", *arguments]
            started.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=spark_directory, env=environment))
        return started[-1]

    url = f"spark://127.0.0.1:{port}"
    try:
        start("master.Master", "--host", "127.0.0.1", "--port", str(port), "--webui-port", str(ui_port))
        workers = [
            start(
                "worker.Worker", "--host", "127.0.0.1", "--webui-port", "0", "--cores", "1", "--memory", "2g",
                "--work-dir", str(spark_directory / f"work-{number}"), url,
            )
            for number in range(2)
        ]  # fmt: skip
        _wait_for_workers(ui_port, len(workers))
        yield Cluster(url, tuple(workers))
    finally:
        for process in started:
            if process.poll() is None:
                kill_tree(process)


def _wait_for_workers(ui_port: int, number: int) -> None:
    until = time.monotonic() + TIMEOUT_S
    alive = 0
    while time.monotonic() < until:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{ui_port}/json/", timeout=10) as response:
                alive = json.load(response)["aliveworkers"]
        except OSError, ValueError:  # Not up yet. While it starts, the master answers with HTML.
            alive = 0
        if alive == number:
            return
        time.sleep(0.2)
    raise AssertionError(f"{alive} of {number} workers registered")
