"""The list-then-watch loop that keeps a local copy of Kubernetes objects up to date.

The watcher lists the objects and then watches from the list's resource version. When a watch ends normally, it
resumes from the last version. When that version has expired (HTTP 410), it lists again. Failures are retried with
exponential backoff and jitter.
"""

import random
import threading
import time
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from pipeline.clients.kubernetes import WatchEvent, WatchStream
from pipeline.errors import ColocationError, SourceError, TemporaryError
from pipeline.records import Listing


class WatchSource(Protocol):
    """The methods of `KubernetesClient` that a watcher needs."""

    def list(self, path: str, *, label_selector: str = "", field_selector: str = "") -> Listing:
        """List all objects under an API path."""
        ...

    def watch(
        self,
        path: str,
        resource_version: str,
        *,
        label_selector: str = "",
        field_selector: str = "",
        seconds: float = 120.0,
    ) -> WatchStream:
        """Watch for changes after a resource version."""
        ...


class _Versioned(msgspec.Struct, rename="camel"):
    resource_version: str | None = None


class _Object(msgspec.Struct):
    metadata: _Versioned | None = None


_OBJECT_DECODER = msgspec.json.Decoder(_Object)


class Watcher:
    """Watches one API path and passes the changes to callbacks.

    The callbacks run one at a time in the watcher's thread. If `on_replace` or `on_event` raises, the local copy may
    be inconsistent, so the watcher lists the objects again.

    Args:
        source: Kubernetes client.
        path: API path of the collection.
        on_replace: Receives all objects of a list. Objects that are absent from it have been deleted.
        on_event: Receives the event type (ADDED, MODIFIED or DELETED) and the object.
        on_error: Receives each failure, for logs and metrics.
        label_selector: Kubernetes label selector.
        field_selector: Kubernetes field selector.
        seconds: Duration of each watch request.
        backoff: Initial and maximum delay between retries, in seconds.
        stop: Event that ends the loop.
        clock: Monotonic clock, in seconds.
        jitter: Source of random numbers in [0, 1].
    """

    def __init__(
        self,
        source: WatchSource,
        path: str,
        *,
        on_replace: Callable[[Sequence[msgspec.Raw]], None],
        on_event: Callable[[str, msgspec.Raw], None],
        on_error: Callable[[Exception], None] = lambda error: None,
        label_selector: str = "",
        field_selector: str = "",
        seconds: float = 120.0,
        backoff: tuple[float, float] = (0.5, 60.0),
        stop: threading.Event | None = None,
        clock: Callable[[], float] = time.monotonic,
        jitter: Callable[[], float] = random.random,
    ) -> None:
        self._source, self._path = source, path
        self._on_replace, self._on_event, self._on_error = on_replace, on_event, on_error
        self._label_selector, self._field_selector = label_selector, field_selector
        self._seconds, self._backoff = seconds, backoff
        self._stop = stop or threading.Event()
        self._clock, self._jitter = clock, jitter
        self._lock = threading.Lock()
        self._current: WatchStream | None = None
        self._last_contact: float | None = None
        self._failures = 0
        self._version = ""
        #: Set once the first list has been passed to `on_replace`.
        self.synced = threading.Event()
        self.last_error = ""

    @property
    def failures(self) -> int:
        """The number of consecutive failures."""
        return self._failures

    def staleness(self) -> float:
        """Return the seconds since the last list, event, bookmark or normal end of a watch (initially infinite)."""
        return float("inf") if self._last_contact is None else max(0.0, self._clock() - self._last_contact)

    def start(self) -> threading.Thread:
        """Run the loop in a new daemon thread, and return the thread."""
        thread = threading.Thread(target=self.run, name=f"watch {self._path}", daemon=True)
        thread.start()
        return thread

    def stop(self) -> None:
        """Make `run` return, even if it is waiting for an event."""
        self._stop.set()
        with self._lock:
            current = self._current
        if current is not None:
            current.close()

    def run(self) -> None:
        """List and watch until stopped."""
        while not self._stop.is_set():
            try:
                if not self._version:
                    self._relist()
                self._watch()
            except SourceError as error:
                if error.reason == "gone" or not isinstance(error, TemporaryError):
                    self._version = ""
                self._back_off(error)
            except Exception as error:  # a callback failed: list again, and keep the loop alive
                self._version = ""
                self._back_off(error)

    def _relist(self) -> None:
        listing = self._source.list(
            self._path, label_selector=self._label_selector, field_selector=self._field_selector
        )
        self._record_contact()
        self._on_replace(listing.items)
        self._version = listing.resource_version
        self.synced.set()

    def _watch(self) -> None:
        """Watch until the server ends the request. An immediate end without events counts as a failure."""
        started, received_event = self._clock(), False
        stream = self._source.watch(
            self._path,
            self._version,
            label_selector=self._label_selector,
            field_selector=self._field_selector,
            seconds=self._seconds,
        )
        with self._lock:
            self._current = stream
        try:
            if self._stop.is_set():
                stream.close()
            for event in stream:
                received_event = True
                self._record_contact()
                self._failures = 0
                self._dispatch(event)
        finally:
            with self._lock:
                self._current = None
            stream.close()
        if self._stop.is_set():
            return
        if not received_event and self._clock() - started < min(1.0, self._seconds / 2):
            raise TemporaryError("kubernetes", "watch_ended", f"watch of {self._path} ended immediately")
        self._record_contact()
        self._failures = 0

    def _dispatch(self, event: WatchEvent) -> None:
        meta = _OBJECT_DECODER.decode(event.object).metadata
        if event.type in ("ADDED", "MODIFIED", "DELETED"):
            self._on_event(event.type, event.object)
        if meta is not None and meta.resource_version:
            self._version = meta.resource_version

    def _record_contact(self) -> None:
        self._last_contact = self._clock()

    def _back_off(self, error: Exception) -> None:
        """Report the error and wait. The delay doubles with each consecutive failure, up to the maximum."""
        if self._stop.is_set():
            return
        self._failures += 1
        self.last_error = str(error).split("\n")[0] if isinstance(error, ColocationError) else type(error).__name__
        self._on_error(error)
        initial, limit = self._backoff
        delay = min(limit, initial * 2.0 ** min(self._failures - 1, 30))
        retry_after = error.delay if isinstance(error, TemporaryError) and error.reason != "gone" else 0.0
        self._stop.wait(max(delay * (0.5 + 0.5 * self._jitter()), min(retry_after, limit)))
