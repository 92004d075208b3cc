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
from jobs.runtime.periodic import PeriodicTask
from jobs.server.webhook.handler import AdmissionResult
from jobs.server.webhook.unwritten import Unwritten
from pipeline.errors import ColocationError


class DecisionQueue:
    """Takes decisions from the admission path and writes them in batches from a thread of its own.

    Where more than *room* wait, further ones are refused, which the caller counts. *write* gets each batch once,
    and an empty one when nothing waits; if it raises, the batch is lost and *lost* is told how many those were.
    *unwritten* knows how many wait, for a successor of this process.
    """

    BATCH_SIZE = 1000

    def __init__(
        self,
        write: Callable[[Sequence[AdmissionResult]], object],
        on_lost: Callable[[int], object],
        max_size: int = 10_000,
        interval_s: float = 1.0,
        unwritten: Unwritten | None = None,
    ) -> None:
        self._write = write
        self._on_lost = on_lost
        self._max_size = max_size
        self._unwritten = unwritten or Unwritten()
        self._pending: deque[AdmissionResult] = deque()
        self._recent: deque[AdmissionResult] = deque(maxlen=1000)
        self._flush_lock = threading.Lock()
        self._thread = PeriodicTask("decisions", interval_s, self.flush, run_on_close=True)

    def __call__(self, decided: AdmissionResult) -> bool:
        """Take one decision; returns whether there was room."""
        self._recent.append(decided)
        if len(self._pending) >= self._max_size:
            return False
        self._unwritten.take()
        self._pending.append(decided)
        return True

    @property
    def recent(self) -> tuple[AdmissionResult, ...]:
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
        with self._flush_lock:
            while True:
                batch = [self._pending.popleft() for _ in range(min(self.BATCH_SIZE, len(self._pending)))]
                try:
                    self._write(batch)
                except Exception:
                    self._on_lost(len(batch))
                    raise
                finally:
                    self._unwritten.done(len(batch))
                if not self._pending:
                    return


_log = structlog.get_logger(__name__)

#: A person waits for the answer: give up on a busy file early, what this process remembers is there anyway.
STORE_TIMEOUT = timedelta(seconds=3)

#: So many questions have their last answer kept, for while the store is busy, where it has no more rows than this.
_MAX_CACHED_QUERIES, _MAX_CACHED_ROWS = 16, 1000


class DecisionLog:
    """Decisions of one process on their way to the store, and those of all processes out of it."""

    def __init__(self, settings: Settings) -> None:
        self._spool = spool.Spool(settings.store.spool)
        self._store = Store(settings.store.path, STORE_TIMEOUT)
        self._last_results: dict[tuple[object, ...], Sequence[Mapping[str, object]]] = {}

    def append(self, batch: Sequence[AdmissionResult]) -> None:
        """Append a batch, or none, to the spool, and hand over what has waited long enough.

        Raises `BadInput` where the directory cannot be written.
        """
        self._spool.append(one.decision for one in batch)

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
            rows = self._store.read(lambda con: spool.list_decisions(con, limit=limit, **filters).to_pylist())
        except ColocationError as error:
            _log.warning("stored decisions not read", error=str(error))
            return self._last_results.get(asked, ())
        found = [{**row, "at": _utc(row["at"])} for row in rows]
        if len(found) <= _MAX_CACHED_ROWS:
            if len(self._last_results) >= _MAX_CACHED_QUERIES:
                self._last_results.clear()
            self._last_results[asked] = found
        return found

    def get(self, decision: str, /) -> Mapping[str, object] | None:
        """Return a stored decision with its document, None where it is not stored, or there is no store.

        Raises `SourceError` where the store cannot be read in time.
        """
        if not self._store.path.exists():
            return None
        row = self._store.read(lambda con: spool.get_decision(con, decision))
        return None if row is None else {**row, "at": _utc(row["at"]), "document": msgspec.Raw(row["document"])}


def _utc(at: datetime) -> datetime:
    return at.astimezone(UTC)
