"""File helpers: bounded reading of user input, and atomic writes."""

import gzip
import json
import math
import os
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO, RawIOBase, TextIOWrapper
from pathlib import Path
from typing import BinaryIO, Final

from pipeline.errors import BadInput

#: Size limit for pipes and devices, which may never end. Regular files have no default limit.
MAX_STREAM_BYTES: Final = 256 << 20
#: Seconds to wait for a writer to open a named pipe.
PIPE_TIMEOUT_S: Final = 5.0


@contextmanager
def atomic_write(path: Path, *, sync: bool = False) -> Iterator[BinaryIO]:
    """Yield a temporary file that replaces `path` when the block succeeds, so readers never see partial content.

    The temporary file is ``.<name>.<pid>`` in the same directory. It is deleted if the block raises. Several
    processes may write the same path concurrently, but several threads of one process may not.

    Args:
        path: File to create or replace.
        sync: Flush the content and the rename to disk, so that both survive a power failure.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with temporary.open("wb") as file:
            yield file
            if sync:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    if sync and hasattr(os, "O_DIRECTORY"):  # Windows cannot open a directory.
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def read_text(file: Path, max_bytes: int | None = None) -> str:
    """Read a file, pipe or device with `decode_text`.

    Args:
        file: Path to read.
        max_bytes: Size limit. By default, only pipes and devices are limited, to `MAX_STREAM_BYTES`.

    Raises:
        BadInput: If the input is unreadable, too large or not text.
    """
    try:
        limit = max_bytes or (math.inf if file.is_file() else MAX_STREAM_BYTES)
        with _open_pipe(file) if file.is_fifo() and os.name == "posix" else file.open("rb") as stream:
            return _read_stream(str(file), stream, limit)
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None


def read_stdin() -> str:
    """Read standard input in the same way as `read_text` reads a file."""
    try:
        return _read_stream("standard input", FileIO(sys.stdin.fileno(), closefd=False), MAX_STREAM_BYTES)
    except OSError as error:
        raise BadInput(f"standard input: cannot be read: {error.strerror}") from None


@contextmanager
def _open_pipe(file: Path) -> Iterator[BinaryIO]:
    """Open a named pipe. The usual way would wait for a writer forever."""
    with os.fdopen(os.open(file, os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe:
        readable, _, _ = select.select([pipe], [], [], PIPE_TIMEOUT_S)
        os.set_blocking(pipe.fileno(), True)
        if not readable and not pipe.peek(1):  # With a slow writer, peek waits.
            raise BadInput(f"{file}: no process is writing to this pipe")
        yield pipe


def _read_stream(name: str, stream: BinaryIO | RawIOBase, limit: float) -> str:
    content = bytearray()
    while (chunk := stream.read(1 << 20)) != b"":
        if chunk is None:  # Another process has made standard input non-blocking.
            select.select([stream], [], [])
        content += chunk or b""
        if len(content) > limit:
            raise BadInput(f"{name}: input exceeds the limit of {limit:,} bytes")
    return decode_text(name, content)


def decode_text(name: str, content: bytes | bytearray) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, and normalise line endings. Raises `BadInput`, which names the line."""
    encoding = json.detect_encoding(content)
    try:
        return content.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
        raise BadInput(f"{name}, line {line}: not UTF-8 or UTF-16 text; save it as UTF-8, uncompressed") from None


@contextmanager
def open_text(
    file: Path, errors: str = "strict", *, newline: str | None = None, allow_gzip: bool = False
) -> Iterator[TextIOWrapper]:
    """Stream a large regular file, decoded as by `decode_text`. `errors` and `newline` are those of `open`."""
    try:
        with file.open("rb") as raw:
            stream = gzip.GzipFile(fileobj=raw) if allow_gzip and raw.peek(2).startswith(b"\x1f\x8b") else raw
            with TextIOWrapper(stream, json.detect_encoding(stream.peek(4)), errors, newline) as text:
                yield text
    except UnicodeDecodeError:
        read_text(file)  # raises an error with the line
        raise
    except gzip.BadGzipFile:
        raise
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None
