"""Commands run, or refuse in one line, without what macOS and Windows lack. Both systems are only imitated."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from colocation_advisor.cli import main

_SITE_CUSTOMIZE = """
# These have their own code for Windows, which cannot run here.
import asyncio, multiprocessing.connection, random, shutil, subprocess, threading
import os, select, signal, stat, sys

sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios"]))
del os.pread, os.O_NONBLOCK, os.O_DIRECTORY, os.setsid, os.killpg, os.nice, os.sched_getaffinity, os.fdatasync
del select.poll, signal.SIGHUP, signal.SIGKILL
shutil._rmtree_impl = shutil._rmtree_unsafe  # As on Windows.


def fsync(descriptor):
    assert stat.S_ISREG(os.fstat(descriptor).st_mode), "Windows cannot sync a directory"
    os.write(descriptor, b"")  # Nor can it sync a file that is open only for reading.


def protect_open_files(event, arguments):
    if event in ("os.rename", "os.remove") and not str(arguments[0]).endswith("lock"):
        path = os.path.abspath(arguments[0])
        for descriptor in os.listdir("/proc/self/fd"):
            try:
                opened = os.readlink(f"/proc/self/fd/{descriptor}")
            except OSError:
                continue
            assert not f"{opened}/".startswith(f"{path}/"), f"Windows cannot move or delete {path} while it is open"


os.fsync = fsync
sys.addaudithook(protect_open_files)
"""


@pytest.mark.extended
def test_scan_doctor_and_demo_need_no_posix_calls(repository: Path, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(_SITE_CUSTOMIZE)
    result = subprocess.run(
        [sys.executable, "-P", repository / "tests/support/portable_commands.py"],
        env=os.environ | {"PYTHONPATH": str(tmp_path), "PYTHONIOENCODING": "cp1252"},
        capture_output=True,
        encoding="utf-8",
        errors="replace",
    )
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr
    assert "sitecustomize" not in result.stderr
    assert "→" in result.stdout


@pytest.mark.parametrize(
    "command",
    [
        "serve",
        "demo --serve",
        "store backup",
        "store restore saved.tar",
        "export parquet out",
        "bootstrap -n apps --host advisor",
        "streams operator --job ex -n streams",
    ],
)
def test_command_that_needs_linux_says_so(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delattr(os, "setsid")
    assert main(command.split()) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "use Linux" in line
