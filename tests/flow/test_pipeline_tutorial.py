"""Follow docs/tutorials/pipeline.md. Its commands run as written, except that the servers get free ports."""

import os
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest

from colocation_advisor.cli.main import main
from testbed.programs.processes import terminating
from testbed.programs.prometheus import needs_prometheus
from testbed.programs.waiting import wait_until
from tests.support.documented_commands import ROOT

pytestmark = [needs_prometheus, pytest.mark.slow]

TUTORIAL = ROOT / "docs/tutorials/pipeline.md"
#: The commands that run until they are interrupted, and what they print when the reader can go on.
SERVERS = {"colocate demo --sources": "Ctrl-C", "colocate serve": "listening", "prometheus ": "ready to receive"}
TIMEOUT_S = 240


def list_steps(text: str) -> Iterator[tuple[str, str]]:
    """Yield each block of commands, with the output that the tutorial shows below it."""
    for match in re.finditer(r"```sh\n(.*?)```\n(?:\n```text\n(.*?)```)?", text, re.DOTALL):
        yield match[1].strip(), match[2] or ""


def normalize(text: str) -> str:
    """Ignore the layout and the figures, which the model's own tests check."""
    return " ".join(re.sub(r"(?<![\w-])\d[\d.,]*", "0", text).split())


def start_server(command: str, ready: str, log: Path, stack: ExitStack) -> None:
    with log.open("w") as output:
        process = subprocess.Popen(shlex.split(command), stdout=output, stderr=output)
    stack.enter_context(terminating(process))
    wait_until(lambda: ready in log.read_text() or process.poll() is not None, TIMEOUT_S)
    assert process.poll() is None, log.read_text()


def count_series(prometheus: str, query: str) -> int:
    with suppress(httpx.TransportError):
        return len(httpx.get(f"{prometheus}/api/v1/query", params={"query": query}).json()["data"]["result"])
    return 0


def test_each_step_prints_what_the_tutorial_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        advisor_port, prometheus_port = (str(listener.getsockname()[1]) for listener in (first, second))
    ports = {"8080": advisor_port, "9090": prometheus_port}
    text = re.sub("8080|9090", lambda match: ports[match[0]], TUTORIAL.read_text())

    with ExitStack() as servers:
        for number, (commands, expected) in enumerate(list_steps(text)):
            if ready := next((text for start, text in SERVERS.items() if commands.startswith(start)), None):
                start_server(commands, ready, tmp_path / f"{number}.log", servers)
            elif commands.startswith("cd "):
                monkeypatch.chdir(commands.removeprefix("cd "))
            elif commands.startswith("colocate "):  # In this process, which saves the imports.
                for line in commands.splitlines():
                    assert main(shlex.split(line)[1:]) == 0, line
            else:
                subprocess.run(["bash", "-e", "-o", "pipefail", "-c", commands], check=True, timeout=TIMEOUT_S)
            output = capfd.readouterr().out
            for part in re.split(r"\n|\.\.\.", expected):
                assert normalize(part) in normalize(output), f"{commands}\n{output}"

        path, collection, _ = Path("cron-jobs").read_text().splitlines()
        command = collection.split(maxsplit=5)[5]
        as_cron = subprocess.run(command, shell=True, cwd="/", env=dict([path.split("=")]), capture_output=True)
        assert (as_cron.returncode, as_cron.stdout, as_cron.stderr) == (0, b"", b"")
        prometheus = f"http://127.0.0.1:{prometheus_port}"
        wait_until(lambda: count_series(prometheus, 'colocation_region_state{namespace="streams"}'), TIMEOUT_S)
