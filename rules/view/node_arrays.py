"""A cluster's nodes as the placement rules read them, with one array per property."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Ids, Mask
from pipeline.records import Node, Taint
from rules.view.memo import Memo
from rules.view.running_pods import Requested, scale_from_units, scale_to_units

#: From this share of its allocatable memory, a node is short of memory.
_FULL_MEMORY: Final = 0.9


@dataclass(frozen=True, slots=True, eq=False)
class LabelColumn:
    """The values of one label key on all nodes.

    Attributes:
        values: The distinct values.
        index: Maps each value to its position in `values`.
        codes: For each node, the position of its value, or -1 if the node lacks the label.
    """

    values: Sequence[str]
    index: Mapping[str, int]
    codes: Ids

    def isin(self, values: Iterable[str]) -> Mask:
        """Return a mask of the nodes whose label has one of the values."""
        codes = [self.index[value] for value in set(values) if value in self.index]
        if len(codes) == 1:
            return np.equal(self.codes, codes[0])
        return np.isin(self.codes, codes)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Nodes:
    """The nodes of one cluster. Every array has one entry per node, in the order of `names`.

    Attributes:
        index: Maps each name to its position.
        types: The distinct node types.
        type_of: Each node's position in `types`.
        schedulable: Whether the node is not cordoned.
        allocatable: Cores, bytes or counts by resource name. A node without the resource has 0.
        free: The allocatable amounts minus the requests of the node's pods.
        taints: The distinct sets of taints.
        taint_of: Each node's position in `taints`.
        load: The larger of CPU and memory utilisation, from 0 to 1. NaN without recent measurements.
        is_short_of_memory: Whether nearly all of the node's memory is in use.
        labels: The labels, by key.
        labels_lower: Maps a lower-case label key to its spellings.
        memo: Results that do not depend on `free`. It survives pod changes.
    """

    names: Sequence[str]
    index: Mapping[str, int]
    types: tuple[str, ...]
    type_of: Ids
    ready: Mask
    schedulable: Mask
    allocatable: Mapping[str, Floats]
    free: Mapping[str, Floats]
    taints: tuple[tuple[Taint, ...], ...]
    taint_of: Ids
    load: Floats
    is_short_of_memory: Mask
    labels: Mapping[str, LabelColumn]
    labels_lower: Mapping[str, tuple[str, ...]]
    memo: Memo = field(default_factory=Memo)

    def __len__(self) -> int:
        return len(self.names)

    def has_domains(self, topology_key: str) -> bool:
        """Return whether any node belongs to a domain of a topology key."""
        return topology_key in self.labels or topology_key == "kubernetes.io/hostname"

    def domains(self, topology_key: str) -> Ids:
        """Return each node's topology domain, or -1 if the node lacks the key.

        For ``kubernetes.io/hostname``, a node without the label forms its own domain.
        """
        column = self.labels.get(topology_key)
        codes = np.full(len(self), -1, dtype=np.int32) if column is None else column.codes
        if topology_key == "kubernetes.io/hostname":
            codes = np.where(codes < 0, len(self) + np.arange(len(self), dtype=np.int32), codes)
        return codes

    def expand_to_domains(self, topology_key: str, selected: Mask) -> Mask:
        """Return a mask of the nodes that share a topology domain with a selected node."""
        domains = self.domains(topology_key)
        has_domain = domains >= 0
        occupied = np.bincount(domains[has_domain], selected[has_domain], int(domains.max(initial=-1)) + 1) > 0
        mask = np.zeros(len(self), dtype=np.bool_)
        mask[has_domain] = occupied[domains[has_domain]]
        return mask

    def sum_by_domain(self, topology_key: str, values: Floats) -> Floats:
        """Return, for each node, the sum of the values of all nodes in its topology domain, or 0 if it has none."""
        domains = self.domains(topology_key) + 1
        return np.where(domains > 0, np.bincount(domains, values)[domains], 0.0)

    def label(self, key: str, node: int) -> str | None:
        """Return the value of a label on the node with this index, or None."""
        column = self.labels.get(key)
        code = -1 if column is None else int(column.codes[node])
        return None if column is None or code < 0 else column.values[code]


def index_nodes(nodes: Iterable[Node], usage: Mapping[str, tuple[float, float]]) -> Nodes:
    """Convert node records to arrays, in the given order, with all allocatable resources free.

    `usage` holds the cores and bytes in use, by node name.
    """
    records = list(nodes)
    types = {name: code for code, name in enumerate(dict.fromkeys(node.node_type for node in records))}
    taints = {taint: code for code, taint in enumerate(dict.fromkeys(node.taints for node in records))}
    allocatable = {
        resource: np.array([node.allocatable.get(resource, 0.0) for node in records], dtype=np.float64)
        for resource in sorted({resource for node in records for resource in node.allocatable})
    }
    for amounts in allocatable.values():
        amounts.setflags(write=False)
    memory_used = np.array([usage.get(node.name, (0.0, 0.0))[1] for node in records])
    labels = _index_labels(records)
    spellings: dict[str, tuple[str, ...]] = {}
    for key in sorted(labels):
        spellings[key.lower()] = (*spellings.get(key.lower(), ()), key)
    return Nodes(
        names=tuple(node.name for node in records),
        index={node.name: position for position, node in enumerate(records)},
        types=tuple(types),
        type_of=np.array([types[node.node_type] for node in records], dtype=np.int32),
        ready=np.array([node.ready for node in records], dtype=np.bool_),
        schedulable=np.array([node.schedulable for node in records], dtype=np.bool_),
        allocatable=MappingProxyType(allocatable),
        free=MappingProxyType(allocatable),
        taints=tuple(taints),
        taint_of=np.array([taints[node.taints] for node in records], dtype=np.int32),
        load=np.array([_node_load(node, usage.get(node.name)) for node in records], dtype=np.float64),
        is_short_of_memory=memory_used > _FULL_MEMORY * allocatable.get("memory", np.inf),
        labels=MappingProxyType(labels),
        labels_lower=MappingProxyType(spellings),
    )


def with_requested(nodes: Nodes, requested: Requested) -> Nodes:
    """Return a copy of the nodes whose free amounts are the allocatable amounts minus the requested ones."""
    free = dict(nodes.allocatable)
    for name in free.keys() & requested.requests.keys():
        free[name] = scale_from_units(name, scale_to_units(name, nodes.allocatable[name]) - requested.requests[name])
    if "pods" in free:
        free["pods"] = nodes.allocatable["pods"] - requested.pods
    for amounts in free.values():
        amounts.setflags(write=False)
    return replace(nodes, free=MappingProxyType(free))


def _index_labels(nodes: Sequence[Node]) -> dict[str, LabelColumn]:
    by_key: dict[str, tuple[dict[str, int], Ids]] = {}
    for position, node in enumerate(nodes):
        for key, value in node.labels.items():
            if key not in by_key:
                by_key[key] = {}, np.full(len(nodes), -1, dtype=np.int32)
            index, codes = by_key[key]
            codes[position] = index.setdefault(value, len(index))
    for _, codes in by_key.values():
        codes.setflags(write=False)
    return {key: LabelColumn(tuple(index), index, codes) for key, (index, codes) in by_key.items()}


def _node_load(node: Node, usage: tuple[float, float] | None) -> float:
    utilisation = [
        used / node.allocatable[resource]
        for used, resource in zip(usage or (), ("cpu", "memory"), strict=False)
        if node.allocatable.get(resource, 0.0) > 0 and not math.isnan(used)
    ]
    return max(utilisation, default=math.nan)
