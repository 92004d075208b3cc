"""The event queue: everything that happens to the regions of a job, in the order in which it came.

What is due when: one moment a key, the last one set, in memory as small as the keys.
"""

import heapq
import threading
from collections import deque
from collections.abc import Hashable, Iterator, Sequence
from typing import Generic, NamedTuple, TypeVar

from jobs.regions.resources import RegionResource
from rules.regions.events import Event

#: Events that wait at most; the PEs repeat what is refused.
MAX_QUEUE_SIZE = 100_000


class Recheck(NamedTuple):
    """A PE or pod of the region changed: its health is to be looked at."""


class RegionsListed(NamedTuple):
    """All regions of the job that can be read; one whose name is not among *names* is gone."""

    resources: Sequence[RegionResource]
    names: frozenset[str]


class RegionChanged(NamedTuple):
    """A region's resource was made or changed."""

    resource: RegionResource


class RegionDeleted(NamedTuple):
    """A region's resource was deleted."""

    name: str


WatchEvent = RegionsListed | RegionChanged | RegionDeleted


class QueueItem(NamedTuple):
    """*what* happened to *region*, -1 where the resource itself says which."""

    region: int
    payload: Event | Recheck | WatchEvent


class WorkQueue:
    """A bounded queue of many producers and one consumer; equal rechecks that wait are one."""

    def __init__(self, max_size: int = MAX_QUEUE_SIZE) -> None:
        self._max_size = max_size
        self._items: deque[QueueItem] = deque()
        self._rechecks: set[int] = set()
        self._condition = threading.Condition()
        self._closed = False

    def __len__(self) -> int:
        return len(self._items)

    def put_event(self, index: int, event: Event) -> bool:
        """Put in what PEs and people say; False where too much waits already."""
        with self._condition:
            if len(self._items) >= self._max_size or self._closed:
                return False
            self._items.append(QueueItem(index, event))
            self._condition.notify()
            return True

    def put_recheck(self, index: int) -> None:
        """Have a region's health looked at, once for all that asked since it was last done."""
        with self._condition:
            if index not in self._rechecks:
                self._rechecks.add(index)
                self._items.append(QueueItem(index, Recheck()))
                self._condition.notify()

    def put_watch_event(self, what: WatchEvent) -> None:
        """Put in what is seen of the resources themselves; never refused."""
        with self._condition:
            self._items.append(QueueItem(-1, what))
            self._condition.notify()

    def take(self, seconds: float) -> QueueItem | None:
        """Return the next item; None where none came for *seconds*, or where the queue is closed."""
        with self._condition:
            if not self._items and not self._closed and seconds > 0:
                self._condition.wait(seconds)
            if self._closed or not self._items:
                return None
            item = self._items.popleft()
            if type(item.payload) is Recheck:
                self._rechecks.discard(item.region)
            return item

    def close(self) -> None:
        """Wake the consumer; nothing is given out any more."""
        with self._condition:
            self._closed = True
            self._condition.notify_all()


K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class Deadlines(Generic[K, V]):
    """Setting a key again replaces what it waited for."""

    def __init__(self) -> None:
        self._entries: dict[K, tuple[float, int, V]] = {}
        self._heap: list[tuple[float, int, K]] = []
        self._count = 0

    def __len__(self) -> int:
        return len(self._heap)

    def set(self, key: K, at: float, value: V) -> None:
        """Have *value* due at *at* under *key*."""
        self._count += 1
        self._entries[key] = (at, self._count, value)
        heapq.heappush(self._heap, (at, self._count, key))
        if len(self._heap) > 4 * len(self._entries) + 64:  # mostly what was replaced
            self._heap = [(at, number, key) for key, (at, number, _) in self._entries.items()]
            heapq.heapify(self._heap)

    def drop(self, key: K) -> None:
        """Forget what *key* waits for."""
        self._entries.pop(key, None)

    def __contains__(self, key: K) -> bool:
        return key in self._entries

    def next(self) -> float | None:
        """Return when the next one is due, None for never."""
        while self._heap:
            at, number, key = self._heap[0]
            if key in self._entries and self._entries[key][1] == number:
                return at
            heapq.heappop(self._heap)
        return None

    def pop_due(self, now: float) -> Iterator[tuple[K, V]]:
        """Yield and forget what is due at *now*, earliest first."""
        while (at := self.next()) is not None and at <= now:
            _, _, key = heapq.heappop(self._heap)
            yield key, self._entries.pop(key)[2]
