"""What learning remembers of a cluster between runs: the victims' folded states, and how they are packed as bytes.

A state begins with a full fit. It holds the point around which each victim is linear (which moves where the victim
does), what is known from before the window of that fit (*aged*), the blocks folded since the window's begin, and the
sum of it all (*current*): folding `blocks` onto `aged` in order gives `current` again.
"""

from collections.abc import ItemsView, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.array_types import Blob
from featurestore.model.incremental.statistics import LinearizationPoint, SufficientStats
from featurestore.model.incremental.update import discount_retired_kernels, update_stats
from featurestore.model.types import Floats, Ints, PairPredictions
from featurestore.numeric.jit import jit
from featurestore.numeric.linalg import single_threaded_blas

#: The number of the layout of what is packed; states of another are not read.
FORMAT_VERSION = 2

#: Victims in one packed part at most.
VICTIMS_PER_PART = 125

#: How hard what is packed is compressed: sums of floats hardly can be. The usual level takes three times as long and
#: saves 4 % more.
_LEVEL = -5

StatsByVictim = Mapping[int, SufficientStats]
PointsByVictim = Mapping[int, LinearizationPoint]


@dataclass(frozen=True, slots=True)
class CheckpointHeader:
    """What a state speaks of; times in microseconds, codes are places in *names* and *node_types*.

    *model* made the full fit, *made* when; runs that ended from *since* to *closed* are folded for good, *rows* of
    them are evidence, at the full fit *fitted* were, those not yet folded included. *drift* is that of the victims,
    by name, at the full fit. *basis* says in words what the estimation was set to, *outside* which declarations it
    knew. *serial* counts the changes of the state. What ended before *aged* is known from before the
    steps (0: nothing); of that, *past* rows of evidence are of before *since*. What was collected by *read* is known
    (0: by the newest model).
    """

    model: str
    made: int
    since: int
    closed: int
    code_version: str
    basis: Mapping[str, str]
    outside: str
    names: tuple[str, ...]
    node_types: tuple[str, ...]
    rows: float
    fitted: float
    drift: Mapping[str, float]
    serial: int = 0
    aged: int = 0
    past: float = 0.0
    read: int = 0


@dataclass(frozen=True, slots=True)
class PartitionStats:
    """One step of the fold: the *blocks* of all victims whose runs ended from *since* to *until*, *rows* of evidence.

    A step of no duration is the correction to the full fit (`solution.corrected`). *running* are the kernels that
    nodes of the cluster ran from *since* to *until*; none: not known of all.
    """

    since: int
    until: int
    rows: float
    stats: StatsByVictim
    running_kernels: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A cluster's state: see the module; *steps* are those not yet stored, or, where asked for, all.

    *predictions* are the priors of pairs that the full fit worked out, or None. *former* are points that moved, by
    the time (microseconds) up to which they held: those not yet stored, or, where asked for, all.
    """

    header: CheckpointHeader
    points: PointsByVictim
    current: StatsByVictim
    predictions: PairPredictions | None = None
    partitions: Sequence[PartitionStats] = ()
    carried_over: StatsByVictim = field(default_factory=dict)
    previous_points: Mapping[int, PointsByVictim] = field(default_factory=dict)

    def header_only(self) -> "Checkpoint":
        """Return what a state speaks of, without what it says: of a thousand functions that is half a gigabyte."""
        return Checkpoint(self.header, {}, {})

    def points_at(self, since: int) -> PointsByVictim:
        """Return the points at which the step from *since* on was reduced."""
        found = dict(self.points)
        for until in sorted(self.previous_points, reverse=True):
            if since < until:
                found |= self.previous_points[until]
        return found


def apply_partitions(
    state: StatsByVictim, steps: Iterable[PartitionStats], memory: float
) -> dict[int, SufficientStats]:
    """Return the victims' states after *steps*, in order.

    What came under kernels that no node ran any more in a step is old with its end (`fold.faded`), also of victims
    that the step has nothing of; else those are as they were.
    """
    found = dict(state.items())
    with single_threaded_blas():
        for step in steps:
            for victim, block in step.stats.items():
                found[victim] = update_stats(found.get(victim, SufficientStats()), block, memory)
            if step.running_kernels:
                found = {
                    victim: discount_retired_kernels(block, step.running_kernels) for victim, block in found.items()
                }
    return found


class PackedStats(Mapping[int, SufficientStats]):
    """Blocks as the bytes of `pack_blocks`, unpacked a part at a time whenever they are looked at.

    Many days' blocks exist at once in this form alone: a third of the memory, and what is stored in the end.
    """

    def __init__(self, parts: Sequence[Blob]) -> None:
        self.parts = list(parts)

    @classmethod
    def pack(cls, blocks: StatsByVictim) -> "PackedStats":
        """Return *blocks* packed."""
        return cls(pack_stats(blocks))

    def __getitem__(self, victim: int) -> SufficientStats:
        for own, block in self.items():
            if own == victim:
                return block
        raise KeyError(victim)

    def __iter__(self) -> Iterator[int]:
        names = pa.ipc.IpcReadOptions(included_fields=[0])
        for part in self.parts:
            yield from pa.ipc.open_stream(part, options=names).read_all()["victim"].to_pylist()

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def items(self) -> ItemsView[int, SufficientStats]:
        """Return the victims and their blocks, a part at a time."""
        return _Items(self)


class _Items(ItemsView[int, SufficientStats]):
    def __init__(self, packed: PackedStats) -> None:
        super().__init__(packed)
        self._parts = packed.parts

    def __iter__(self) -> Iterator[tuple[int, SufficientStats]]:
        for part in self._parts:
            yield from unpack_stats([part]).items()


def pack_stats(blocks: StatsByVictim) -> list[Blob]:
    """Return *blocks* as Arrow streams of at most `PART` victims each; grams as their lower triangles."""
    if isinstance(blocks, PackedStats):
        return blocks.parts
    rows = sorted(blocks.items())
    return [_stream(_block_table(rows[at : at + VICTIMS_PER_PART])) for at in range(0, len(rows), VICTIMS_PER_PART)]


def unpack_stats(parts: Iterable[Blob]) -> dict[int, SufficientStats]:
    """Return what `pack_blocks` packed."""
    found: dict[int, SufficientStats] = {}
    for part in parts:
        table = pa.ipc.open_stream(part).read_all()
        lists = {name: _parts(table[name], copy=name != "gram") for name in _BLOCK_LISTS}
        plain = {name: table[name].to_pylist() for name in ("victim", *_BLOCK_VALUES)}
        kernels = table["kernels"].to_pylist()
        for row, victim in enumerate(plain["victim"]):
            own: dict[str, Any] = {name: lists[name][row] for name in _BLOCK_LISTS}
            own["gram"] = _square(own["gram"], len(own["pull"]))
            own["kernels"] = tuple(kernels[row])
            found[victim] = SufficientStats(**own, **{name: plain[name][row] for name in _BLOCK_VALUES})
    return found


def pack_points(points: PointsByVictim) -> list[bytes]:
    """Return *points* as Arrow streams."""
    rows = sorted(points.items())
    tables = [rows[at : at + VICTIMS_PER_PART] for at in range(0, len(rows), VICTIMS_PER_PART)]
    return [_stream(_point_table(part)) for part in tables]


def unpack_points(parts: Iterable[Blob]) -> dict[int, LinearizationPoint]:
    """Return what `pack_points` packed; points that once were packed without what the load did, or
    without whether ends take part, know nothing of it."""
    found: dict[int, LinearizationPoint] = {}
    for part in parts:
        table = pa.ipc.open_stream(part).read_all()
        lists = {name: _parts(table[name]) for name in _POINT_LISTS if name in table.column_names}
        noise, usual = table["noise"].to_pylist(), table["usual"].to_pylist()
        ends = table["ends"].to_pylist() if "ends" in table.column_names else [False] * table.num_rows
        for row, victim in enumerate(table["victim"].to_pylist()):
            own: dict[str, Any] = {name: lists[name][row] for name in lists}
            found[victim] = LinearizationPoint(
                victim=victim, noise=noise[row], usual=usual[row], ends=ends[row], **own
            )
    return found


def pack_predictions(found: PairPredictions | None) -> list[bytes]:
    """Return predictions, or none, as Arrow streams: the functions, and the square of their pairs."""
    if found is None:
        return []
    return [_stream(pa.table({"value": values})) for values in (found.functions, found.probability.ravel())]


def unpack_predictions(parts: Sequence[Blob]) -> PairPredictions | None:
    """Return what `pack_predictions` packed; a square without functions is of all of them, as states once had it."""
    if not parts:
        return None
    *functions, flat = (pa.ipc.open_stream(part).read_all()["value"].to_numpy() for part in parts)
    size = round(len(flat) ** 0.5)
    square = flat.reshape(size, size).copy()
    return (
        PairPredictions(functions[0].astype(np.int64), square) if functions else PairPredictions.from_matrix(square)
    )


_BLOCK_LISTS = ("types", "columns", "gram", "pull", "met", "overlaps", "activations", "under")
_BLOCK_VALUES = ("rows", "version", "gap", "weight")
_POINT_LISTS = ("types", "base", "columns", "slowdown", "widening", "crowd")


def _block_table(rows: Sequence[tuple[int, SufficientStats]]) -> pa.Table:
    columns: dict[str, pa.Array] = {"victim": pa.array([victim for victim, _ in rows], pa.int64())}
    for name in _BLOCK_LISTS:
        columns[name] = (_triangles if name == "gram" else _lists)([getattr(block, name) for _, block in rows])
    for name in _BLOCK_VALUES:
        columns[name] = pa.array([getattr(block, name) for _, block in rows])
    columns["kernels"] = pa.array([block.kernels for _, block in rows], pa.list_(pa.string()))
    return pa.table(columns)


def _point_table(rows: Sequence[tuple[int, LinearizationPoint]]) -> pa.Table:
    columns: dict[str, pa.Array] = {"victim": pa.array([victim for victim, _ in rows], pa.int64())}
    for name in _POINT_LISTS:
        columns[name] = _lists([getattr(point, name) for _, point in rows])
    for name in ("noise", "usual"):
        columns[name] = pa.array([getattr(point, name) for _, point in rows], pa.float64())
    columns["ends"] = pa.array([point.ends for _, point in rows], pa.bool_())
    return pa.table(columns)


def _triangles(grams: Sequence[Floats]) -> pa.Array:
    offsets = np.cumsum([0, *(len(gram) * (len(gram) + 1) // 2 for gram in grams)])
    values = np.empty(offsets[-1])
    for gram, at in zip(grams, offsets.tolist(), strict=False):
        _triangle(np.ascontiguousarray(gram), values, at)
    return pa.LargeListArray.from_arrays(pa.array(offsets, pa.int64()), pa.array(values))


@jit
def _triangle(gram: Floats, found: Floats, at: int) -> None:
    """Put the lower triangle of a matrix, row by row, into *found* from *at* on."""
    for row in range(len(gram)):
        for other in range(row + 1):
            found[np.uint64(at + other)] = gram[row, other]
        at += row + 1


@jit
def _square(triangle: Floats, size: int) -> Floats:
    """Return the symmetric matrix [size, size] of a `_triangle`."""
    found, at = np.empty((size, size)), 0
    for row in range(size):
        for other in range(row + 1):
            found[row, other] = found[other, row] = triangle[np.uint64(at + other)]
        at += row + 1
    return found


def _lists(arrays: Sequence[Floats | Ints]) -> pa.Array:
    offsets = np.concatenate([[0], np.cumsum([len(each) for each in arrays])])
    return pa.LargeListArray.from_arrays(pa.array(offsets, pa.int64()), pa.array(np.concatenate(arrays)))


def _parts(column: pa.ChunkedArray, *, copy: bool = True) -> list[Any]:
    whole = column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
    values, offsets = whole.values.to_numpy(), whole.offsets.to_numpy()
    return [np.array(values[first:last], copy=copy) for first, last in pairwise(offsets)]


def _stream(table: pa.Table) -> bytes:
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression=pa.Codec("zstd", compression_level=_LEVEL))
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write_table(table)
    found: bytes = sink.getvalue().to_pybytes()
    return found
