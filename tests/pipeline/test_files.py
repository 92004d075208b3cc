"""What a person hands to a command: files, pipes and devices, with and without an end; closed standard streams."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from jobs.config import load_settings
from pipeline import files
from pipeline.errors import BadInput

POD = Path(__file__).parents[2] / "deploy" / "samples" / "pod.yaml"


@pytest.fixture
def pipe(tmp_path: Path) -> Path:
    os.mkfifo(tmp_path / "pipe")
    return tmp_path / "pipe"


def test_the_text_of_a_file_is_taken_without_its_byte_order_mark(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes("\ufeffé\n".encode())
    assert files.read_text(tmp_path / "f") == "é\n"


def test_lines_end_alike_however_they_were_ended(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"a\r\nb\rc\n\r\n")
    assert files.read_text(tmp_path / "f") == "a\nb\nc\n\n"


def test_a_directory_is_refused_and_left_closed(tmp_path: Path) -> None:
    before = len(list(Path("/dev/fd").iterdir()))
    for _ in range(3):
        with pytest.raises(BadInput, match=f"^{tmp_path}: Is a directory$"):
            files.read_text(tmp_path)
    assert len(list(Path("/dev/fd").iterdir())) == before


def test_standard_input_that_does_not_wait_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    with os.fdopen(reading) as end:
        monkeypatch.setattr("sys.stdin", end)
        found: list[str] = []
        reader = threading.Thread(target=lambda: found.append(files.read_stdin()))
        reader.start()
        for piece in (b"in ", b"pieces"):
            reader.join(0.2)
            os.write(writing, piece)
        os.close(writing)
        reader.join(20.0)
    assert found == ["in pieces"]


@pytest.mark.parametrize(
    ("content", "why"),
    [(b"\xff", "not UTF-8 text"), (b"x" * 11, "more than 10 bytes"), (None, "No such file or directory")],
)
def test_a_file_that_cannot_be_taken_is_named(tmp_path: Path, content: bytes | None, why: str) -> None:
    if content is not None:
        (tmp_path / "f").write_bytes(content)
    with pytest.raises(BadInput, match=f"^{tmp_path}/f: {why}$"):
        files.read_text(tmp_path / "f", 10)


def test_a_device_without_end_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "MAX_STREAM_BYTES", 1 << 21)
    with pytest.raises(BadInput, match=r"^/dev/zero: more than 2,097,152 bytes$"):
        files.read_text(Path("/dev/zero"))
    assert files.read_text(Path("/dev/null")) == ""


def test_a_pipe_that_nobody_writes_into_is_not_waited_for(pipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "PIPE_TIMEOUT_S", 0.05)
    with pytest.raises(BadInput, match=f"^{pipe}: is a pipe that nobody writes into$"):
        files.read_text(pipe)


def test_settings_out_of_such_a_pipe_are_refused_and_not_waited_for(
    pipe: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "PIPE_TIMEOUT_S", 0.05)
    with pytest.raises(BadInput, match=f"^{pipe}: is a pipe that nobody writes into$"):
        load_settings(pipe)


def test_who_writes_into_a_pipe_may_come_late_and_is_waited_for(pipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "PIPE_TIMEOUT_S", 20.0)
    writer = threading.Thread(target=lambda: pipe.write_text("a" * 100_000))
    writer.start()
    try:
        assert files.read_text(pipe) == "a" * 100_000
    finally:
        writer.join()


def test_the_other_end_of_a_pipe_may_be_silent_for_long(pipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "PIPE_TIMEOUT_S", 0.05)
    held = os.open(pipe, os.O_RDWR)
    found: list[str] = []
    reader = threading.Thread(target=lambda: found.append(files.read_text(pipe)))
    reader.start()
    reader.join(0.5)
    assert reader.is_alive()
    os.write(held, b"late")
    os.close(held)
    reader.join(20.0)
    assert found == ["late"]


def test_a_pipe_into_which_nothing_came_is_empty() -> None:
    ends = os.pipe()
    os.close(ends[1])
    assert files.read_text(Path(f"/dev/fd/{ends[0]}")) == ""
    os.close(ends[0])


def _run(directory: Path, arguments: str) -> "subprocess.CompletedProcess[str]":
    command = ["bash", "-c", f'"{sys.executable}" -m jobs.cli {arguments}']
    environment = os.environ | {"PYTHONPATH": str(POD.parents[2])}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("arguments", "code", "last"),
    [
        ("functions >&-", 2, "colocate: output: Bad file descriptor"),
        ("--version >&-", 2, "colocate: output: Bad file descriptor"),
        ("recommend -f - <&-", 2, "colocate: standard input: cannot be read: Bad file descriptor"),
        ("recommend -f - <&- >&- 2>&-", 2, ""),
        ("recommend -f <(true)", 2, ": empty"),
        (f"recommend -f <(cat {POD}) -o patch >/dev/null", 0, "answering from nothing"),
    ],
)
def test_standard_streams_may_be_closed(tmp_path: Path, arguments: str, code: int, last: str) -> None:
    done = _run(tmp_path, arguments)
    assert done.returncode == code
    assert done.stderr.strip().endswith(last)
    assert "Traceback" not in done.stderr
