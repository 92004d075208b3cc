"""Tests of the temporary directories for downloaded pages."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from jobs.history import collect
from pipeline.errors import BadInput

_KILLED = """
import os, pathlib, signal, sys
from jobs.history import collect
with collect.page_directory(pathlib.Path(sys.argv[1]), "usage") as place:
    (place / "page.json").write_text("[]")
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_directory_is_deleted_after_error(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError), collect.page_directory(tmp_path, "usage") as directory:
        (directory / "page.json").write_text("[]")
        raise RuntimeError
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_prepare_deletes_only_abandoned_directories(tmp_path: Path) -> None:
    decisions = tmp_path / "decisions-1.jsonl"
    decisions.write_text("{}")
    killed = subprocess.run([sys.executable, "-c", _KILLED, str(tmp_path)], check=False)
    assert killed.returncode == -signal.SIGKILL
    [abandoned] = tmp_path.glob("pages-*")
    assert (abandoned / "page.json").exists()
    with collect.page_directory(tmp_path, "usage") as first, collect.page_directory(tmp_path, "usage") as second:
        collect.prepare_spool(tmp_path)
        assert {path for path in tmp_path.iterdir() if path.is_dir()} == {first, second}
        (first / "page.json").write_text("[]")
    assert list(tmp_path.iterdir()) == [decisions]


def test_rejects_file_as_spool(tmp_path: Path) -> None:
    file = tmp_path / "spool"
    file.write_text("")
    with pytest.raises(BadInput, match=f"store.path: {file}"):
        collect.prepare_spool(file)
