"""Run ``colocate serve`` as a subprocess in tests."""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
from prometheus_client.parser import text_string_to_metric_families

from testbed.programs.processes import child_processes, terminate_process
from testbed.programs.waiting import wait_until

TIMEOUT_S = 60.0


class SupervisorProcess:
    """A running supervisor."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log
        self.url = ""

    def wait(self) -> SupervisorProcess:
        """Read the port from the log and wait until the server is ready."""
        wait_until(lambda: self.address() is not None, TIMEOUT_S)
        self.url = f"http://127.0.0.1:{self.address()}"
        wait_until(self.ready, TIMEOUT_S)
        return self

    def address(self) -> int | None:
        """The port that it listens on, None before it does."""
        for line in self.log().splitlines():
            if line.startswith("{") and (entry := json.loads(line))["event"] == "listening":
                return int(entry["port"])
        assert self.process.poll() is None, self.log()
        return None

    def ready(self) -> bool:
        try:
            return httpx.get(self.url + "/readyz").status_code == 200
        except httpx.TransportError:
            return False

    def log(self) -> str:
        return self._log.read_text()

    def metric(self, name: str, *, client: httpx.Client | None = None, **labels: str) -> float | None:
        """The value of the first sample of `name` that has `labels`."""
        get = httpx.get if client is None else client.get
        for family in text_string_to_metric_families(get(self.url + "/metrics").text):
            for sample in family.samples:
                if sample.name == name and labels.items() <= sample.labels.items():
                    return sample.value
        return None

    def descendants(self) -> dict[int, str]:
        """Return the command lines of its child processes by process ID."""
        return child_processes(self.process.pid)


def write_config(directory: Path, serve: Mapping[str, Any] | None = None, rest: str = "") -> Path:
    """Write a settings file that keeps all data in `directory`."""
    lines = ["[store]", f"path = '{directory / 'store.duckdb'}'"]
    lines += ["[serve]", *(f"{name} = {value!r}" for name, value in {"port": 0, **(serve or {})}.items())]
    file = directory / "colocate.toml"
    file.write_text("\n".join([*lines, rest]) + "\n")
    return file


@contextmanager
def run_supervisor(config: Path, *arguments: str) -> Iterator[SupervisorProcess]:
    """Run ``colocate serve`` and terminate it when the block exits."""
    log = config.with_suffix(".log")
    with log.open("wb") as stderr:
        command = [sys.executable, "-m", "colocation_advisor.cli", "--config", str(config), "serve", *arguments]
        process = subprocess.Popen(command, stderr=stderr, stdout=subprocess.DEVNULL)
    served = SupervisorProcess(process, log)
    try:
        yield served
    finally:
        terminate_process(process)
