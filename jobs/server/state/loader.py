"""What answers are given from at one moment: a snapshot and what was prepared from it and from the live cluster.

A watcher thread loads and prepares; readers take the one reference `State.current` and never wait. The admission path
therefore sees no disk and no lock.

Whether a process answers, and how its loads of snapshots went.
"""

import gc
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from threading import Lock
from typing import Final, Generic, Literal, Protocol, TypeVar

import structlog

from featurestore.registry.snapshot_file import load_last_copy, load_snapshot
from featurestore.snapshot import NEVER, Snapshot, empty_snapshot
from jobs.metrics.pipeline import SnapshotLoadStatus
from jobs.runtime import tracing
from jobs.runtime.periodic import FileSignature, PeriodicTask, file_signature
from jobs.server.bodies import Readiness
from jobs.server.state.cluster_cache import ClusterCache
from jobs.server.webhook import memory
from jobs.server.webhook.turns import Turns
from pipeline.errors import BadInput

V = TypeVar("V")
V_co = TypeVar("V_co", covariant=True)
_log = structlog.get_logger(__name__)

#: Answers where there is a snapshot that cannot be taken up, and no former one: too old for all but stated needs.
UNREADABLE: Final = empty_snapshot(NEVER, "unreadable")


class ViewFactory(Protocol[V_co]):
    """Prepare the view of one cluster from *snapshot* and, where it is watched, from the live cluster."""

    def __call__(self, snapshot: Snapshot, cluster: str, at: datetime, /) -> V_co: ...


@dataclass(frozen=True, slots=True)
class ServingState(Generic[V]):
    """One immutable moment; *view* is that of *cluster*, *others* of further ones, prepared when first asked for."""

    snapshot: Snapshot
    view: V
    loaded: datetime
    generation: int
    other_views: dict[str, V] = field(default_factory=dict)
    cluster: str = ""


class StateLoader(Generic[V]):
    """Holds the current moment and replaces it when the snapshot file or the live cluster changed.

    Changes of the live cluster are taken up every two seconds, and never so often that preparing views, and answers
    from them, takes more than a twentieth of one core; but every ten seconds in any case. Own reservations alone
    are no hurry: pods that are alike are spread over the best nodes without a new view.
    """

    POLL = 0.25
    SHARE = 0.05
    SHORTEST = 2.0
    RETRY = 5.0
    LONGEST = 10.0

    def __init__(
        self,
        path: Path,
        cluster: str,
        prepare: ViewFactory[V],
        changes: Callable[[], int] = lambda: 0,
        reserved: Callable[[], int] = lambda: 0,
        answering: Callable[[], float] = lambda: 0.0,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
        retire: Callable[[V, V], None] = lambda former, view: None,
        served: Callable[[Snapshot], str] | None = None,
        directory: Path | None = None,
    ) -> None:
        """Load what is there; an absent file is an empty snapshot, a damaged one `UNREADABLE`, until one is whole.

        Processes with one *directory* share what they read there, and who takes the place of another begins with what
        that one had where the file is gone or damaged.

        *changes* returns a number that differs after any change of the live cluster, *reserved* one that differs
        after any of own reservations, *answering* the seconds that were spent so far on answers that a new view makes
        necessary. *retire* is told of each view that another took the place of, and of that one. *served* says which
        cluster is served from a snapshot (None: always *cluster*).
        """
        self.failures = 0
        self.loads = 0
        self.has_snapshot = False
        self.unreadable = False
        self._path = path
        self._directory = directory
        self._prepare = prepare
        self._count = changes
        self._reserved = reserved
        self._reservations = 0
        self._latest = 0.0
        self._answering = answering
        self._answered = 0.0
        self._now = now
        self._retire = retire
        self._served = served or (lambda snapshot: cluster)
        self._turns = Turns(path)
        self._seen: FileSignature = ()
        self._changes = 0
        self._earliest = 0.0
        self._again = 0.0
        self._lock = Lock()
        self._listeners: list[Callable[[Snapshot], None]] = []
        snapshot = empty_snapshot(now())
        cluster = self._served(snapshot)
        self.current: ServingState[V] = ServingState(
            snapshot, prepare(snapshot, cluster, now()), now(), 0, cluster=cluster
        )
        self.refresh()
        self._thread = PeriodicTask("snapshot", self.POLL, self.refresh)

    @property
    def cluster(self) -> str:
        """The cluster that is served, of which the view is."""
        return self.current.cluster

    @property
    def created(self) -> datetime | None:
        """When the snapshot that answers was made; None where there is one that cannot be read, and no former one."""
        snapshot = self.current.snapshot
        return None if snapshot is UNREADABLE else snapshot.created

    def on_reload(self, listener: Callable[[Snapshot], None]) -> None:
        """Call *listener* in the watcher's thread with each new snapshot, and now with the current one."""
        self._listeners.append(listener)
        listener(self.current.snapshot)

    def start(self) -> None:
        """Begin to watch the file."""
        self._thread.start()

    def close(self) -> None:
        """Stop watching; the current moment stays."""
        self._thread.close()

    def refresh(self) -> bool:
        """Take up a changed file or cluster; returns whether there is a new moment.

        The first file is taken up at once, another in turn with the processes beside this one.
        """
        if not self.loads or file_signature([self._path]) == self._seen:
            return self._refreshed(reload=True)
        if time.monotonic() < self._again:  # the cluster is followed from the former one meanwhile
            return self._refreshed(reload=False)
        with self._turns.turn() as mine:
            return self._refreshed(reload=mine)

    def _refreshed(self, *, reload: bool) -> bool:
        with self._lock:
            fresh = self._reload() if reload else None
            other = fresh or self._nothing()
            if not other and not self._due():
                return False
            began = time.monotonic()
            snapshot = other or self.current.snapshot
            cluster = self._served(snapshot)
            # A collection in the midst of it would walk over all that is being built, and stop every thread.
            gc.disable()
            self._changes, self._reservations = self._count(), self._reserved()
            now = self._now()
            try:
                view = self._prepare(snapshot, cluster, now)
            except Exception as error:
                self.failures += 1
                again = time.monotonic() + self.RETRY
                self.unreadable = self.unreadable or fresh is not None
                if fresh:  # it is taken up once its view can be prepared
                    self._again, self._seen, self._changes = again, (), -1
                else:
                    self._earliest = again
                _log.error(f"view not prepared, {self._stays()}", error=f"{type(error).__name__}: {error}")
                gc.enable()
                return False
            former, loaded = self.current.view, now if other else self.current.loaded
            self.current = ServingState(snapshot, view, loaded, self.current.generation + 1, cluster=cluster)
            self.has_snapshot = self.has_snapshot or fresh is not None
            took = time.monotonic() - began
            # What was built, and answered since, lives long and holds no cycles: no later collection is to walk over
            # it, which would stop every thread. What dies is freed by its count all the same.
            if not other:
                gc.collect(1)
            gc.freeze()
            gc.enable()
            self._earliest = time.monotonic() + max(self.SHORTEST, took / self.SHARE)
            self._latest = max(self._earliest, time.monotonic() + self.LONGEST)
            self._answered = self._answering()
            self._retire(former, view)
        if other:
            self._settle(other, took)
        return True

    def view_of(self, cluster: str) -> V:
        """The view of *cluster*, prepared when first asked for; not for the admission path."""
        current = self.current
        if cluster == current.cluster:
            return current.view
        with self._lock:
            if cluster not in current.other_views:
                current.other_views[cluster] = self._prepare(current.snapshot, cluster, self._now())
            return current.other_views[cluster]

    def _reload(self) -> Snapshot | None:
        seen = file_signature([self._path])
        if seen == self._seen:
            return None
        self._seen = seen
        if seen == (None,):
            self.unreadable = False
            return self._former()
        try:
            snapshot: Snapshot | None = load_snapshot(self._path, self._directory)
            self.unreadable = False
        except BadInput as error:
            self.failures += 1
            self.unreadable = True
            snapshot = self._former()
            stays = "that of the process before this one answers" if snapshot else self._stays()
            _log.error(f"snapshot not loaded, {stays}", error=str(error))
        self.loads += snapshot is not None
        return snapshot

    def _former(self) -> Snapshot | None:
        """Return what the process had that this one took the place of, where this one has nothing."""
        return None if self.has_snapshot or self._directory is None else load_last_copy(self._directory)

    def _nothing(self) -> Snapshot | None:
        """Return the snapshot without anything in it that is to answer, where none is held and another does."""
        if self.has_snapshot or time.monotonic() < self._earliest:
            return None
        if self.unreadable == (self.current.snapshot is UNREADABLE):
            return None
        return UNREADABLE if self.unreadable else empty_snapshot(self._now())

    def _stays(self) -> str:
        """Say what answers while there is a snapshot that cannot."""
        return (
            "the former one stays" if self.has_snapshot else "there is no former one: only stated needs are advised"
        )

    def _due(self) -> bool:
        changed, now = self._count() != self._changes, time.monotonic()
        if now < self._earliest or not (changed or self._reserved() != self._reservations):
            return False
        spent = self._answering() - self._answered
        return now >= self._latest or (changed and now >= self._earliest - self.SHORTEST + spent / self.SHARE)

    def _settle(self, snapshot: Snapshot, took: float) -> None:
        for listener in self._listeners:
            listener(snapshot)
        memory.give_back()
        if not self.has_snapshot:
            return
        tracing.record_finished_span("snapshot swap", took, {"snapshot": snapshot.version})
        _log.info("snapshot loaded", version=snapshot.version, created=str(snapshot.created), seconds=round(took, 3))


def get_readiness(state: StateLoader[V], live: ClusterCache | None, patience: float) -> Readiness:
    """Ready with whatever is known: a fresh installation, without snapshot, has to answer too.

    Where a snapshot is there, and neither it nor a former one can be used, others answer better or nobody does. Until
    *patience* (of the monotonic clock) a replica may fetch one first: beside it others answer that have theirs.
    """
    status: Literal["ready", "starting", "unreadable"] = "ready"
    if not state.has_snapshot and state.unreadable:
        status = "unreadable"
    elif not state.loads and time.monotonic() < patience:
        status = "starting"
    return Readiness(status, state.current.snapshot.version, live is not None and live.synced)


def get_load_stats(state: StateLoader[V]) -> SnapshotLoadStatus:
    """Return what the metrics tell of the snapshot."""
    return SnapshotLoadStatus(state.created, state.loads, state.failures, state.unreadable)
