"""Serialize the data that Spark moves between workers.

A Spark row is a packed batch of many activations or records, which Spark routes by key without decoding it. With one
row per activation, the JVM would take longer than the computation.

The events of the whole cluster, which every victim's fit needs, travel as one file that the workers memory-map.
"""

import mmap
import pickle
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.array_types import Counts, Floats, Ids, Ints, Mask
from featurestore.functions.attribution.joint_assignment import N_DRAWS
from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.features.concurrency import ClusterEvents
from featurestore.functions.features.exposure import Exposure, from_matrix, take_csr_rows, to_matrix
from featurestore.numeric.grouping import group_by_code

#: Columns of a packed batch: the destination group, the kind of content, and the payload.
BATCH_COLUMNS: Mapping[str, str] = {"key": "int", "part": "string", "body": "binary"}
SCHEMA = pa.schema([("key", pa.int32()), ("part", pa.string()), ("body", pa.binary())])
DDL = ", ".join(f"`{name}` {kind}" for name, kind in BATCH_COLUMNS.items())

#: Maximum number of activations in a batch, which keeps rows small enough for the JVM.
MAX_BATCH_ROWS = 100_000

#: The `Activations` columns that are sent.
_COLUMNS = ("function", "node", "node_type", "start", "end", "execution", "cold", "is_training_row")
_SERIES = ("throttled", "pressure")
#: The columns with draws of uncertain nodes, and the columns that replace them in batches without any.
_DRAWS = {"node_draws": "node", "node_type_draws": "node_type"}

_CODEC, _LENGTH = pa.Codec("zstd", 1), struct.Struct("<q")


@dataclass(frozen=True, slots=True)
class ActivationBatch:
    """Activations, and optionally their overlaps with other functions, as pickled into one Spark row.

    Attributes:
        columns: Activation columns by name, each of shape (n,).
        versions: Names for the codes in the "version" column.
        row: Index of each activation among those of its function.
        widths: Number of exposure entries per activation. This and the following arrays are None without exposure.
        indices: Co-running function of each entry.
        values: Mean concurrency of each entry.
        end_counts: Concurrency of each entry at the end of the activation.
        saturation: The saturation of each activation, shape (n, 2).
    """

    columns: Mapping[str, np.ndarray[Any, Any]]
    versions: tuple[str, ...]
    row: Ids
    widths: Ids | None = None
    indices: Ids | None = None
    values: Floats | None = None
    end_counts: Counts | Floats | None = None
    saturation: Floats | None = None


def pack_activations(
    key: Ints, activations: Activations, row: Ids, exposure: Exposure | None = None
) -> Iterator[Any]:
    """Serialize activations into batches for a Spark shuffle, and yield (destination group, bytes) pairs.

    `key` holds each activation's destination group, or -1 to drop it.

    If `exposure` is given, it must cover all activations that are not dropped.
    """
    series = {name: values for name in (*_SERIES, *_DRAWS) if (values := getattr(activations, name)) is not None}
    columns = {
        **{name: getattr(activations, name) for name in _COLUMNS},
        **series,
        "version": activations.version.astype(np.int32),
    }
    rows, offsets = group_by_code((key + 1).astype(np.int32))
    exposure_row = np.zeros(len(activations), np.int32)
    if exposure is not None:
        exposure_row[exposure.rows] = np.arange(len(exposure.rows))
    for destination in np.flatnonzero(np.diff(offsets[1:])).tolist():
        for first in range(int(offsets[destination + 1]), int(offsets[destination + 2]), MAX_BATCH_ROWS):
            selected = rows[first : min(first + MAX_BATCH_ROWS, int(offsets[destination + 2]))].astype(np.intp)
            exposure_arrays: tuple[Any, ...] = ()
            if exposure is not None:
                starts, positions = take_csr_rows(exposure_row[selected], exposure.indptr)
                entries = (exposure.indices[positions], exposure.values[positions], exposure.end_counts[positions])
                saturation = None if exposure.saturation is None else exposure.saturation[exposure_row[selected]]
                exposure_arrays = (np.diff(starts).astype(np.int32), *entries, saturation)
            batch = ActivationBatch(
                {name: column[selected] for name, column in columns.items()},
                activations.versions,
                row[selected],
                *exposure_arrays,
            )
            yield destination, pickle.dumps(batch)


def unpack_activations(
    payloads: Iterable[Any], functions: pa.Array, nodes: pa.Array, node_types: pa.Array
) -> tuple[Activations, Ids, Exposure | None]:
    """Deserialize the batches that `pack_activations` produced, and merge them into one set of arrays.

    An activation that occurs in several batches is kept once, with the sum of its exposures.

    Returns:
        The activations ordered by start, each one's index within its function, and the
        exposure of the activations with a known node (None if the batches carry no exposure).
    """
    batches = [pickle.loads(body) for body in payloads]
    batches.sort(key=lambda batch: (batch.columns["function"][0], batch.row[0]))
    columns = {name: _concat([batch.columns[name] for batch in batches]) for name in (*_COLUMNS, "version")}
    row = _concat([batch.row for batch in batches])
    order = np.lexsort((columns["function"], row, columns["start"]))
    is_first = (np.diff(row[order], prepend=-1) != 0) | (np.diff(columns["function"][order], prepend=-1) != 0)
    versions, columns["version"] = _unify_versions(batches, columns["version"])
    for name in _SERIES:
        if any(name in batch.columns for batch in batches):
            columns[name] = _concat([batch.columns.get(name, np.full(len(batch.row), np.nan)) for batch in batches])
    for name, certain in _DRAWS.items():
        if any(name in batch.columns for batch in batches):
            draws = (batch.columns.get(name, batch.columns[certain][:, None]) for batch in batches)
            columns[name] = _concat([np.broadcast_to(part, (len(part), N_DRAWS)) for part in draws])
    exposure = None
    if batches[0].widths is not None:
        exposure = _merge_exposure(batches, order, is_first, columns["node"][order] >= 0, len(functions))
    order = order[is_first]
    ordered = {name: column[order] for name, column in columns.items()}
    activations = Activations(
        functions=functions,
        nodes=nodes,
        node_types=node_types,
        pods=pa.array([], pa.string()),
        versions=versions,
        pod=np.full(len(order), -1, np.int32),
        **ordered,
    )
    return activations, row[order], exposure


def _merge_exposure(
    batches: list[ActivationBatch], order: Ints, is_first: Mask, is_placed: Mask, n_functions: int
) -> Exposure:
    """Concatenate the exposures in the given order, adding those of an activation's later copies to its first one."""
    indptr = np.concatenate([[0], np.cumsum(_concat([batch.widths for batch in batches]))]).astype(np.int64)
    indptr, positions = take_csr_rows(order[is_placed], indptr)
    indices, values, end_counts = (
        _concat([getattr(batch, name) for batch in batches])[positions]
        for name in ("indices", "values", "end_counts")
    )
    rows, saturation = (np.cumsum(is_first) - 1)[is_placed].astype(np.int32), None
    if batches[0].saturation is not None:
        saturation = np.add.reduceat(
            _concat([batch.saturation for batch in batches])[order], np.flatnonzero(is_first)
        )
    exposure = Exposure(rows, indptr, indices, values, end_counts, None if saturation is None else saturation[rows])
    if is_first.all():
        return exposure
    return from_matrix(to_matrix(exposure, (int(is_first.sum()), n_functions)), np.unique(rows), saturation)


def to_batch_table(rows: Iterable[tuple[int, str, Any]]) -> pa.Table:
    """Build the Arrow table that a Spark task returns, from (destination key, kind of content, bytes) tuples."""
    keys, parts, payloads = zip(*rows, strict=True) if (rows := list(rows)) else ((), (), ())
    return pa.table({"key": pa.array(keys, pa.int32()), "part": list(parts), "body": list(payloads)}, schema=SCHEMA)


def iter_payloads(batches: pa.Table | pa.RecordBatch, part: str) -> Iterator[memoryview]:
    """Yield, without copying, the bytes in the "body" column of the rows whose "part" column equals `part`.

    Spark tasks exchange serialized data in such rows. "part" names the kind of content, such as "usage".
    """
    for batch in batches.to_batches() if isinstance(batches, pa.Table) else [batches]:
        column = batch["body"].cast(pa.large_binary())  # indexing the column would copy the value
        _, offsets, data = column.buffers()
        for row, name in enumerate(batch["part"].to_pylist(), column.offset):
            if name == part:
                first, last = np.frombuffer(offsets, np.int64, 2, 8 * row)
                yield memoryview(data)[first:last]


def pack_records(rows: pa.Table) -> bytes:
    """Serialize a table as a compressed Arrow stream, prefixed with its uncompressed length.

    Compression pays off because the JVM copies each byte several times.
    """
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema) as stream:
        stream.write_table(rows)
    uncompressed = sink.getvalue()
    body: bytes = _CODEC.compress(uncompressed, asbytes=True)
    return _LENGTH.pack(uncompressed.size) + body


def unpack_records(payloads: Iterable[Any], schema: pa.Schema) -> pa.Table:
    """Decompress the Arrow streams that `pack_records` produced, and concatenate them into one table."""
    streams = (_CODEC.decompress(body[_LENGTH.size :], *_LENGTH.unpack_from(body)) for body in payloads)
    parts = (pa.ipc.open_stream(stream).read_all() for stream in streams)
    conformed = (part if part.schema == schema else part.select(schema.names).cast(schema) for part in parts)
    return pa.concat_tables([schema.empty_table(), *conformed]).combine_chunks()


def _unify_versions(batches: list[ActivationBatch], version: Ids) -> tuple[tuple[str, ...], Ints]:
    """Merge the lists of function version names of several activation batches into one sorted list.

    Return the list, and each activation's index into it. `version` holds the indices into each batch's own list.
    """
    names = sorted({name for batch in batches for name in batch.versions})
    code_of = {name: code for code, name in enumerate(names)}
    tables = [np.array([code_of[name] for name in batch.versions], np.int64) for batch in batches]
    shift = np.repeat(np.cumsum([0, *map(len, tables)])[:-1], [len(batch.row) for batch in batches])
    return tuple(names), np.concatenate(tables)[version + shift]


def _concat(parts: list[Any]) -> Any:
    return np.concatenate(parts)


_HEADER_LENGTH = struct.Struct("<q")
_EVENT_ARRAYS = ClusterEvents._fields[1:]


def write_events(events: ClusterEvents, offsets: Ints, path: Path) -> None:
    """Write the start and end events of all activations to a file that Spark workers can memory-map.

    `offsets` holds the index of each function's first activation.
    """
    arrays = [np.ascontiguousarray(offsets), *(np.ascontiguousarray(getattr(events, name)) for name in _EVENT_ARRAYS)]
    header = pickle.dumps((events.functions, [(array.dtype.str, len(array)) for array in arrays]))
    with path.open("wb") as file:
        file.write(_HEADER_LENGTH.pack(len(header)))
        file.write(header)
        for array in arrays:
            file.write(b"\0" * (-file.tell() % 64))
            array.tofile(file)


@lru_cache(maxsize=1)
def map_events(path: Path) -> tuple[ClusterEvents, Ints]:
    """Memory-map the file of activation start and end events that `write_events` wrote."""
    with path.open("rb") as file:
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)  # the JIT kernels require writable arrays
    [length] = _HEADER_LENGTH.unpack_from(mapped)
    functions, shapes = pickle.loads(mapped[_HEADER_LENGTH.size : _HEADER_LENGTH.size + length])
    views, position = list[np.ndarray[Any, Any]](), _HEADER_LENGTH.size + length
    for kind, count in shapes:
        position += -position % 64
        views.append(np.frombuffer(mapped, np.dtype(kind), count, position))
        position += views[-1].nbytes
    offsets, *arrays = views
    return ClusterEvents(functions, *arrays), offsets


def load_broadcast_events(name: str) -> tuple[ClusterEvents, Ints]:
    """On a Spark worker, load the file of activation start and end events that the driver distributed."""
    from pyspark import SparkFiles

    return map_events(Path(SparkFiles.get(name)))
