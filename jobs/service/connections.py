"""How many connections each serving process has, in a small file that all of them read."""

import os
from array import array
from contextlib import suppress
from pathlib import Path
from typing import Final

_TYPE: Final = "I"
_WIDTH: Final = array(_TYPE).itemsize
#: Among many connections a few more or less do not matter, and nobody waits for them.
_TOLERATED: Final = 1.25


class Connections:
    """The count of the process in *slot* among so many *processes* that share *directory*.

    A process that is alone, or cannot use the file, never has more than its share.
    """

    def __init__(self, directory: Path | None, slot: int, processes: int) -> None:
        self._path = directory / "connections" if directory is not None and processes > 1 else None
        self._slot, self._processes = slot, processes
        self._told: int | None = None

    def tell(self, count: int) -> None:
        """Let the others know that this process has *count* connections."""
        if self._path is None or count == self._told:
            return
        with suppress(OSError), os.fdopen(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            os.pwrite(file.fileno(), array(_TYPE, [count]).tobytes(), self._slot * _WIDTH)
            self._told = count

    def beyond_share(self, count: int) -> bool:
        """Return whether another process has clearly fewer connections than *count*; who told nothing has none."""
        if self._path is None or not count:
            return False
        try:
            told = self._path.read_bytes()
        except OSError:
            return False
        size = self._processes * _WIDTH
        others = array(_TYPE, told.ljust(size, b"\0")[:size])
        return any(count > _TOLERATED * other for slot, other in enumerate(others) if slot != self._slot)
