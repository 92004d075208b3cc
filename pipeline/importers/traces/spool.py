"""Keep received requests on disk until a collection has stored their spans.

Each request is one zstd file, which appears only when it is complete. The receiver only adds files, and collections
only delete them, so neither needs a lock. If a request is read twice, the store drops the spans that it has.
"""

import os
import time
from compression import zstd
from contextlib import suppress
from pathlib import Path
from typing import Final

from pipeline.file_io import atomic_write

_SUFFIX: Final = ".json.zst"
#: A small file still occupies a block.
_MIN_FILE_BYTES: Final = 4096
#: While the spool is full, senders must not make the receiver list it for each request.
_RECOUNT_INTERVAL_S: Final = 1.0


def list_spooled(directory: Path) -> dict[Path, os.stat_result]:
    """Return the status of each request in a spool, the oldest first."""
    files = {}
    for path in sorted(directory.glob(f"[0-9]*{_SUFFIX}")):
        with suppress(FileNotFoundError):  # A collection has just stored it.
            files[path] = path.stat()
    return files


def measure_spool(directory: Path) -> int:
    """Return the bytes that count towards a spool's limit."""
    return sum(max(status.st_size, _MIN_FILE_BYTES) for status in list_spooled(directory).values())


class SpoolWriter:
    """Adds requests to a spool until it holds `max_bytes`. Only one process may write to a spool."""

    def __init__(self, directory: Path, max_bytes: int) -> None:
        self._directory = directory
        self._max_bytes = max_bytes
        self._bytes = measure_spool(directory)
        self._counted_at = time.monotonic()
        for unfinished in directory.glob(f".*{_SUFFIX}.*"):
            unfinished.unlink(missing_ok=True)

    def is_full(self) -> bool:
        """Return whether the spool has reached its limit. The last request may exceed it."""
        if self._bytes >= self._max_bytes and time.monotonic() - self._counted_at >= _RECOUNT_INTERVAL_S:
            self._bytes = measure_spool(self._directory)
            self._counted_at = time.monotonic()
        return self._bytes >= self._max_bytes

    def add(self, request: bytes) -> None:
        """Write a request so that it survives a crash or a power failure. Raises `OSError`."""
        content = zstd.compress(request, level=1)
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        name = f"{time.time_ns()}-{os.urandom(4).hex()}{_SUFFIX}"
        with atomic_write(self._directory / name, sync=True) as file:
            file.write(content)
        self._bytes += max(len(content), _MIN_FILE_BYTES)
