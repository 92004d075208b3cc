"""Watch the cluster's drives, volumes and claims, and keep the inventory up to date."""

import time
from collections.abc import Mapping
from functools import partial
from threading import Lock
from typing import Any

import msgspec

from featurestore.snapshot import Snapshot
from jobs.disks.inputs import inventory_from_records, load_disk_usage, with_claims
from jobs.runtime.periodic import PeriodicTask
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.watch import WatchCache, WatchCacheGroup, namespaced_name
from pipeline.collectors.disks import PATHS, parse_list_item
from pipeline.disk_records import DiskPod, Reservation, VolumeClaim
from pipeline.errors import BadInput
from pipeline.objects import disks as disk_parsing
from rules.disks.inventory import DiskIndex

_Key = tuple[str, str]

_REFRESH_INTERVAL_S = 0.5
#: Limits the time spent on rebuilding the inventory, however often objects change.
_MAX_REBUILD_TIME_FRACTION = 0.25
#: Maximum time that a request waits for claims that are not in the cache yet.
_CLAIM_TIMEOUT_S = 1.0
#: The webhook ignores the cache if a watch has been silent this long. Idle watches reconnect sooner.
_MAX_STALENESS_S = 600.0


class DiskCache(WatchCacheGroup):
    """Watches disk objects and keeps `inventory` up to date. Readers never block.

    `inventory` is None until every kind has been listed. A kind whose CRD is not installed counts as empty.
    """

    def __init__(self, client: KubernetesClient, cluster: str) -> None:
        self.client = client
        self.inventory: DiskIndex | None = None
        self._cluster = cluster
        self._snapshot: Snapshot | None = None
        self._built_from: tuple[int, object] = (-1, None)
        self._next_rebuild = 0.0
        self._lock = Lock()
        self._caches: Mapping[str, WatchCache[_Key, disk_parsing.DiskRecord]] = {
            kind: WatchCache(client, path, partial(_decode_record, kind), namespaced_name, optional=True)
            for kind, path in PATHS.items()
        }
        super().__init__(*self._caches.values())
        self._thread = PeriodicTask("disks", _REFRESH_INTERVAL_S, self.refresh)

    def on_snapshot(self, snapshot: Snapshot) -> None:
        """Take drive utilization and per-function disk usage from a newly published snapshot at the next rebuild."""
        self._snapshot = snapshot

    @property
    def synced(self) -> bool:
        """Whether the first list request has completed for every watched Kubernetes kind that is installed."""
        return all(cache.absent or cache.synced.is_set() for cache in self._caches.values())

    def refresh(self) -> None:
        """Rebuild the index of drives, volumes and claims if any changed, unless the last rebuild was too recent."""
        if not self.synced:
            return
        with self._lock:
            version = (self.changes, self._snapshot)
            start = time.monotonic()
            if version != self._built_from and start >= self._next_rebuild:
                records = [record for cache in self._caches.values() for record in list(cache.items.values())]
                utilization, heavy_pods = (
                    load_disk_usage(self._snapshot, self._cluster, records) if self._snapshot else ({}, frozenset())
                )
                self.inventory = inventory_from_records(records, utilization, heavy_pods)
                self._built_from = version
                self._next_rebuild = time.monotonic() + (time.monotonic() - start) / _MAX_REBUILD_TIME_FRACTION

    @property
    def fresh(self) -> bool:
        """Whether every watch has heard from the API server recently."""
        return all(cache.absent or cache.staleness() < _MAX_STALENESS_S for cache in self._caches.values())

    def inventory_for(self, pod: DiskPod, timeout: float = _CLAIM_TIMEOUT_S) -> DiskIndex | None:
        """Return the inventory, plus any of the pod's claims that are newer than it.

        Pods and their claims are often created together. Waiting up to `timeout` seconds for the claims avoids a
        scheduler retry, which can take a minute.
        """
        inventory = self.inventory
        from_templates = {claim.name for claim in pod.templates}
        names = [name for name in pod.claims if name not in from_templates]
        deadline = time.monotonic() + timeout
        while inventory is not None:
            claims = self._caches["PersistentVolumeClaim"].items
            fresh = {
                (pod.namespace, name): claims.get((pod.namespace, name))
                for name in names
                if (pod.namespace, name) not in inventory.claims
            }
            if all(fresh.values()) or time.monotonic() >= deadline:
                return with_claims(inventory, [claim for claim in fresh.values() if isinstance(claim, VolumeClaim)])
            time.sleep(0.02)
            inventory = self.inventory
        return None

    def start(self) -> None:
        """Start the watches and the rebuild thread."""
        super().start()
        self._thread.start()

    def close(self) -> None:
        """Stop the watches and the rebuild thread."""
        self._thread.close()
        super().close()


def _decode_record(kind: str, raw: msgspec.Raw) -> tuple[_Key, disk_parsing.DiskRecord]:
    record: Any = parse_list_item(kind, raw)
    if record is None:
        raise BadInput(f"{kind}: not an object")
    if isinstance(record, DiskPod) and not record.claims:
        record = msgspec.structs.replace(record, labels={}, annotations={})  # Only its existence matters.
    # A reservation is cluster-scoped. Its namespace is that of its pod, and can change.
    namespace = "" if isinstance(record, Reservation) else getattr(record, "namespace", "")
    return (namespace, disk_parsing.record_name(record)), record
