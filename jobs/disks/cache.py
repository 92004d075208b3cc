"""The disks of the live cluster while serving: every kind that plans are made from, kept current by watches."""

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

#: How often changes are taken up, in seconds.
_REFRESH_INTERVAL_S = 0.5
#: Laying out takes no more than this part of the time, however often something changes.
_MAX_REBUILD_TIME_FRACTION = 0.25
#: How long a question waits for claims that nobody has seen yet, in seconds.
_CLAIM_TIMEOUT_S = 1.0
#: What a watch without a proof of life for so many seconds showed is advised to no pod; a quiet one ends sooner.
_MAX_STALENESS_S = 600.0


class DiskCache:
    """Holds the newest layout; readers take it without waiting. None before everything was listed once.

    A kind that the cluster does not know counts as listed, and empty.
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
        #: Lists made of each resource.
        self.list_counts = {_resource_name(path): 0 for path in PATHS.values()}
        self._lock = Lock()
        self._caches: Mapping[str, ObjectCache[_Key, wire.DiskRecord]] = {
            kind: ObjectCache(kind, partial(_decode_record, kind), full_name, self._on_change) for kind in PATHS
        }
        self._watchers = {kind: self._watcher(client, kind, path) for kind, path in PATHS.items()}
        self._thread = PeriodicTask("disks", _REFRESH_INTERVAL_S, self.refresh)

    def on_snapshot(self, snapshot: Snapshot) -> None:
        """Take what is learned of disks and functions from *snapshot*."""
        self._snapshot = snapshot

    @property
    def synced(self) -> bool:
        """Whether every kind was listed, or is none of this cluster's."""
        return all(kind in self._absent or each.synced.is_set() for kind, each in self._watchers.items())

    def refresh(self) -> None:
        """Lay out anew where anything changed, unless that was done a moment ago."""
        if not self.synced:
            return
        with self._lock:
            now = (self._changes, self._snapshot)
            began = time.monotonic()
            if now != self._built_from and began >= self._next_rebuild:
                records = [record for held in self._caches.values() for record in list(held.items.values())]
                busy, heavy = (
                    load_disk_usage(self._snapshot, self._cluster, records) if self._snapshot else ({}, frozenset())
                )
                self.inventory = inventory_from_records(records, busy, heavy)
                self._built_from = now
                self._next_rebuild = time.monotonic() + (time.monotonic() - began) / _MAX_REBUILD_TIME_FRACTION

    @property
    def fresh(self) -> bool:
        """Whether no watch was without a proof of life for long."""
        return all(
            kind in self._absent or each.staleness() < _MAX_STALENESS_S for kind, each in self._watchers.items()
        )

    def staleness(self) -> dict[str, float | None]:
        """Return for each watch the seconds since it was last known to be current, None before its first list; of a
        kind that the cluster does not know nothing."""
        there = {PATHS[kind]: each for kind, each in self._watchers.items() if kind not in self._absent}
        ages = {_resource_name(path): each.staleness() for path, each in there.items()}
        return {name: age if isfinite(age) else None for name, age in ages.items()}

    def inventory_for(self, pod: DiskPod, timeout: float = _CLAIM_TIMEOUT_S) -> Inventory | None:
        """Return the newest layout with the claims of *pod*, which is often asked about as they are made.

        Waits at most *patience* seconds for claims that were not seen yet: a scheduler that is told to try again may
        take a minute.
        """
        disks = self.inventory
        made = {each.name for each in pod.templates}
        names = [name for name in pod.claims if name not in made]
        end = time.monotonic() + timeout
        while disks is not None:
            claims = self._caches["PersistentVolumeClaim"].items
            fresh = {
                (pod.namespace, name): claims.get((pod.namespace, name))
                for name in names
                if (pod.namespace, name) not in disks.claims
            }
            if all(fresh.values()) or time.monotonic() >= end:
                return with_claims(disks, [each for each in fresh.values() if isinstance(each, Claim)])
            time.sleep(0.02)
            disks = self.inventory
        return None

    def start(self) -> None:
        """Begin to watch."""
        for watcher in self._watchers.values():
            watcher.start()
        self._thread.start()

    def close(self) -> None:
        """End the watches."""
        self._thread.close()
        for watcher in self._watchers.values():
            watcher.stop()

    def _watcher(self, source: KubernetesClient, kind: str, path: str) -> Watcher:
        held = self._caches[kind]

        def failed(error: Exception) -> None:
            if getattr(error, "reason", "") == "status_404":
                self._absent.add(kind)
                if held.items:
                    held.replace(())
            else:
                _log.warning("watch failed", resource=kind, error=str(error).splitlines()[0])

        def replace(raws: Sequence[msgspec.Raw]) -> None:
            self._absent.discard(kind)
            self.list_counts[_resource_name(path)] += 1
            held.replace(raws)

        return Watcher(source, path, on_replace=replace, on_event=held.event, on_error=failed)

    def _on_change(self) -> None:
        self._changes += 1


def _resource_name(path: str) -> str:
    return path.rpartition("/")[2]


def _decode_record(kind: str, raw: msgspec.Raw) -> tuple[_Key, wire.DiskRecord]:
    record: Any = parse_list_item(kind, raw)
    if record is None:
        raise BadInput(f"{kind}: not an object")
    if isinstance(record, DiskPod) and not record.claims:
        record = msgspec.structs.replace(record, labels={}, annotations={})  # only that it is there matters
    return (getattr(record, "namespace", ""), wire.record_name(record)), record
