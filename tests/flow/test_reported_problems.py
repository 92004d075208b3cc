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
        command = [sys.executable, cases / "replay.py", Path(sys.executable).with_name("colocate"), cases / name]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    return run


def exit_codes(output: str) -> list[int]:
    return [int(code) for code in re.findall(r": exit (\d+)$", output, re.MULTILINE)]


def test_partial_response_is_reported_and_collected_again(replay):
    output = replay("partial-answer.yaml")
    assert exit_codes(output) == [3, 0]
    assert "a store did not answer" in output
    assert re.search("pod far, 1[23] steps", output)  # One more step may end between the two collections.


def test_range_that_is_too_large_is_split(replay):
    output = replay("range-too-large.yaml")
    assert exit_codes(output) == [0, 0]
    assert re.search("pod busy, 3[67] steps", output)  # One more step may end between the two collections.


def test_pod_without_container_series_gets_the_usage_of_its_cgroup(replay):
    lines = re.findall(r"pod (?:bare|labelled), 12 steps.*", replay("cadvisor-without-container.yaml"))
    assert [line.count(": 0.5") for line in lines] == [12, 12]


def test_failed_credential_plugin_sends_no_request_and_leaks_nothing(replay):
    output = replay("exec-plugin-fails.yaml")
    assert output.count("credential plugin") == 2
    assert "s3cr3t" not in output and "API server:" not in output


@pytest.mark.parametrize("name", ["api-429.yaml", "service-links.yaml"])
def test_collection_succeeds(replay, name):
    assert exit_codes(replay(name)) == [0]
