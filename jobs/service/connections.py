"""How many connections each serving process has, in a small file that all of them read."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

#: What a process tells: its count, and when, by the clock that all processes of a machine share.
_TOLD: Final = Struct("Qd")
#: Seconds after which a process that told nothing more is taken for stopped or gone; it tells ten times a second.
_SILENT: Final = 0.3
#: Among many connections a few more or less do not matter, and nobody waits for them.
_TOLERATED: Final = 1.25


class Connections:
    """The count of the process in *slot* among so many *processes* that share *directory*.

    A process that is alone, or cannot use the file, never has more than its share.
    """

    def __init__(
        self, directory: Path | None, slot: int, processes: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._path = directory / "connections" if directory is not None and processes > 1 else None
        self._slot, self._size, self._clock = slot, processes * _TOLD.size, clock

    def tell(self, count: int) -> None:
        """Let the others know that this process is there, and has *count* connections."""
        if self._path is None:
            return
        with suppress(OSError):
            file = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.pwrite(file, _TOLD.pack(count, self._clock()), self._slot * _TOLD.size)
            finally:
                os.close(file)

    def beyond_share(self, count: int) -> bool:
        """Return whether another process that is there has clearly fewer connections than *count*."""
        if self._path is None or not count:
            return False
        try:
            told = self._path.read_bytes().ljust(self._size, b"\0")[: self._size]
        except OSError:
            return False
        now = self._clock()
        return any(
            slot != self._slot and abs(now - at) < _SILENT and count > _TOLERATED * other
            for slot, (other, at) in enumerate(_TOLD.iter_unpack(told))
        )
