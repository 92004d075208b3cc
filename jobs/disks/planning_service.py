"""Choose drives for a pod's volumes on behalf of the HTTP API, the scheduler extender and the webhook."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from threading import Lock
from typing import Any

from featurestore.snapshot import Snapshot
from jobs.config import DiskSettings
from jobs.disks import inputs
from jobs.disks.inventory_cache import DiskCache
from pipeline.disk_records import DiskPod
from pipeline.errors import BadInput
from pipeline.objects import disks as disk_parsing
from rules.disks.inventory import DiskIndex
from rules.disks.plan import DrivePlan, plan_volumes
from rules.disks.replicas import ReplicaPlan, plan_replicas
from rules.disks.volume_requests import PodVolumes


class DiskPlanner:
    """Chooses drives for a pod's volumes, using watched storage objects or else those in the last snapshot."""

    def __init__(
        self,
        settings: DiskSettings,
        served_cluster: Callable[[Snapshot], str],
        snapshot: Callable[[], Snapshot],
        cache: DiskCache | None,
    ) -> None:
        self._settings = settings
        self._served_cluster = served_cluster
        self._snapshot = snapshot
        self._cache = cache
        self._snapshot_inventory: tuple[Snapshot, str, DiskIndex] | None = None
        self._lock = Lock()

    def on_snapshot(self, snapshot: Snapshot) -> None:
        """Index the drives and volumes of a new snapshot in advance, so that no request waits for that."""
        if len(snapshot["disks"]):
            self._inventory_of_snapshot(snapshot, self._served_cluster(snapshot))

    def plan(
        self,
        pod: Mapping[str, Any],
        nodes: Sequence[str] | None = None,
        *,
        objects: Iterable[Mapping[str, Any]] = (),
        cluster: str | None = None,
    ) -> DrivePlan:
        """Choose a drive for each of a pod's volumes on every candidate node, and score the nodes.

        `nodes` defaults to all nodes, and `cluster` to the served cluster. `objects` adds claims and storage classes
        that do not exist in the cluster yet.

        Raises:
            BadInput: If the pod or its annotations are invalid.
        """
        disk_pod = disk_parsing.parse_disk_object({"kind": "Pod", **pod})
        if not isinstance(disk_pod, DiskPod):
            raise BadInput(f"kind {pod.get('kind')!r}: not a Pod")
        inventory = inputs.with_objects(self._inventory(cluster, disk_pod), objects)
        return plan_volumes(
            disk_pod, inventory, nodes, sequential=self._settings.sequential, symmetric=self._settings.symmetric
        )

    def plan_workload(
        self,
        workload: inputs.PodInput,
        nodes: Sequence[str] | None,
        objects: Iterable[Mapping[str, Any]],
        cluster: str | None,
    ) -> list[ReplicaPlan]:
        """Plan each replica of a workload, taking earlier ones into account. See `plan` for the arguments."""
        inventory = inputs.with_objects(self._inventory(cluster, workload.pod), [*workload.extra_objects, *objects])
        pods = (workload.pod, *workload.later_replicas)
        settings = self._settings
        return plan_replicas(pods, inventory, nodes, sequential=settings.sequential, symmetric=settings.symmetric)

    def volumes(self, pod: Mapping[str, Any], namespace: str, timeout: float) -> PodVolumes | None:
        """Return a pod's volume claims and the cluster's drives, which the disk placement rule needs.

        Returns None if the pod has no claims or the watch cache is stale. Waits up to `timeout` seconds for claims
        that are not in the cache yet.

        Raises:
            BadInput: If a volume claim template is invalid.
        """
        disk_pod = inputs.parse_pod_with_claims(pod, namespace)
        if disk_pod is None or self._cache is None or not self._cache.fresh:
            return None
        inventory = self._cache.inventory_for(disk_pod, timeout)
        return None if inventory is None else PodVolumes(disk_pod, inventory, self._settings.symmetric)

    def volumes_of_manifest(self, source: inputs.PodInput, cluster: str | None) -> PodVolumes | None:
        """Like `volumes`, with the claims of the pod's manifest. Returns None without claims or known drives."""
        if not source.pod.claims:
            return None
        inventory = self._inventory(cluster, source.pod)
        if not inventory.objects.capacities:
            return None
        return PodVolumes(source.pod, inputs.with_objects(inventory, source.extra_objects), self._settings.symmetric)

    def _inventory(self, cluster: str | None, pod: DiskPod) -> DiskIndex:
        """Return the latest index of a cluster's drives and volumes, including the pod's claims if they exist."""
        snapshot = self._snapshot()
        served = self._served_cluster(snapshot)
        name = cluster or served
        if self._cache is not None and name == served and (cached := self._cache.inventory_for(pod)) is not None:
            return cached
        return self._inventory_of_snapshot(snapshot, name)

    def _inventory_of_snapshot(self, snapshot: Snapshot, cluster: str) -> DiskIndex:
        with self._lock:  # One thread builds the inventory while the others wait.
            cached = self._snapshot_inventory
            if cached is None or cached[0] is not snapshot or cached[1] != cluster:
                cached = self._snapshot_inventory = (
                    snapshot,
                    cluster,
                    inputs.inventory_from_snapshot(snapshot, cluster),
                )
            return cached[2]
