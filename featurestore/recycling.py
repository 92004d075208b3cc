"""Large arrays that take the place of those that nobody looks at any more.

The system clears each page that it hands out: of ten million activations 3 GB of concurrencies, which are written
once and read while their victims are fitted.
"""

import weakref
from collections import deque

import numpy as np
from numpy.typing import NDArray


class Recycled:
    """Gives arrays of single precision, each with room for *least* values at least, so that one fits the next."""

    def __init__(self, least: int) -> None:
        self._least = least
        self._free = deque[NDArray[np.float32]](maxlen=1)

    def empty(self, count: int) -> NDArray[np.float32]:
        """Return an array [count] of any values; its memory is given again once no view of it is left."""
        whole = self._free.pop() if self._free else None
        if whole is None or len(whole) < count:
            whole = np.empty(max(count, self._least), np.float32)
        # Of a plain slice, views would refer to *whole* and not keep the slice alive.
        lent = np.frombuffer(whole.data, np.float32, count)
        weakref.finalize(lent, self._free.append, whole)
        return lent
