"""Tests of atomic writes, and of reading files, pipes, devices and standard input."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from jobs.config import load_settings
from pipeline import file_io
from pipeline.errors import BadInput

POD = Path(__file__).parents[2] / "deploy" / "samples" / "pod.yaml"


@pytest.fixture
def pipe(tmp_path: Path) -> Path:
    os.mkfifo(tmp_path / "pipe")
    return tmp_path / "pipe"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_detects_encoding(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "f").write_bytes("é\n".encode(encoding))
    assert file_io.read_text(tmp_path / "f") == "é\n"


def test_normalizes_line_endings(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"a\r\nb\rc\n\r\n")
    assert file_io.read_text(tmp_path / "f") == "a\nb\nc\n\n"


def test_rejects_directory_without_leaking_descriptors(tmp_path: Path) -> None:
    before = len(list(Path("/dev/fd").iterdir()))
    for _ in range(3):
        with pytest.raises(BadInput, match=f"^{tmp_path}: Is a directory$"):
            file_io.read_text(tmp_path)
    assert len(list(Path("/dev/fd").iterdir())) == before


def test_waits_for_non_blocking_stdin(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    with os.fdopen(reading) as end:
        monkeypatch.setattr("sys.stdin", end)
        texts: list[str] = []
        reader = threading.Thread(target=lambda: texts.append(file_io.read_stdin()))
        reader.start()
        for piece in (b"in ", b"pieces"):
            reader.join(0.2)
            os.write(writing, piece)
        os.close(writing)
        reader.join(20.0)
    assert texts == ["in pieces"]


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"\xff", ", line 1: not UTF-8 or UTF-16 text; save it as UTF-8, uncompressed"),
        (b"x" * 11, ": input exceeds the limit of 10 bytes"),
        (None, ": No such file or directory"),
    ],
)
def test_read_error_names_the_file(tmp_path: Path, content: bytes | None, why: str) -> None:
    if content is not None:
        (tmp_path / "f").write_bytes(content)
    with pytest.raises(BadInput, match=f"^{tmp_path}/f{why}$"):
        file_io.read_text(tmp_path / "f", 10)


def test_limits_endless_device(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_io, "MAX_STREAM_BYTES", 1 << 21)
    with pytest.raises(BadInput, match=r"^/dev/zero: input exceeds the limit of 2,097,152 bytes$"):
        file_io.read_text(Path("/dev/zero"))
    assert file_io.read_text(Path("/dev/null")) == ""


def test_pipe_without_writer_times_out(pipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_io, "PIPE_TIMEOUT_S", 0.05)
    with pytest.raises(BadInput, match=f"^{pipe}: no process is writing to this pipe$"):
        file_io.read_text(pipe)


def test_settings_pipe_without_writer_times_out(pipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_io, "PIPE_TIMEOUT_S", 0.05)
    with pytest.raises(BadInput, match=f"^{pipe}: no process is writing to this pipe$"):
        load_settings(pipe)


def test_waits_for_late_pipe_writer(pipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_io, "PIPE_TIMEOUT_S", 20.0)
    writer = threading.Thread(target=lambda: pipe.write_text("a" * 100_000))
    writer.start()
    try:
        assert file_io.read_text(pipe) == "a" * 100_000
    finally:
        writer.join()


def test_connected_pipe_writer_has_no_timeout(pipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_io, "PIPE_TIMEOUT_S", 0.05)
    descriptor = os.open(pipe, os.O_RDWR)
    texts: list[str] = []
    reader = threading.Thread(target=lambda: texts.append(file_io.read_text(pipe)))
    reader.start()
    reader.join(0.5)
    assert reader.is_alive()
    os.write(descriptor, b"late")
    os.close(descriptor)
    reader.join(20.0)
    assert texts == ["late"]


def test_closed_pipe_reads_as_empty() -> None:
    ends = os.pipe()
    os.close(ends[1])
    assert file_io.read_text(Path(f"/dev/fd/{ends[0]}")) == ""
    os.close(ends[0])


def _run(directory: Path, arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["bash", "-c", f'"{sys.executable}" -m colocation_advisor.cli {arguments}']
    environment = os.environ | {"PYTHONPATH": str(POD.parents[2])}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.extended_cases
@pytest.mark.parametrize(
    ("arguments", "code", "last"),
    [
        ("workloads >&-", 2, "colocate: output: Bad file descriptor"),
        ("--version >&-", 2, "colocate: output: Bad file descriptor"),
        ("recommend -f - <&-", 2, "colocate: standard input: cannot be read: Bad file descriptor"),
        ("recommend -f - <&- >&- 2>&-", 2, ""),
        ("recommend -f <(true)", 2, "that wrote it succeeded"),
        (f"recommend -f <(cat {POD}) -o patch >/dev/null", 2, "must list nodes and pods"),
    ],
)
@pytest.mark.slow
def test_command_handles_closed_standard_streams(tmp_path: Path, arguments: str, code: int, last: str) -> None:
    done = _run(tmp_path, arguments)
    assert done.returncode == code
    assert done.stderr.strip().endswith(last)
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("sync", [False, True])
def test_atomic_write_replaces_file_only_at_the_end(tmp_path: Path, sync: bool) -> None:
    path = tmp_path / "f"
    path.write_bytes(b"old")
    with file_io.atomic_write(path, sync=sync) as file:
        file.write(b"new")
        file.flush()
        assert path.read_bytes() == b"old"
    assert path.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [path]


def test_failed_atomic_write_keeps_old_file_and_cleans_up(tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.write_bytes(b"old")
    with pytest.raises(KeyError), file_io.atomic_write(path) as file:
        file.write(b"partial")
        raise KeyError
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]
