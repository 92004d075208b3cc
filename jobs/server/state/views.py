"""Views for the service: learned columns once a snapshot, the live cluster by what changed in it."""

from collections.abc import Callable
from datetime import datetime
from typing import Final

from featurestore.snapshot import Snapshot
from jobs.server.state.assumed_pods import AssumedPods
from jobs.server.state.cluster_cache import ClusterCache
from pipeline.records import Pod
from rules.plugins import interference
from rules.view.policy import Policy
from rules.view.running_pods import AssumedPod
from rules.view.updates import Changes, apply_changes
from rules.view.view import SnapshotIndex, View, build_view, index_snapshot, with_workflows

#: Where more pods changed at once, laying all of them out anew is quicker.
_MANY: Final = 5000


class ViewUpdater:
    """Prepares the views of the cluster that is *served* from a snapshot, which it remembers to bring the next one up
    to date; called by one thread."""

    def __init__(
        self,
        served: Callable[[Snapshot], str],
        policy: Policy,
        reservations: AssumedPods,
        live: Callable[[], ClusterCache | None],
    ) -> None:
        self._served = served
        self._reservations = reservations
        self._live = live
        self._policy = policy
        self._snapshot: Snapshot | None = None
        self._known: SnapshotIndex | None = None
        self._learned: SnapshotIndex | None = None
        self._stated = -1
        self._view: View | None = None
        self._laid: tuple[int, bool] | None = None
        self._pods: dict[str, Pod] = {}
        self._reserved: dict[str, AssumedPod] = {}

    def __call__(self, snapshot: Snapshot, cluster: str, at: datetime, /) -> View:
        """Return the view of *cluster* at *at*."""
        if cluster != self._served(snapshot):
            return build_view(self._learn(snapshot, cluster), at)
        live = self._live()
        live = live if live is not None and live.synced else None
        former, self._view = self._view, None  # whatever fails below, the next view is made anew
        laid = (live.node_changes if live is not None else -1, live is not None)
        learned = self._stating(snapshot, cluster, live)
        if learned is not self._learned:
            self._learned, former = learned, None
        touched = live.take_changed_pods() if live is not None else ()
        reserved = {each.decision: each for each in self._reservations.current()}
        if former is None or laid != self._laid or touched is None or len(touched) > _MANY:
            view = self._anew(learned, live, reserved, at)
        else:
            view = self._next(former, live, touched, reserved, at)
        interference.fallback_labels(view, self._policy)  # each first answer asks for it
        self._view, self._laid, self._reserved = view, laid, reserved
        return view

    def _stating(self, snapshot: Snapshot, cluster: str, live: ClusterCache | None) -> SnapshotIndex:
        """Return what *snapshot* knows, with the workflows as they are now: those that it saw may be long changed."""
        stated = live.workflow_changes if live is not None else -1
        if self._known is None or snapshot is not self._snapshot:
            self._known, self._snapshot = self._learn(snapshot, cluster), snapshot
        elif self._learned is not None and stated == self._stated:
            return self._learned
        now = live.workflows() if live is not None else None
        self._stated = stated
        return self._known if now is None else with_workflows(self._known, now)

    def _learn(self, snapshot: Snapshot, cluster: str) -> SnapshotIndex:
        policy = self._policy
        labels, prefix = policy.function_labels, policy.label_prefix
        return index_snapshot(
            snapshot, cluster, function_labels=labels, label_prefix=prefix, overwritten=policy.overwrites_labels
        )

    def _anew(
        self, learned: SnapshotIndex, live: ClusterCache | None, reserved: dict[str, AssumedPod], at: datetime
    ) -> View:
        self._pods = live.pods_by_uid() if live is not None else {}
        return build_view(
            learned,
            at,
            nodes=live.nodes() if live is not None else None,
            pods=list(self._pods.values()) if live is not None else None,
            services=live.services() if live is not None else {},
            namespace_labels=live.namespaces() if live is not None else {},
            assumed_pods=list(reserved.values()),
        )

    def _next(
        self, former: View, live: ClusterCache | None, touched: set[str] | tuple[()], reserved: dict[str, AssumedPod],
        at: datetime,
    ) -> View:  # fmt: skip
        came, gone = [], []
        for uid in touched:
            before, now = self._pods.get(uid), live.pod(uid) if live is not None else None
            if before is now:
                continue
            if before is not None:
                gone.append(before)
            if now is not None:
                came.append(now)
                self._pods[uid] = now
            else:
                del self._pods[uid]
        changes = Changes(
            added=tuple(came),
            removed=tuple(gone),
            assumed=tuple(each for name, each in reserved.items() if name not in self._reserved),
            forgotten=tuple(each for name, each in self._reserved.items() if name not in reserved),
            services=live.services() if live is not None else None,
            namespace_labels=live.namespaces() if live is not None else None,
        )
        return apply_changes(former, at, changes)
