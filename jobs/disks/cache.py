"""An informer cache of the objects that disk plans need, and the inventory built from them."""

import time
from collections.abc import Mapping, Sequence
from functools import partial
from math import isfinite
from threading import Lock
from typing import Any

import msgspec
import structlog

from featurestore.snapshot import Snapshot
from jobs.disks.inputs import inventory_from_records, load_disk_usage, with_claims
from jobs.runtime.periodic import PeriodicTask
from jobs.server.state.cluster_cache import ObjectCache, full_name
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.watch import Watcher
from pipeline.collectors.disks import PATHS, parse_list_item
from pipeline.disk_records import Claim, DiskPod
from pipeline.errors import BadInput
from pipeline.objects import disks as wire
from rules.disks.inventory import Inventory

_log = structlog.get_logger(__name__)
_Key = tuple[str, str]

_REFRESH_INTERVAL_S = 0.5
#: Limits the time spent on rebuilding the inventory, however often objects change.
_MAX_REBUILD_TIME_FRACTION = 0.25
#: Maximum time that a request waits for claims that are not in the cache yet.
_CLAIM_TIMEOUT_S = 1.0
#: The webhook ignores the cache if a watch has been silent this long. Idle watches reconnect sooner.
_MAX_STALENESS_S = 600.0


class DiskCache:
    """Watches disk objects and keeps `inventory` up to date. Readers never block.

    `inventory` is None until every kind has been listed. A kind whose CRD is not installed counts as empty.
    """

    def __init__(self, client: KubernetesClient, cluster: str) -> None:
        self.client = client
        self.inventory: Inventory | None = None
        self._cluster = cluster
        self._snapshot: Snapshot | None = None
        self._built_from: tuple[int, object] = (-1, None)
        self._changes = 0
        self._next_rebuild = 0.0
        self._absent: set[str] = set()
        #: Number of completed list requests by resource.
        self.list_counts = {_resource_name(path): 0 for path in PATHS.values()}
        self._lock = Lock()
        self._caches: Mapping[str, ObjectCache[_Key, wire.DiskRecord]] = {
            kind: ObjectCache(kind, partial(_decode_record, kind), full_name, self._on_change) for kind in PATHS
        }
        self._watchers = {kind: self._watcher(client, kind, path) for kind, path in PATHS.items()}
        self._thread = PeriodicTask("disks", _REFRESH_INTERVAL_S, self.refresh)

    def on_snapshot(self, snapshot: Snapshot) -> None:
        """Use a new snapshot's drive utilization and function profiles from the next rebuild on."""
        self._snapshot = snapshot

    @property
    def synced(self) -> bool:
        """Whether every kind has been listed or is not installed."""
        return all(kind in self._absent or watcher.synced.is_set() for kind, watcher in self._watchers.items())

    def refresh(self) -> None:
        """Rebuild the inventory if anything changed, unless the last rebuild was too recent."""
        if not self.synced:
            return
        with self._lock:
            version = (self._changes, self._snapshot)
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
        return all(
            kind in self._absent or watcher.staleness() < _MAX_STALENESS_S for kind, watcher in self._watchers.items()
        )

    def staleness(self) -> dict[str, float | None]:
        """Return the seconds since each watch was last known to be current, or None before its first list.

        Kinds that are not installed are omitted.
        """
        installed = {PATHS[kind]: watcher for kind, watcher in self._watchers.items() if kind not in self._absent}
        ages = {_resource_name(path): watcher.staleness() for path, watcher in installed.items()}
        return {name: age if isfinite(age) else None for name, age in ages.items()}

    def inventory_for(self, pod: DiskPod, timeout: float = _CLAIM_TIMEOUT_S) -> Inventory | None:
        """Return the latest inventory, including claims of the pod that arrived after it was built.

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
                return with_claims(inventory, [claim for claim in fresh.values() if isinstance(claim, Claim)])
            time.sleep(0.02)
            inventory = self.inventory
        return None

    def start(self) -> None:
        """Start the watches and the rebuild thread."""
        for watcher in self._watchers.values():
            watcher.start()
        self._thread.start()

    def close(self) -> None:
        """Stop the watches and the rebuild thread."""
        self._thread.close()
        for watcher in self._watchers.values():
            watcher.stop()

    def _watcher(self, source: KubernetesClient, kind: str, path: str) -> Watcher:
        cache = self._caches[kind]

        def failed(error: Exception) -> None:
            if getattr(error, "reason", "") == "status_404":
                self._absent.add(kind)
                if cache.items:
                    cache.replace(())
            else:
                _log.warning("watch failed", resource=kind, error=str(error).splitlines()[0])

        def replace(raws: Sequence[msgspec.Raw]) -> None:
            self._absent.discard(kind)
            self.list_counts[_resource_name(path)] += 1
            cache.replace(raws)

        return Watcher(source, path, on_replace=replace, on_event=cache.event, on_error=failed)

    def _on_change(self) -> None:
        self._changes += 1


def _resource_name(path: str) -> str:
    return path.rpartition("/")[2]


def _decode_record(kind: str, raw: msgspec.Raw) -> tuple[_Key, wire.DiskRecord]:
    record: Any = parse_list_item(kind, raw)
    if record is None:
        raise BadInput(f"{kind}: not an object")
    if isinstance(record, DiskPod) and not record.claims:
        record = msgspec.structs.replace(record, labels={}, annotations={})  # Only its existence matters.
    return (getattr(record, "namespace", ""), wire.record_name(record)), record
