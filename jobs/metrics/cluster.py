"""Nodes as last listed: what they have, what is used of it, how many activations run there.

Rendered once a snapshot, since 5,000 nodes are too many lines to make for every scrape.

Disks of bare metal: drives and volumes as last listed, what is free, what is reserved, and how busy drives are.

Consistent regions of stream jobs: what their operators say of them, all clusters side by side.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from featurestore.snapshot import Snapshot, iter_rows
from jobs.metrics.helpers import gauge_from_counts, gauges_from_rows
from rules.regions.model import State

_NODE_LABELS = ("cluster", "node")
#: Nodes of one part.
_NODES_PER_CHUNK: Final = 250
_NODE_GAUGES = (
    ("cpu_used_cores", "colocation_node_cpu_used_cores", "CPU cores in use on the node when last measured"),
    ("cpu_cores", "colocation_node_cpu_allocatable_cores", "CPU cores that pods can request on the node"),
    ("memory_used_bytes", "colocation_node_memory_used_bytes", "Memory working set on the node when last measured"),
    ("memory_bytes", "colocation_node_memory_allocatable_bytes", "Memory that pods can request on the node"),
)


def node_metrics(snapshot: Snapshot) -> Iterator[Metric]:
    """Yield use and size of each node of *snapshot*, its running activations, and the nodes by type and state.

    Use and size come in parts of their families, so that nobody holds samples of all nodes at once.
    """
    known = snapshot["nodes"]
    for fact in _NODE_GAUGES:
        for first in range(0, max(1, len(known)), _NODES_PER_CHUNK):
            yield from gauges_from_rows(
                [fact], _NODE_LABELS, list(iter_rows(known.slice(first, _NODES_PER_CHUNK), [*_NODE_LABELS, fact[0]]))
            )
    yield running_activations(snapshot)
    told = iter_rows(known, ["cluster", "node_type", "ready", "schedulable"])
    yield node_counts(Counter((row["cluster"], row["node_type"] or "", node_state(row)) for row in told))


def running_activations(snapshot: Snapshot) -> Metric:
    """Return how many activations of any function run at once on each node."""
    summed = iter_rows(snapshot["busyness"].group_by([*_NODE_LABELS]).aggregate([("running", "sum")]))
    found: dict[tuple[str, ...], float] = {(row["cluster"], row["node"]): row["running_sum"] for row in summed}
    return gauge_from_counts(
        "colocation_node_running_activations",
        "Activations running at once on the node, mean of the last hour that was learned from",
        _NODE_LABELS,
        found,
    )


def node_counts(states: Mapping[tuple[str, ...], float]) -> Metric:
    """Return the number of nodes by cluster, type and `state`."""
    return gauge_from_counts("colocation_nodes", "Nodes by type and state", ("cluster", "node_type", "state"), states)


def node_usage_metrics(known: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    """Yield use and size of the nodes of *known*; a node without a measurement has no sample."""
    yield from gauges_from_rows(_NODE_GAUGES, _NODE_LABELS, list(known))


def node_state(row: Mapping[str, Any]) -> str:
    """Name the state of a node by its columns *ready* and *schedulable*."""
    return "not_ready" if not row["ready"] else "ready" if row["schedulable"] else "unschedulable"


class _DiskObject(msgspec.Struct):
    """What the metrics need of a record of `pipeline.disk_records`, whichever kind it is."""

    storage_class: str = ""
    size: int = 0
    type: str = ""
    health: str = ""
    status: str = ""


_DISK_KINDS = pa.array(["Drive", "Volume", "AvailableCapacity", "AvailableCapacityReservation"])
_decoder = msgspec.json.Decoder(_DiskObject)


def disk_metrics(snapshot: Snapshot, most: int) -> Iterator[Metric]:
    """Yield sums by class, and the *most* busiest drives of *snapshot*."""
    yield drive_utilization(iter_rows(snapshot["drives"].sort_by([("busy_ratio", "descending")]).slice(0, most)))
    drives: Counter[tuple[str, ...]] = Counter()
    held: Counter[tuple[str, ...]] = Counter()
    sizes: Counter[tuple[str, ...]] = Counter()
    free: Counter[tuple[str, ...]] = Counter()
    waiting: Counter[tuple[str, ...]] = Counter()
    table = snapshot["disks"].select(["cluster", "kind", "document"])
    for row in iter_rows(table.filter(pc.is_in(table["kind"].cast("string"), value_set=_DISK_KINDS))):
        cluster, kind = row["cluster"], row["kind"]
        found = _decoder.decode(row["document"])
        if kind == "Drive":
            drives[cluster, found.type, found.health] += 1
        elif kind == "Volume":
            held[cluster, found.storage_class] += 1
            sizes[cluster, found.storage_class] += found.size
        elif kind == "AvailableCapacity":
            free[cluster, found.storage_class] += found.size
        else:
            waiting[cluster, found.status] += 1
    by = ("cluster", "storage_class")
    yield gauge_from_counts("colocation_drives", "Drives by type and health", ("cluster", "type", "health"), drives)
    yield gauge_from_counts("colocation_disk_volumes", "Volumes by storage class", by, held)
    yield gauge_from_counts("colocation_disk_volumes_bytes", "Size of all volumes by storage class", by, sizes)
    yield gauge_from_counts("colocation_disk_free_bytes", "Capacity that is available by storage class", by, free)
    yield gauge_from_counts(
        "colocation_disk_reservations", "Reservations of capacity", ("cluster", "status"), waiting
    )


def drive_utilization(rows: Iterable[Mapping[str, Any]]) -> Metric:
    """Return how busy the drives of *rows* were when last measured."""
    family = GaugeMetricFamily(
        "colocation_drive_busy_ratio",
        "Share of time that the drive was busy when last measured; the busiest only",
        labels=("cluster", "node", "device"),
    )
    for row in rows:
        family.add_metric((row["cluster"], row["node"], row["device"]), row["busy_ratio"])
    return family


_REGION_LABELS = ("cluster", "namespace", "stream_job", "region")

_Row = Mapping[str, Any]


def _milliseconds(moment: datetime | None) -> float:
    return 0.0 if moment is None else round(moment.timestamp() * 1000)


def _state_ordinal(row: _Row) -> float | None:
    try:
        return float(State(row["state"]).ordinal)
    except ValueError:
        return None


#: Name, help and value of each, as on the page of the region's own operator; None gives no sample.
_REGION_GAUGES: tuple[tuple[str, str, Callable[[_Row], float | None]], ...] = (
    ("average_drain_time_milliseconds", "Mean time of the last ten drains", lambda row: row["average_drain_ms"]),
    ("average_reset_time_milliseconds", "Mean time of the last ten resets", lambda row: row["average_reset_ms"]),
    (
        "last_consistent_state_time_milliseconds",
        "When the last drain was completed, epoch milliseconds, 0 for never",
        lambda row: _milliseconds(row["last_consistent_at"]),
    ),
    (
        "last_reset_time_milliseconds",
        "When the last reset was completed, epoch milliseconds, 0 for never",
        lambda row: _milliseconds(row["last_reset_at"]),
    ),
    (
        "last_completed_drain_seq_id",
        "Sequence id of the last completed drain, -1 before the first",
        lambda row: row["last_completed_drain"],
    ),
    (
        "last_completed_reset_seq_id",
        "Sequence id of the last completed reset, -1 before the first",
        lambda row: row["last_completed_reset"],
    ),
    (
        "state",
        "0 started, 1 processing, 2 unhealthy, 3 draining, 4 resetting, 5 attempts used up, 6 checkpoint pending",
        _state_ordinal,
    ),
    ("n_current_reset_attempts", "Resets since the last completed drain", lambda row: row["reset_attempts"]),
    (
        "last_completed_seq_id",
        "Sequence id of the last completed checkpoint",
        lambda row: row["last_completed_seq_id"],
    ),
)


def region_metrics(table: pa.Table) -> Iterator[Metric]:
    """Yield the nine gauges of every region in *table*, as `featurestore.snapshot` has it."""
    rows = table.to_pylist()
    for name, text, value in _REGION_GAUGES:
        family = GaugeMetricFamily(f"colocation_region_{name}", text, labels=_REGION_LABELS)
        for row in rows:
            if (found := value(row)) is not None:
                family.add_metric((row["cluster"], row["namespace"], row["stream_job"], str(row["region"])), found)
        yield family
