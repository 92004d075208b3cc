"""What a person hands to a command as text: a file, a pipe that somebody writes into, or standard input; bounded."""

import os
import select
import stat
import sys
from io import FileIO
from pathlib import Path
from typing import Final

from pipeline.errors import BadInput

#: What comes from where there may be no end, such as a device, has at most so many bytes; a file has its end.
MAX_STREAM_BYTES: Final = 256 << 20
#: Seconds that somebody has to open the other end of a pipe.
PIPE_TIMEOUT_S: Final = 5.0


def read_text(file: Path, max_bytes: int | None = None) -> str:
    """Return the text of *file*, a byte order mark left out, lines ended by LF; raises `BadInput` naming it.

    *most* bounds the bytes of a file as well.
    """
    try:
        with FileIO(str(file), opener=lambda path, flags: os.open(path, flags | os.O_NONBLOCK)) as opened:
            kind = os.fstat(opened.fileno()).st_mode
            first = _read_first_byte(file, opened) if stat.S_ISFIFO(kind) else b""
            os.set_blocking(opened.fileno(), True)
            bound = max_bytes if max_bytes is not None or stat.S_ISREG(kind) else MAX_STREAM_BYTES
            return _decode(str(file), _read_all(str(file), opened, bound, first))
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None


def read_stdin() -> str:
    """Read standard input as `text` reads a file."""
    try:
        return _decode(
            "standard input", _read_all("standard input", FileIO(sys.stdin.fileno(), closefd=False), MAX_STREAM_BYTES)
        )
    except OSError as error:
        raise BadInput(f"standard input: cannot be read: {error.strerror}") from None


def require_regular_file(file: Path) -> Path:
    """Return *file*, which is read several times; raises `BadInput` where it is a pipe or a device."""
    if file.exists() and not (file.is_file() or file.is_dir()):
        raise BadInput(f"{file}: is a pipe or a device, not a file")
    return file


def _read_first_byte(file: Path, pipe: FileIO) -> bytes:
    """Return the first byte of *pipe*, or none; who has the other end open may take as long as it likes for it."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    said = poll.poll(PIPE_TIMEOUT_S * 1000)
    first = pipe.read(1)
    if first == b"" and not said:  # whoever came and went would have been told of
        raise BadInput(f"{file}: is a pipe that nobody writes into")
    return first or b""


def _read_all(name: str, opened: FileIO, most: int | None, first: bytes = b"") -> bytes:
    pieces, size = [first], len(first)
    while (piece := opened.read(1 << 20)) != b"":
        if piece is None:  # whoever shares standard input may have made it one that does not wait
            select.select([opened], [], [])
            continue
        pieces.append(piece)
        size += len(piece)
        if most is not None and size > most:
            raise BadInput(f"{name}: more than {most:,} bytes")
    return b"".join(pieces)


def _decode(name: str, content: bytes) -> str:
    try:
        return content.decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError:
        raise BadInput(f"{name}: not UTF-8 text") from None
