"""Builders for small fleets, and a brute-force packer to check results against."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from typing import Any

import numpy as np

from pipeline.records import Node
from rules.hpa.fleet_capacity import Fleet, fleet_from_records
from rules.hpa.model import IntentGroup, Intents, PodConsumer
from testbed.fakes import scenarios

G = 10**9


def node(name: str, labels: Mapping[str, str] | None = None, *, mem: float = 0, gpu: float = 0, **more: Any) -> Node:
    """Build a node with these free resources. `mem` is in bytes."""
    extended = {"nvidia.com/gpu": gpu} if gpu else {}
    return scenarios.node(name, labels, memory=mem, **{"cpu": 0, **more, **extended})


def fleet(**clusters: Sequence[Node]) -> Fleet:
    """A fleet of clusters without pods."""
    return fleet_from_records({name: (nodes, ()) for name, nodes in clusters.items()})


GROUP = "projects/p/composite-apps/a/v/deployment-intent-groups/g"


def intents(*consumers: PodConsumer, any_of: Sequence[str] = (), all_of: Sequence[str] = ()) -> Intents:
    """Build the intents of one group from its consumers."""
    named = tuple(any_of or all_of) or None
    apps = sorted({(GROUP, consumer.app) for consumer in consumers})
    return Intents({GROUP: IntentGroup(GROUP, named, bool(all_of))}, tuple(apps), consumers)


def fits_by_brute_force(
    free: Sequence[Mapping[str, int]], items: Sequence[tuple[Mapping[str, int], frozenset[int]]]
) -> bool:
    """Return whether (demand, eligible nodes) items fit, by trying every assignment."""
    return any(_assignment_fits(free, items, where) for where in _assignments(items))


def _assignments(items: Sequence[tuple[Mapping[str, int], frozenset[int]]]) -> Iterator[tuple[int, ...]]:
    return product(*(sorted(nodes) for _, nodes in items))


def _assignment_fits(
    free: Sequence[Mapping[str, int]],
    items: Sequence[tuple[Mapping[str, int], frozenset[int]]],
    where: Sequence[int],
) -> bool:
    left = [dict(amounts) for amounts in free]
    for (need, _), node_index in zip(items, where, strict=True):
        for resource, amount in need.items():
            left[node_index][resource] = left[node_index].get(resource, 0) - amount
            if left[node_index][resource] < 0:
                return False
    return True


def to_mask(allow: bool, ids, size: int) -> np.ndarray:
    """Return the candidates that an allow list or a deny list admits."""
    return np.isin(np.arange(size), list(ids)) == allow


def parse_candidates(document: dict[str, Any], clusters: Sequence[str]) -> dict[str, tuple[int, np.ndarray]]:
    """Read each application's replication count and allow or deny list."""
    result = {}
    for app, entry in document.items():
        ids = [clusters.index(name) for name in entry.get("allow", entry.get("deny"))]
        result[app] = entry.get("replication-count", 1), to_mask("allow" in entry, ids, len(clusters))
    return result
