"""The fleet: the free resources of every usable node in the clusters that hardware intents can choose from.

The data is stored as flat arrays sorted by cluster. Free means allocatable minus the requests of non-terminal pods,
in millicores, bytes or items. Nodes that are not Ready, cordoned, or tainted with NoSchedule or NoExecute are
omitted, because hardware intents have no tolerations.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Mask
from featurestore.snapshot import Snapshot
from pipeline.records import Node, Pod, Taint
from rules.view.running_pods import count_reserved_units
from rules.view.snapshot_conversion import read_other_requests

Int64s = npt.NDArray[np.int64]
Index = npt.NDArray[np.intp]

#: Pod capacity of a node that reports none.
_UNLIMITED_PODS: Final = 2**31
#: Larger amounts on nodes and pods are clipped to this value, which no intent can exceed.
_MAX_AMOUNT: Final = 2.0**53
_BLOCKING_EFFECTS: Final = ("NoSchedule", "NoExecute")
_LABELS: Final = msgspec.json.Decoder(dict[str, str])
_AMOUNTS: Final = msgspec.json.Decoder(dict[str, float])
_TAINTS: Final = msgspec.json.Decoder(tuple[Taint, ...])


@dataclass(frozen=True, slots=True, eq=False)
class Fleet:
    """The usable nodes of several clusters.

    Attributes:
        clusters: Cluster names, sorted.
        cluster_of: Cluster index of each node, ascending.
        free: Free amount on each node, by resource name. The resource `pods` counts free pod slots.
        has_label: Function of a label key and value that returns the mask of matching nodes.
        cluster_starts: Index of the first node of each non-empty cluster.
        nonempty_clusters: Indices of the clusters that have nodes.
    """

    clusters: tuple[str, ...]
    cluster_of: Index
    free: Mapping[str, Int64s]
    has_label: Callable[[str, str], Mask]
    cluster_starts: Index = field(init=False)
    nonempty_clusters: Index = field(init=False)

    def __post_init__(self) -> None:
        """Find the first node of each non-empty cluster."""
        starts = np.flatnonzero(np.diff(self.cluster_of, prepend=-1))
        object.__setattr__(self, "cluster_starts", starts)
        object.__setattr__(self, "nonempty_clusters", self.cluster_of[starts])

    def __len__(self) -> int:
        return len(self.clusters)

    @property
    def node_count(self) -> int:
        """The number of nodes in all clusters."""
        return len(self.cluster_of)

    def free_amount(self, resource: str) -> Int64s:
        """Return the free amount of a resource on each node."""
        amounts = self.free.get(resource)
        return np.zeros(self.node_count, dtype=np.int64) if amounts is None else amounts

    def sum_by_cluster(self, values: Int64s | Mask | npt.NDArray[np.uint8]) -> npt.NDArray[np.float64]:
        """Sum a per-node value over each cluster."""
        sums = np.zeros(len(self))
        if len(self.cluster_starts):
            sums[self.nonempty_clusters] = np.add.reduceat(values, self.cluster_starts, dtype=np.int64)
        return sums


def fleet_from_records(clusters: Mapping[str, tuple[Iterable[Node], Iterable[Pod]]]) -> Fleet:
    """Collect the free resources of each cluster's nodes from its node and pod records.

    Nodes without a Ready condition count as Ready.
    """
    names = tuple(sorted(clusters))
    usable_nodes: list[tuple[int, Node, dict[str, float]]] = []
    for cluster_index, name in enumerate(names):
        nodes, pods = clusters[name]
        requested: dict[str, dict[str, float]] = {}
        for pod in pods:
            if pod.node and not pod.terminal:
                totals = requested.setdefault(pod.node, {"pods": 0.0})
                totals["pods"] += 1
                for resource, amount in pod.requests.items():
                    totals[resource] = totals.get(resource, 0.0) + count_reserved_units(resource, amount)
        usable_nodes += [(cluster_index, node, requested.get(node.name, {})) for node in nodes if _is_usable(node)]
    resources = sorted({name for _, node, _ in usable_nodes for name in node.allocatable} | {"pods"})
    free = {
        name: np.array([_free_amount(node, requested, name) for _, node, requested in usable_nodes], np.int64)
        for name in resources
    }
    labels = [node.labels for _, node, _ in usable_nodes]
    return Fleet(
        names,
        np.array([cluster_index for cluster_index, _, _ in usable_nodes], dtype=np.intp),
        free,
        _label_matcher(labels),
    )


def _is_usable(node: Node) -> bool:
    ready = node.ready or "Ready" not in node.conditions
    return ready and node.schedulable and not any(taint.effect in _BLOCKING_EFFECTS for taint in node.taints)


def _free_amount(node: Node, requested: Mapping[str, float], resource: str) -> int:
    if resource == "pods" and resource not in node.allocatable:
        return _UNLIMITED_PODS
    allocatable = node.allocatable.get(resource, 0.0)
    return max(0, _floor_amount(resource, allocatable) - int(min(requested.get(resource, 0.0), _MAX_AMOUNT)))


def _floor_amount(resource: str, amount: float) -> int:
    """Round an allocatable amount down to whole units, allowing for floating-point error."""
    return int(min((amount * 1000.0 if resource == "cpu" else amount) + 1e-6, _MAX_AMOUNT))


def fleet_from_snapshot(snapshot: Snapshot, clusters: Iterable[str] = ()) -> Fleet:
    """Collect the free resources of each cluster's nodes from a snapshot file.

    Names in `clusters` that the snapshot lacks become clusters without nodes.
    """
    table = snapshot["nodes"]
    names = tuple(
        sorted({*snapshot.clusters, *pc.unique(table["cluster"].cast(pa.string())).to_pylist(), *(clusters or ())})
    )
    taints, taint_of = _dictionary_encode(table["taints"])
    untainted = np.array(
        [not any(t.effect in _BLOCKING_EFFECTS for t in _TAINTS.decode(entry or "[]")) for entry in taints]
    )
    usable = _to_mask(table["ready"]) & _to_mask(table["schedulable"])
    if len(untainted):
        usable &= untainted[taint_of]
    index = {name: number for number, name in enumerate(names)}
    cluster_names, cluster_of = _dictionary_encode(table["cluster"])
    index_of = np.array([index[name] for name in cluster_names], dtype=np.intp)
    cluster_of = index_of[cluster_of] if len(index_of) else cluster_of.astype(np.intp)
    rows = np.flatnonzero(usable)
    rows = rows[np.argsort(cluster_of[rows], kind="stable")]
    encoded, amount_of = _dictionary_encode(table["allocatable"])
    amounts = [_AMOUNTS.decode(entry or "{}") for entry in encoded]
    requested = _requested_by_node(snapshot, table)
    free: dict[str, Int64s] = {}
    for name in sorted({name for entry in amounts for name in entry} | {"pods"}):
        default = float(_UNLIMITED_PODS) if name == "pods" else 0.0
        allocatable = np.array([_floor_amount(name, entry.get(name, default)) for entry in amounts], dtype=np.int64)
        allocatable = allocatable[amount_of[rows]] if len(allocatable) else np.zeros(0, dtype=np.int64)
        free[name] = np.maximum(0, allocatable - requested[name][rows]) if name in requested else allocatable
    labels = table["labels"].take(pa.array(rows))
    return Fleet(names, cluster_of[rows], free, _label_matcher(_LazyLabels(labels)))


def select_clusters(fleet: Fleet, clusters: Index) -> tuple[Fleet, Index]:
    """Return the fleet of the selected clusters, and the indices of its nodes in the original fleet."""
    new_index = np.full(len(fleet), -1, dtype=np.intp)
    new_index[clusters] = np.arange(len(clusters))
    rows = np.flatnonzero(new_index[fleet.cluster_of] >= 0)
    free = {name: amount[rows] for name, amount in fleet.free.items()}
    names = tuple(fleet.clusters[cluster] for cluster in clusters.tolist())
    return Fleet(
        names, new_index[fleet.cluster_of[rows]], free, lambda key, value: fleet.has_label(key, value)[rows]
    ), rows


def _requested_by_node(snapshot: Snapshot, nodes: pa.Table) -> dict[str, Int64s]:
    """Return the total requests of non-terminal pods for each row of `nodes`, by resource."""
    pods = snapshot["placements"]
    ended = pc.is_in(pc.fill_null(pods["phase"].cast(pa.string()), ""), pa.array(["Succeeded", "Failed"]))
    pods = pods.filter(pc.invert(ended))
    keys = _node_keys(nodes)
    index = {key: row for row, key in enumerate(keys.to_pylist())}
    distinct, key_of = _dictionary_encode(_node_keys(pods))
    row_of = np.array([index.get(key, -1) for key in distinct], dtype=np.intp)
    node_row = row_of[key_of] if len(row_of) else np.zeros(0, dtype=np.intp)
    on_listed_node = node_row >= 0
    totals = {"pods": np.bincount(node_row[on_listed_node], minlength=len(nodes)).astype(np.int64)}
    for name, column, scale in (("cpu", "cpu_request_cores", 1000.0), ("memory", "memory_request_bytes", 1.0)):
        requests = np.ceil(np.nan_to_num(pods[column].to_numpy()) * scale - 1e-6)
        totals[name] = np.minimum(
            np.bincount(node_row[on_listed_node], requests[on_listed_node], len(nodes)), _MAX_AMOUNT
        ).astype(np.int64)
    for name, (rows, amount) in read_other_requests(pods["other_requests"]).items():
        node_rows = node_row[rows]
        valid = on_listed_node[rows]
        totals[name] = np.minimum(np.bincount(node_rows[valid], amount[valid], len(nodes)), _MAX_AMOUNT).astype(
            np.int64
        )
    return totals


def _node_keys(table: pa.Table) -> pa.ChunkedArray:
    """Join cluster and node names with a newline, which neither can contain."""
    return pc.binary_join_element_wise(table["cluster"].cast(pa.string()), table["node"].cast(pa.string()), "\n")


def _dictionary_encode(column: pa.ChunkedArray) -> tuple[list[str], Index]:
    encoded = pc.fill_null(column.cast(pa.string()), "").combine_chunks().dictionary_encode()
    return encoded.dictionary.to_pylist(), encoded.indices.to_numpy(zero_copy_only=False).astype(np.intp)


def _to_mask(column: pa.ChunkedArray) -> Mask:
    flags: Mask = pc.fill_null(column, False).to_numpy().astype(np.bool_)
    return flags


class _LazyLabels:
    """Node labels that are decoded on first use."""

    def __init__(self, encoded: pa.ChunkedArray) -> None:
        self._encoded = encoded
        self._decoded: list[dict[str, str]] | None = None

    def __call__(self) -> Sequence[Mapping[str, str]]:
        if self._decoded is None:
            self._decoded = [_LABELS.decode(document or "{}") for document in self._encoded.to_pylist()]
        return self._decoded


def _label_matcher(labels: Sequence[Mapping[str, str]] | _LazyLabels) -> Callable[[str, str], Mask]:
    columns: dict[str, tuple[dict[str | None, int], npt.NDArray[np.int32]]] = {}

    def has_label(key: str, value: str) -> Mask:
        if key not in columns:
            decoded = labels() if isinstance(labels, _LazyLabels) else labels
            code_of: dict[str | None, int] = {}
            codes = [code_of.setdefault(node_labels.get(key), len(code_of)) for node_labels in decoded]
            columns[key] = (code_of, np.array(codes, dtype=np.int32))
        code_of, column = columns[key]
        return np.equal(column, code_of.get(value, -1))

    return has_label
