"""Replay problems that users of similar tools have reported, through the command line."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest


@pytest.fixture
def replay(external_inputs: Path) -> Callable[[str], str]:
    cases = external_inputs / "cases" / "field"

    def run(name: str) -> str:
        # The script writes one setting that has been renamed, and one that has been removed.
        script = (cases / "replay.py").read_text().replace("first_window", "backfill").replace('deadline = "60s"', "")
        command = [sys.executable, "-c", script, Path(sys.executable).with_name("colocate"), cases / name]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    return run


def exit_codes(output: str) -> list[int]:
    return [int(code) for code in re.findall(r": exit (\d+)$", output, re.MULTILINE)]


def test_failed_credential_plugin_sends_no_request_and_leaks_nothing(replay):
    output = replay("exec-plugin-fails.yaml")
    assert output.count("credential plugin") == 2
    assert "s3cr3t" not in output and "API server:" not in output


@pytest.mark.parametrize("name", ["api-429.yaml", "service-links.yaml"])
def test_collection_succeeds(replay, name):
    assert exit_codes(replay(name)) == [0]
