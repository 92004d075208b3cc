"""File helpers: bounded reading of user input, and atomic writes."""

import gzip
import json
import os
import select
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO, TextIOWrapper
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
    # Without this flag, opening a named pipe waits for a writer forever. Windows neither has nor needs it.
    non_blocking = getattr(os, "O_NONBLOCK", 0)
    try:
        with FileIO(str(file), opener=lambda path, flags: os.open(path, flags | non_blocking)) as stream:
            mode = os.fstat(stream.fileno()).st_mode
            first = b""
            if non_blocking:
                if stat.S_ISFIFO(mode):
                    first = _read_first_byte(file, stream)
                os.set_blocking(stream.fileno(), True)
            limit = max_bytes if max_bytes is not None or stat.S_ISREG(mode) else MAX_STREAM_BYTES
            return decode_text(str(file), _read_all(str(file), stream, limit, first))
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None


def read_stdin() -> str:
    """Read standard input in the same way as `read_text` reads a file."""
    try:
        return decode_text(
            "standard input", _read_all("standard input", FileIO(sys.stdin.fileno(), closefd=False), MAX_STREAM_BYTES)
        )
    except OSError as error:
        raise BadInput(f"standard input: cannot be read: {error.strerror}") from None


def _read_first_byte(file: Path, pipe: FileIO) -> bytes:
    """Read at most one byte from a pipe. Raise `BadInput` if no process opens it for writing within the timeout."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    events = poll.poll(PIPE_TIMEOUT_S * 1000)
    first = pipe.read(1)
    if first == b"" and not events:  # poll also reports a writer that has opened and closed the pipe
        raise BadInput(f"{file}: no process is writing to this pipe")
    return first or b""


def _read_all(name: str, stream: FileIO, limit: int | None, first: bytes = b"") -> bytes:
    chunks = [first]
    size = len(first)
    while (chunk := stream.read(1 << 20)) != b"":
        if chunk is None:  # another process may have made standard input non-blocking
            select.select([stream], [], [])
            continue
        chunks.append(chunk)
        size += len(chunk)
        if limit is not None and size > limit:
            raise BadInput(f"{name}: input exceeds the limit of {limit:,} bytes")
    return b"".join(chunks)


def decode_text(name: str, content: bytes) -> str:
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
