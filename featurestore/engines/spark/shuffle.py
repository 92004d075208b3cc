"""What travels between workers: parcels of bytes, which Spark moves by their keys and never looks into.

A row of Spark is a parcel of many runs or records. Rows of one run each, with their exposures as lists, cost the
virtual machine more than the kernels do.

What all victims need of the whole cluster, its `Events`, as one file that Spark brings to every worker.

A worker's processes map it and share its pages.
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
from featurestore.features.activations import Activations
from featurestore.features.concurrency import ClusterEvents
from featurestore.features.exposure import Exposure, take_csr_rows
from featurestore.features.grouping import group_by_code

#: A parcel: the group that it goes to, what it is of, and its bytes.
BATCH_COLUMNS: Mapping[str, str] = {"key": "int", "part": "string", "body": "binary"}
SCHEMA = pa.schema([("key", pa.int32()), ("part", pa.string()), ("body", pa.binary())])
DDL = ", ".join(f"`{name}` {kind}" for name, kind in BATCH_COLUMNS.items())

#: Runs in one parcel at most, so that no row is too large for a virtual machine.
MAX_BATCH_ROWS = 100_000

#: The columns of `Runs` that travel.
_COLUMNS = ("function", "node", "node_type", "start", "end", "execution", "cold", "evidence")
_SERIES = ("throttled", "pressure")

_CODEC, _LENGTH = pa.Codec("zstd", 1), struct.Struct("<q")


@dataclass(frozen=True, slots=True)
class ActivationBatch:
    """Runs on their way: *row* [n] counts a function's runs in order; *fitted* [n] marks evidence that is not set
    aside. *widths* [n], *indices*, *values* and *ending* are the exposure of each run, where they are known."""

    columns: Mapping[str, np.ndarray[Any, Any]]
    versions: tuple[str, ...]
    row: Ids
    fitted: Mask
    widths: Ids | None = None
    indices: Ids | None = None
    values: Floats | None = None
    ending: Counts | None = None


def pack_activations(
    key: Ints, runs: Activations, row: Ids, fitted: Mask, exposure: Exposure | None = None
) -> Iterator[Any]:
    """Yield the key and the bytes of each parcel of *runs* [n] that go to the groups *key* [n]; -1 stays behind.

    *exposure* speaks of all runs that go anywhere.
    """
    series = {name: values for name in _SERIES if (values := getattr(runs, name)) is not None}
    columns = {**{name: getattr(runs, name) for name in _COLUMNS}, **series, "version": runs.version.astype(np.int32)}
    rows, offsets = group_by_code((key + 1).astype(np.int32))
    line = np.zeros(len(runs), np.int32)
    if exposure is not None:
        line[exposure.rows] = np.arange(len(exposure.rows))
    for to in np.flatnonzero(np.diff(offsets[1:])).tolist():
        for first in range(int(offsets[to + 1]), int(offsets[to + 2]), MAX_BATCH_ROWS):
            own = rows[first : min(first + MAX_BATCH_ROWS, int(offsets[to + 2]))].astype(np.intp)
            met: tuple[Any, ...] = ()
            if exposure is not None:
                starts, selected = take_csr_rows(line[own], exposure.indptr)
                entries = (exposure.indices[selected], exposure.values[selected], exposure.ending[selected])
                met = (np.diff(starts).astype(np.int32), *entries)
            sent = ActivationBatch(
                {name: each[own] for name, each in columns.items()}, runs.versions, row[own], fitted[own], *met
            )
            yield to, pickle.dumps(sent)


def unpack_activations(
    bodies: Iterable[Any], functions: pa.Array, nodes: pa.Array, node_types: pa.Array
) -> tuple[Activations, Ids, Mask, Exposure | None]:
    """Return the runs of all parcels in order of start, those of a function in order of their rows; these rows, which
    are fitted, and the exposure of those whose node is known, where the parcels have one."""
    sent = [pickle.loads(body) for body in bodies]
    sent.sort(key=lambda each: (each.columns["function"][0], each.row[0]))
    columns = {name: _concat([each.columns[name] for each in sent]) for name in (*_COLUMNS, "version")}
    row, fitted = _concat([each.row for each in sent]), _concat([each.fitted for each in sent])
    order = np.lexsort((row, columns["start"]))
    versions, columns["version"] = _unify_versions(sent, columns["version"])
    for name in _SERIES:
        if any(name in each.columns for each in sent):
            columns[name] = _concat([each.columns.get(name, np.full(len(each.row), np.nan)) for each in sent])
    exposure = None
    if sent[0].widths is not None:
        indptr = np.concatenate([[0], np.cumsum(_concat([each.widths for each in sent]))]).astype(np.int64)
        placed = np.flatnonzero(columns["node"][order] >= 0).astype(np.int32)
        entries = (_concat([getattr(each, name) for each in sent]) for name in ("indices", "values", "ending"))
        indptr, selected = take_csr_rows(order[placed], indptr)
        exposure = Exposure(placed, indptr, *(column[selected] for column in entries))
    ordered = {name: each[order] for name, each in columns.items()}
    runs = Activations(
        functions=functions,
        nodes=nodes,
        node_types=node_types,
        pods=pa.array([], pa.string()),
        versions=versions,
        pod=np.full(len(order), -1, np.int32),
        **ordered,
    )
    return runs, row[order], fitted[order], exposure


def to_batch_table(rows: Iterable[tuple[int, str, Any]]) -> pa.Table:
    """Return parcels (key, part, body) as Spark takes them."""
    keys, parts, bodies = zip(*rows, strict=True) if (rows := list(rows)) else ((), (), ())
    return pa.table({"key": pa.array(keys, pa.int32()), "part": list(parts), "body": list(bodies)}, schema=SCHEMA)


def iter_payloads(parcels: pa.Table | pa.RecordBatch, part: str) -> Iterator[memoryview]:
    """Yield the bytes of the parcels of one part, not copied."""
    for batch in parcels.to_batches() if isinstance(parcels, pa.Table) else [parcels]:
        column = batch["body"].cast(pa.large_binary())  # a value of its own would be a copy
        _, offsets, held = column.buffers()
        for row, name in enumerate(batch["part"].to_pylist(), column.offset):
            if name == part:
                first, last = np.frombuffer(offsets, np.int64, 2, 8 * row)
                yield memoryview(held)[first:last]


def pack_records(rows: pa.Table) -> bytes:
    """Return records as the body of a parcel: the length of their Arrow stream, and that compressed to under half.

    The virtual machine copies each byte many times on its way.
    """
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema) as stream:
        stream.write_table(rows)
    whole = sink.getvalue()
    body: bytes = _CODEC.compress(whole, asbytes=True)
    return _LENGTH.pack(whole.size) + body


def unpack_records(found: Iterable[Any], schema: pa.Schema) -> pa.Table:
    """Return the records of the bodies that are *found* (`written`)."""
    streams = (_CODEC.decompress(body[_LENGTH.size :], *_LENGTH.unpack_from(body)) for body in found)
    parts = (pa.ipc.open_stream(stream).read_all() for stream in streams)
    alike = (part if part.schema == schema else part.select(schema.names).cast(schema) for part in parts)
    return pa.concat_tables([schema.empty_table(), *alike]).combine_chunks()


def _unify_versions(sent: list[ActivationBatch], version: Ids) -> tuple[tuple[str, ...], Ints]:
    """Return the names of the versions that came, and the codes [n] of each run's."""
    names = sorted({name for each in sent for name in each.versions})
    place = {name: code for code, name in enumerate(names)}
    tables = [np.array([place[name] for name in each.versions], np.int64) for each in sent]
    shift = np.repeat(np.cumsum([0, *map(len, tables)])[:-1], [len(each.row) for each in sent])
    return tuple(names), np.concatenate(tables)[version + shift]


def _concat(parts: list[Any]) -> Any:
    return np.concatenate(parts)


_HEADER_LENGTH = struct.Struct("<q")
_EVENT_ARRAYS = ClusterEvents._fields[1:]


def write_events(events: ClusterEvents, offsets: Ints, path: Path) -> None:
    """Write *events*, function by function, and the *offsets* [F] where each function's begin, to *path*."""
    arrays = [np.ascontiguousarray(offsets), *(np.ascontiguousarray(getattr(events, name)) for name in _EVENT_ARRAYS)]
    head = pickle.dumps((events.functions, [(each.dtype.str, len(each)) for each in arrays]))
    with path.open("wb") as file:
        file.write(_HEADER_LENGTH.pack(len(head)))
        file.write(head)
        for each in arrays:
            file.write(b"\0" * (-file.tell() % 64))
            each.tofile(file)


@lru_cache(maxsize=1)
def map_events(path: Path) -> tuple[ClusterEvents, Ints]:
    """Map what `write` wrote."""
    with path.open("rb") as file:
        held = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)  # the kernels are compiled for writable arrays
    [length] = _HEADER_LENGTH.unpack_from(held)
    functions, shapes = pickle.loads(held[_HEADER_LENGTH.size : _HEADER_LENGTH.size + length])
    found, at = list[np.ndarray[Any, Any]](), _HEADER_LENGTH.size + length
    for kind, count in shapes:
        at += -at % 64
        found.append(np.frombuffer(held, np.dtype(kind), count, at))
        at += found[-1].nbytes
    offsets, *arrays = found
    return ClusterEvents(functions, *arrays), offsets


def load_broadcast_events(name: str) -> tuple[ClusterEvents, Ints]:
    """Return what the driver sent to this worker under *name*."""
    from pyspark import SparkFiles

    return map_events(Path(SparkFiles.get(name)))
