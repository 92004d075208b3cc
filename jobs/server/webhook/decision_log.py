"""Decisions on their way to the history: bounded, and never waited for.

The history of decisions: spooled here, flushed by the supervisor, read where the store can be reached.
"""

import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta

import msgspec
import structlog

from featurestore.store import spool
from featurestore.store.database import Store
from jobs.config import Settings
from jobs.runtime.periodic import Periodic
from jobs.server.webhook.handler import Decided
from jobs.server.webhook.unwritten import Unwritten
from pipeline.errors import ColocationError


class Spool:
    """Takes decisions from the admission path and writes them in batches from a thread of its own.

    Where more than *room* wait, further ones are refused, which the caller counts. *write* gets each batch once,
    and an empty one when nothing waits; if it raises, the batch is lost and *lost* is told how many those were.
    *unwritten* knows how many wait, for a successor of this process.
    """

    BATCH = 1000

    def __init__(
        self,
        write: Callable[[Sequence[Decided]], object],
        lost: Callable[[int], object],
        room: int = 10_000,
        seconds: float = 1.0,
        unwritten: Unwritten | None = None,
    ) -> None:
        self._write = write
        self._lost = lost
        self._room = room
        self._unwritten = unwritten or Unwritten()
        self._waiting: deque[Decided] = deque()
        self._recent: deque[Decided] = deque(maxlen=1000)
        self._writing = threading.Lock()
        self._thread = Periodic("decisions", seconds, self.flush, finally_=True)

    def __call__(self, decided: Decided) -> bool:
        """Take one decision; returns whether there was room."""
        self._recent.append(decided)
        if len(self._waiting) >= self._room:
            return False
        self._unwritten.take()
        self._waiting.append(decided)
        return True

    @property
    def recent(self) -> tuple[Decided, ...]:
        """The last decisions of this process, oldest first."""
        return tuple(self._recent)

    def start(self) -> None:
        """Begin to write."""
        self._thread.start()

    def close(self) -> None:
        """Write what is left and stop."""
        self._thread.close()

    def flush(self) -> None:
        """Write what waits, in batches."""
        with self._writing:
            while True:
                batch = [self._waiting.popleft() for _ in range(min(self.BATCH, len(self._waiting)))]
                try:
                    self._write(batch)
                except Exception:
                    self._lost(len(batch))
                    raise
                finally:
                    self._unwritten.done(len(batch))
                if not self._waiting:
                    return


_log = structlog.get_logger(__name__)

#: A person waits for the answer: give up on a busy file early, what this process remembers is there anyway.
PATIENCE = timedelta(seconds=3)

#: So many questions have their last answer kept, for while the store is busy, where it has no more rows than this.
_QUESTIONS, _ROWS = 16, 1000


class History:
    """Decisions of one process on their way to the store, and those of all processes out of it."""

    def __init__(self, settings: Settings) -> None:
        self._spool = spool.Spool(settings.store.spool)
        self._store = Store(settings.store.path, PATIENCE)
        self._last: dict[tuple[object, ...], Sequence[Mapping[str, object]]] = {}

    def keep(self, batch: Sequence[Decided]) -> None:
        """Append a batch, or none, to the spool, and hand over what has waited long enough.

        Raises `BadInput` where the directory cannot be written.
        """
        self._spool.append(one.kept for one in batch)

    def close(self) -> None:
        """Hand over what is left."""
        self._spool.close()

    def read(self, filters: Mapping[str, str], limit: int, /) -> Sequence[Mapping[str, object]]:
        """Return stored decisions, the newest first; none where this replica has no store.

        Where it is busy, those that the same question was last answered with.
        """
        if not self._store.path.exists():
            return ()
        asked = (*sorted(filters.items()), limit)
        try:
            rows = self._store.read(lambda con: spool.recent(con, limit=limit, **filters).to_pylist())
        except ColocationError as error:
            _log.warning("stored decisions not read", error=str(error))
            return self._last.get(asked, ())
        found = [{**row, "at": _utc(row["at"])} for row in rows]
        if len(found) <= _ROWS:
            if len(self._last) >= _QUESTIONS:
                self._last.clear()
            self._last[asked] = found
        return found

    def one(self, decision: str, /) -> Mapping[str, object] | None:
        """Return a stored decision with its document, None where it is not stored, or there is no store.

        Raises `SourceError` where the store cannot be read in time.
        """
        if not self._store.path.exists():
            return None
        row = self._store.read(lambda con: spool.one(con, decision))
        return None if row is None else {**row, "at": _utc(row["at"]), "document": msgspec.Raw(row["document"])}


def _utc(at: datetime) -> datetime:
    return at.astimezone(UTC)
