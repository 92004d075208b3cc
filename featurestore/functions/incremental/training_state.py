"""The training state from which incremental training resumes, and its serialisation as Arrow streams.

A full fit creates a state. It holds each victim's linearisation point, the statistics carried over from before
the fit's period, the statistics of each partition since then, and their accumulated total. Applying the partitions to
the carried-over statistics in order reproduces the total.
"""

from collections.abc import ItemsView, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from operator import attrgetter
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.array_types import Blob, Floats
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats
from featurestore.functions.incremental.update import discount_retired_kernels, update_stats
from featurestore.functions.types import DurationModes, PairPredictions, TailEffects
from featurestore.numeric.linalg import single_threaded_blas

#: Version of the serialised format. Training states with another version are ignored.
FORMAT_VERSION = 2
#: Maximum number of victims in one Arrow stream.
VICTIMS_PER_PART = 125
#: A fast zstd level. Floating-point sums barely compress at any level.
_COMPRESSION_LEVEL = -5

_CODES, _FLOATS = pa.large_list(pa.int64()), pa.large_list(pa.float64())
#: The stored column name and type of each field. Changing them requires a new format version.
_STATS_COLUMNS = {
    "types": ("types", _CODES),
    "columns": ("columns", _CODES),
    "gram": ("gram", _FLOATS),
    "rhs": ("pull", _FLOATS),
    "co_runners": ("met", _CODES),
    "overlaps": ("overlaps", _FLOATS),
    "activations": ("activations", _FLOATS),
    "kernel_information": ("under", _FLOATS),
    "rows": ("rows", pa.float64()),
    "version": ("version", pa.string()),
    "residual_sum": ("gap", pa.float64()),
    "residual_weight": ("weight", pa.float64()),
    "os_kernels": ("kernels", pa.list_(pa.string())),
}
_POINT_COLUMNS = {
    "types": ("types", _CODES),
    "log_baselines": ("base", _FLOATS),
    "columns": ("columns", _CODES),
    "slowdown": ("slowdown", _FLOATS),
    "se_factors": ("widening", _FLOATS),
    "cluster_load_effect": ("crowd", _FLOATS),
    "noise": ("noise", pa.float64()),
    "default_se_factor": ("usual", pa.float64()),
    "end_corrected": ("ends", pa.bool_()),
    "node_doubt": ("node_doubt", pa.float64()),
    "modes.boundaries": ("mode_boundaries", _FLOATS),
    "modes.centers": ("mode_centers", _FLOATS),
    "tail.aggressors": ("tail_aggressors", _CODES),
    "tail.values": ("tail_values", _FLOATS),
}

StatsByVictim = Mapping[int, SufficientStats]
PointsByVictim = Mapping[int, LinearizationPoint]
_Columns = Mapping[str, tuple[str, pa.DataType]]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterTraits:
    """Cluster-wide properties that a full fit estimates. The field names are stored as JSON keys.

    Attributes:
        related: Pairs of functions that belong to one workflow, in both orders.
        calls: The (caller, callee) pairs among them.
        busy_usage: Busy CPU, network and disk usage of the workloads that are not functions but may be aggressors.
        demand: How much of a node an activation demands, relative to a typical one, by function. The default is 1.
        capacity: Capacity of each node type in the same unit, and under "" that of any other. Empty if never full.
        full_node_response: The share of the predicted log slowdown on a full node that actually occurs.
    """

    related: tuple[tuple[str, str], ...] = ()
    calls: tuple[tuple[str, str], ...] = ()
    busy_usage: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    demand: Mapping[str, float] = field(default_factory=dict)
    capacity: Mapping[str, float] = field(default_factory=dict)
    full_node_response: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StateHeader:
    """The metadata of a state. Times are microseconds since the epoch. The field names are stored as JSON keys.

    Attributes:
        model: ID of the model whose full fit created the training state.
        fitted_at: Time of that full fit.
        since: Start of its training period.
        committed_until: Activations that ended from `since` up to this time are committed to the state.
        code_version: Version of the software that created the training state.
        hyperparameters: The estimator's hyperparameters, as strings.
        declarations_digest: Digest of the declared profiles and workflows.
        names: Function names. A function code is an index into them.
        node_types: Node type names. A node type code is an index into them.
        rows: Number of committed training rows.
        full_fit_rows: Number of training rows in the full fit, including uncommitted ones.
        drift: Drift of each victim at the full fit, by name.
        serial: Number of times that the training state has changed.
        carried_over_until: Activations that ended before this time are carried over. 0 if there are none.
        carried_over_rows: Number of carried-over training rows from before `since`.
        read_until: Data collected up to this time has been read. 0 means the time of the newest model.
        traits: The traits with which all statistics since the full fit are computed.
    """

    model: str
    fitted_at: int
    since: int
    committed_until: int
    code_version: str
    hyperparameters: Mapping[str, str]
    declarations_digest: str
    names: tuple[str, ...]
    node_types: tuple[str, ...]
    rows: float
    full_fit_rows: float
    drift: Mapping[str, float]
    serial: int = 0
    carried_over_until: int = 0
    carried_over_rows: float = 0.0
    read_until: int = 0
    traits: ClusterTraits = field(default_factory=ClusterTraits)


@dataclass(frozen=True, slots=True)
class PartitionStats:
    """The regression statistics of all functions for the activations that ended in one period (partition).

    A partition of zero length holds the correction to the full fit; see `solve.compute_correction`.

    Attributes:
        since: Start of the partition in microseconds.
        until: End of the partition in microseconds, exclusive.
        rows: Number of training rows.
        stats: Statistics by victim code.
        running_kernels: Operating system kernels that the nodes ran. Empty unless known for all nodes.
    """

    since: int
    until: int
    rows: float
    stats: StatsByVictim
    running_kernels: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class TrainingState:
    """The accumulated regression statistics of one cluster, from which incremental training resumes.

    `partitions` and `previous_points` hold only the entries that are not stored yet, unless the state was loaded
    with its full history.

    Attributes:
        header: Metadata.
        points: Current linearisation point of each victim.
        current: Accumulated statistics of each victim.
        predictions: Prior probabilities of the pairs, from the full fit.
        partitions: Statistics of the partitions, in order.
        carried_over: Statistics from before the first partition.
        previous_points: Points that have since moved, by the time in microseconds until which they applied.
    """

    header: StateHeader
    points: PointsByVictim
    current: StatsByVictim
    predictions: PairPredictions | None = None
    partitions: Sequence[PartitionStats] = ()
    carried_over: StatsByVictim = field(default_factory=dict)
    previous_points: Mapping[int, PointsByVictim] = field(default_factory=dict)

    def header_only(self) -> "TrainingState":
        """Return a copy of the training state with only its metadata, so that the large statistics can be freed."""
        return TrainingState(self.header, {}, {})

    def points_at(self, since: int) -> PointsByVictim:
        """Return the parameters around which each function's model was linearised at time `since`.

        They are needed to recompute the statistics of the partition that starts at that time.
        """
        points = dict(self.points)
        for until in sorted(self.previous_points, reverse=True):
            if since < until:
                points |= self.previous_points[until]
        return points


def apply_partitions(
    accumulated: StatsByVictim, partitions: Iterable[PartitionStats], memory: float
) -> dict[int, SufficientStats]:
    """Add the regression statistics of each time period (partition) to every function's running total, in order.

    After each period, data from operating system kernel releases that no node runs any more is down-weighted. This
    applies to all functions, including those that did not run in the period.
    """
    totals = dict(accumulated.items())
    with single_threaded_blas():
        for partition in partitions:
            for victim, stats in partition.stats.items():
                totals[victim] = update_stats(totals.get(victim, SufficientStats()), stats, memory)
            if running := partition.running_kernels:
                totals = {victim: discount_retired_kernels(stats, running) for victim, stats in totals.items()}
    return totals


class PackedStats(Mapping[int, SufficientStats]):
    """A read-only mapping from function code to regression statistics that stay serialised in memory.

    It wraps the output of `pack_stats` and needs about a third of the memory of a dictionary.

    Every access unpacks the data again, one part at a time. Use `items` to read many victims.
    """

    def __init__(self, parts: Sequence[Blob]) -> None:
        """Wrap the Arrow streams from `pack_stats` without deserialising them."""
        self.parts = list(parts)

    @classmethod
    def pack(cls, stats: StatsByVictim) -> "PackedStats":
        """Serialise each function's regression statistics, and return them as a compact read-only mapping."""
        return cls(pack_stats(stats))

    def __getitem__(self, victim: int) -> SufficientStats:
        """Return one function's statistics, deserialising the Arrow streams in order until it is found."""
        for code, stats in self.items():
            if code == victim:
                return stats
        raise KeyError(victim)

    def __iter__(self) -> Iterator[int]:
        """Yield the function codes (the keys) without deserialising the statistics."""
        first_column = pa.ipc.IpcReadOptions(included_fields=[0])
        for part in self.parts:
            yield from pa.ipc.open_stream(part, options=first_column).read_all()["victim"].to_pylist()

    def __len__(self) -> int:
        """Return the number of functions that have statistics."""
        return sum(1 for _ in self)

    def items(self) -> ItemsView[int, SufficientStats]:
        """Return the (function code, statistics) pairs. Iterating deserialises each Arrow stream only once."""
        return _PackedItems(self)


class _PackedItems(ItemsView[int, SufficientStats]):
    def __init__(self, packed: PackedStats) -> None:
        super().__init__(packed)
        self._parts = packed.parts

    def __iter__(self) -> Iterator[tuple[int, SufficientStats]]:
        for part in self._parts:
            yield from unpack_stats([part]).items()


def pack_stats(stats: StatsByVictim) -> list[Blob]:
    """Serialise each function's regression statistics as Arrow streams.

    Only the lower triangle of each Gram matrix is stored.
    """
    if isinstance(stats, PackedStats):
        return stats.parts
    return list(_pack_records(stats, _STATS_COLUMNS))


def unpack_stats(parts: Iterable[Blob]) -> dict[int, SufficientStats]:
    """Deserialise the Arrow streams from `pack_stats` into regression statistics by function code."""
    stats = {}
    for victim, fields in _unpack_records(parts, _STATS_COLUMNS):
        fields["gram"] = _from_lower_triangle(fields["gram"], len(fields["rhs"]))
        fields["os_kernels"] = tuple(fields["os_kernels"])
        stats[victim] = SufficientStats(**fields)
    return stats


def pack_points(points: PointsByVictim) -> list[bytes]:
    """Serialise each function's `LinearizationPoint` (its fitted parameters) as Arrow streams."""
    return list(_pack_records(points, _POINT_COLUMNS))


def unpack_points(parts: Iterable[Blob]) -> dict[int, LinearizationPoint]:
    """Deserialise the Arrow streams from `pack_points` into a `LinearizationPoint` per function code."""
    points = {}
    for victim, fields in _unpack_records(parts, _POINT_COLUMNS):
        fields["modes"] = DurationModes(fields.pop("modes.boundaries"), fields.pop("modes.centers"))
        fields["tail"] = TailEffects(fields.pop("tail.aggressors"), fields.pop("tail.values").reshape(-1, 4))
        points[victim] = LinearizationPoint(victim=victim, **fields)
    return points


def pack_predictions(predictions: PairPredictions | None) -> list[bytes]:
    """Serialise the predicted probabilities of interference between functions as two Arrow streams.

    The first holds the function codes, and the second the flattened matrix.
    """
    if predictions is None:
        return []
    arrays = (predictions.functions, predictions.probability.ravel())
    return [_to_stream(pa.table({"value": values})) for values in arrays]


def unpack_predictions(parts: Sequence[Blob]) -> PairPredictions | None:
    """Deserialise the probabilities of interference that `pack_predictions` wrote."""
    if not parts:
        return None
    functions, flat = (pa.ipc.open_stream(part).read_all()["value"].to_numpy() for part in parts)
    return PairPredictions(functions.astype(np.int64), flat.reshape(len(functions), len(functions)).copy())


def _pack_records(records: StatsByVictim | PointsByVictim, columns: _Columns) -> Iterator[bytes]:
    """Serialise per-function regression statistics or fitted parameters as Arrow streams, one row per function."""
    victims = sorted(records)
    for first in range(0, len(victims), VICTIMS_PER_PART):
        part = victims[first : first + VICTIMS_PER_PART]
        table = {"victim": pa.array(part, pa.int64())}
        for attribute, (name, data_type) in columns.items():
            values = [attrgetter(attribute)(records[victim]) for victim in part]
            if attribute == "gram":
                values = [gram[np.tri(len(gram), dtype=bool)] for gram in values]
            elif attribute == "tail.values":
                values = [matrix.ravel() for matrix in values]
            table[name] = pa.array(values, data_type)
        yield _to_stream(pa.table(table))


def _unpack_records(parts: Iterable[Blob], columns: _Columns) -> Iterator[tuple[int, dict[str, Any]]]:
    """Read Arrow streams, and yield each row's function code with a dictionary of its stored fields."""
    for part in parts:
        table = pa.ipc.open_stream(part).read_all()
        fields = {
            attribute: _to_arrays(table[name]) if pa.types.is_large_list(data_type) else table[name].to_pylist()
            for attribute, (name, data_type) in columns.items()
        }
        for row, victim in enumerate(table["victim"].to_pylist()):
            yield victim, {attribute: values[row] for attribute, values in fields.items()}


def _from_lower_triangle(triangle: Floats, size: int) -> Floats:
    matrix, lower = np.empty((size, size)), np.tri(size, dtype=bool)
    matrix[lower] = matrix.T[lower] = triangle
    return matrix


def _to_arrays(column: pa.ChunkedArray) -> list[Any]:
    """Copy each row of a list column into its own array, so that no row keeps the whole stream in memory."""
    lists = column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
    values = lists.values.to_numpy()
    return [values[start:stop].copy() for start, stop in pairwise(lists.offsets.to_pylist())]


def _to_stream(table: pa.Table) -> bytes:
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression=pa.Codec("zstd", compression_level=_COMPRESSION_LEVEL))
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write_table(table)
    stream: bytes = sink.getvalue().to_pybytes()
    return stream
