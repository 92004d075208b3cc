"""Where plans of disks are asked for: by a person over HTTP, and by the scheduler as its extender."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from threading import Lock
from typing import Any

from featurestore.snapshot import Snapshot
from jobs.config import DiskSettings
from jobs.disks import inputs
from jobs.disks.cache import DiskCache
from pipeline.disk_records import DiskPod
from pipeline.errors import BadInput
from pipeline.objects import disks as wire
from rules.disks.inventory import Inventory
from rules.disks.plan import Plan, plan_volumes
from rules.disks.requests import PodVolumes


class DiskPlanner:
    """Plans from the live disks of the cluster that is *served* from a snapshot once they are known, else from the
    snapshot's, laid out when asked."""

    def __init__(
        self,
        settings: DiskSettings,
        served: Callable[[Snapshot], str],
        snapshot: Callable[[], Snapshot],
        live: DiskCache | None,
    ) -> None:
        self._settings = settings
        self._served_cluster = served
        self._snapshot = snapshot
        self._cache = live
        self._snapshot_inventory: tuple[Snapshot, str, Inventory] | None = None
        self._lock = Lock()

    def on_snapshot(self, snapshot: Snapshot) -> None:
        """Lay out what *snapshot* knows of disks, before anybody waits for it."""
        if len(snapshot["disks"]):
            self._inventory_of_snapshot(snapshot, self._served_cluster(snapshot))

    def plan(
        self,
        pod: Mapping[str, Any],
        nodes: Sequence[str] | None = None,
        *,
        objects: Iterable[Mapping[str, Any]] = (),
        cluster: str | None = None,
    ) -> Plan:
        """Plan for *pod* on *nodes* (None: all), *objects* being claims and classes that do not exist yet.

        Raises `BadInput` for a pod or annotations that cannot be read.
        """
        read = wire.parse_disk_object({"kind": "Pod", **pod})
        if not isinstance(read, DiskPod):
            raise BadInput(f"kind {pod.get('kind')!r}: not a Pod")
        disks = inputs.with_objects(self._inventory(cluster, read), objects)
        return plan_volumes(
            read, disks, nodes, sequential=self._settings.sequential, symmetric=self._settings.symmetric
        )

    def volumes(self, pod: Mapping[str, Any], namespace: str, timeout: float) -> PodVolumes | None:
        """Return what *pod* mounts in *namespace*, and the live disks; None without either.

        Waits at most *patience* seconds for claims that nobody has seen. Raises `BadInput` for a template that cannot
        be read.
        """
        read = inputs.parse_pod_with_claims(pod, namespace)
        if read is None or self._cache is None or not self._cache.fresh:
            return None
        disks = self._cache.inventory_for(read, timeout)
        return None if disks is None else PodVolumes(read, disks, self._settings.symmetric)

    def _inventory(self, cluster: str | None, pod: DiskPod) -> Inventory:
        """Return the newest layout of *cluster* (None: that which is served), with the claims of *pod* where they are
        known."""
        snapshot = self._snapshot()
        served = self._served_cluster(snapshot)
        named = cluster or served
        if self._cache is not None and named == served and (live := self._cache.inventory_for(pod)) is not None:
            return live
        return self._inventory_of_snapshot(snapshot, named)

    def _inventory_of_snapshot(self, snapshot: Snapshot, cluster: str) -> Inventory:
        with self._lock:  # one lays out, the others wait for it
            laid = self._snapshot_inventory
            if laid is None or laid[0] is not snapshot or laid[1] != cluster:
                laid = self._snapshot_inventory = (
                    snapshot,
                    cluster,
                    inputs.inventory_from_snapshot(snapshot, cluster),
                )
            return laid[2]
