"""The log of admission decisions.

The webhook puts each decision into a `DecisionQueue`. A background thread appends them to spool files, which the
supervisor moves into the store. `DecisionLog` writes those files and reads the store.
"""

import itertools
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, timedelta
from typing import Final

import msgspec
import structlog

from colocation_advisor.server.state.fair_buffer import FairBuffer
from colocation_advisor.server.webhook.handler import AdmissionResult
from featurestore.store.engine.database import Store
from featurestore.store.writes.decision_spool import Spool, get_decision, list_decisions
from jobs.config import StoreSettings
from jobs.runtime.periodic import PeriodicTask
from pipeline.errors import ColocationError

_log = structlog.get_logger(__name__)

#: Timeout of an API request for a locked store.
STORE_TIMEOUT = timedelta(seconds=3)

#: Limits of the query results that are cached as a fallback for a locked store.
_MAX_CACHED_QUERIES: Final = 16
_MAX_CACHED_ROWS: Final = 1000

_MAX_PENDING_BYTES = 32 << 20
_MAX_RECENT_BYTES = 4 << 20

#: Bytes of decisions that a worker records per namespace and day. Beyond the first quota it omits their documents,
#: and beyond the second it drops them.
DOCUMENT_QUOTA_BYTES = 32 << 20
DECISION_QUOTA_BYTES = 64 << 20
#: Further namespaces share one quota with those that do not exist.
_MAX_QUOTAS: Final = 10_000


class DecisionQueue:
    """A queue of decisions with a daily quota per namespace, which a background thread writes in batches."""

    BATCH_SIZE = 1000

    def __init__(
        self,
        write: Callable[[Sequence[AdmissionResult]], object],
        on_lost: Callable[[int], object],
        namespace_exists: Callable[[str], bool] = lambda namespace: True,
        max_bytes: int = _MAX_PENDING_BYTES,
        interval_s: float = 1.0,
    ) -> None:
        """Create a queue.

        Args:
            write: Writes a batch. It receives an empty batch if no decision is pending.
            on_lost: Receives the number of decisions that were evicted, or not written because `write` raised.
            namespace_exists: Tells real namespaces from invented ones.
            max_bytes: Size of the pending decisions at which the largest namespace loses its oldest ones.
            interval_s: Seconds between flushes.
        """
        self._write = write
        self._on_lost = on_lost
        self._namespace_exists = namespace_exists
        self._pending: FairBuffer[AdmissionResult] = FairBuffer(max_bytes)
        self._recent: FairBuffer[AdmissionResult] = FairBuffer(_MAX_RECENT_BYTES)
        self._keys = itertools.count()
        self._day = date.min
        self._used_bytes: Counter[str] = Counter()
        self._flush_lock = threading.Lock()
        self._thread = PeriodicTask("decisions", interval_s, self.flush, run_on_close=True)

    def __call__(self, result: AdmissionResult) -> bool:
        """Enqueue a decision without blocking. Return False if its namespace has used up its quota."""
        decision = result.decision
        key = next(self._keys)
        if decision.at.date() != self._day:
            self._day = decision.at.date()
            self._used_bytes = Counter()
        namespace = decision.namespace
        if namespace not in self._used_bytes and (
            len(self._used_bytes) >= _MAX_QUOTAS or not self._namespace_exists(namespace)
        ):
            namespace = ""
        size = len(msgspec.json.encode(decision))
        self._recent.put(namespace, key, AdmissionResult(decision, result.reason), size)
        if self._used_bytes[namespace] >= DECISION_QUOTA_BYTES:
            return False
        if self._used_bytes[namespace] >= DOCUMENT_QUOTA_BYTES:
            decision = msgspec.structs.replace(decision, document={})
            size = len(msgspec.json.encode(decision))
        self._used_bytes[namespace] += size
        if evicted := self._pending.put(namespace, key, AdmissionResult(decision, result.reason), size):
            self._on_lost(evicted)
        return True

    @property
    def recent(self) -> list[AdmissionResult]:
        """The latest decisions of this process, oldest first."""
        return self._recent.values()

    def start(self) -> None:
        """Start the background thread."""
        self._thread.start()

    def close(self) -> None:
        """Write the pending decisions and stop the background thread."""
        self._thread.close()

    def flush(self) -> None:
        """Write all pending decisions."""
        with self._flush_lock:
            pending = self._pending.pop_oldest()
            for first in range(0, max(len(pending), 1), self.BATCH_SIZE):
                try:
                    self._write(pending[first : first + self.BATCH_SIZE])
                except Exception:
                    self._on_lost(len(pending) - first)
                    raise


class DecisionLog:
    """Appends this worker's admission decisions to spool files on disk, and queries all decisions in the store."""

    def __init__(self, settings: StoreSettings) -> None:
        self._spool = Spool(settings.spool)
        self._store = Store(settings.path, STORE_TIMEOUT)
        self._last_results: dict[tuple[object, ...], Sequence[Mapping[str, object]]] = {}

    def append(self, batch: Sequence[AdmissionResult]) -> None:
        """Append admission decisions to this worker's spool file, and start a new file if that is due.

        Raises:
            BadInput: If the spool directory is not writable.
        """
        self._spool.append(result.decision for result in batch)

    def close(self) -> None:
        """Close the current spool file, so that the supervisor can move it into the store."""
        self._spool.close()

    def read(self, filters: Mapping[str, str], limit: int, /) -> Sequence[Mapping[str, object]]:
        """Return stored decisions, newest first.

        The result is empty on a replica without a store. While the store is locked, it is the previous result of
        the same query, if there is one.
        """
        if not self._store.path.exists():
            return ()
        query = (*sorted(filters.items()), limit)
        try:
            rows = self._store.read(lambda con: list_decisions(con, limit=limit, **filters).to_pylist())
        except ColocationError as error:
            _log.warning("cannot read decisions from the store; the list may be incomplete", error=str(error))
            return self._last_results.get(query, ())
        decisions = [{**row, "at": row["at"].astimezone(UTC)} for row in rows]
        if len(decisions) <= _MAX_CACHED_ROWS:
            if len(self._last_results) >= _MAX_CACHED_QUERIES:
                self._last_results.clear()
            self._last_results[query] = decisions
        return decisions

    def get(self, decision: str, /) -> Mapping[str, object] | None:
        """Return a stored admission decision with its full recommendation, or None if it is not stored.

        Raises:
            SourceError: If the store stays locked for longer than `STORE_TIMEOUT`.
        """
        if not self._store.path.exists():
            return None
        row = self._store.read(lambda con: get_decision(con, decision))
        if row is None:
            return None
        return {**row, "at": row["at"].astimezone(UTC), "document": msgspec.Raw(row["document"])}
