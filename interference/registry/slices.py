"""Store the summaries of slices of time, from which both estimators pool their results.

The table ``slices`` lists them. Each summary is a file in a directory next to the database, because DuckDB rewrites
large values whenever a row is added near them. A file is written before its row, so a crash leaves at most an unused
file. Its content is a CRC-32 followed by MessagePack, which unlike pickle cannot run code from a backup.
"""

import hashlib
import io
import os
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
from duckdb import DuckDBPyConnection
from filelock import FileLock

from featurestore.microseconds import from_micros
from featurestore.store.engine import damaged_files
from featurestore.store.engine.database import Store
from pipeline.errors import BadInput, CorruptFileError
from pipeline.file_io import atomic_write
from pipeline.records import Period
from pipeline.version import digest_packages

#: The data that a slice was fitted on.
Source = Literal["activations", "windows"]

SUFFIX: Final = ".slice"
#: The estimators, and all that the layers let them import.
_ESTIMATOR_PACKAGES: Final = ("interference", "featurestore", "pipeline")
#: MessagePack extension types. Only the lower triangle of a symmetric matrix is stored.
_ARRAY, _SYMMETRIC, _TABLE, _FRAME = range(4)


class DamagedSlice(CorruptFileError):
    """The file of a slice is missing or damaged."""


@dataclass(frozen=True, slots=True)
class Slice:
    """A part of a cluster's history that is fitted by itself. Times are epoch microseconds.

    Attributes:
        since: The slice consists of the activations or windows that started at or after this time.
        until: End of the slice, exclusive.
        read_since: Start of the data that its fit reads.
        read_until: End of that data, exclusive.
        rows: Number of activations or windows in that data.
        fingerprint: A digest of that data, the settings and the code (`digest_code`). It names the file.
        merged: Whether this is the pooled evidence of several old slices, whose period is never fitted again.
        source: The kind of data. Each kind has its own sequence of slices.
    """

    since: int
    until: int
    read_since: int
    read_until: int
    rows: int
    fingerprint: str = ""
    merged: bool = False
    source: Source = "activations"


def digest_code() -> str:
    """Return a digest of the source code that a fit depends on."""
    return digest_packages(_ESTIMATOR_PACKAGES)


def list_slices(con: DuckDBPyConnection, cluster: str, source: Source = "activations") -> list[Slice]:
    """Return a cluster's stored slices in time order. They do not overlap."""
    query = "SELECT * EXCLUDE (cluster) FROM slices WHERE cluster = ? AND source = ? ORDER BY since"
    rows = con.execute(query, [cluster, source])
    return [Slice(*row) for row in rows.fetchall()]


def save_slice(store: Store, cluster: str, part: Slice, summary: object, replaces: Sequence[Slice] = ()) -> None:
    """Store a slice's summary, which is a dataclass, in place of the slices that it overlaps. Requires `write_lock`.

    A merged slice is replaced only by another one. The slices in `replaces` are deleted in the same transaction.
    """

    def insert(con: DuckDBPyConnection) -> None:
        overlapping = (
            "FROM slices WHERE cluster = $cluster AND source = $source AND since < $until AND until > $since"
        )
        values = {"cluster": cluster, "source": part.source, "since": part.since, "until": part.until}
        if part.merged or not con.execute(f"{overlapping} AND merged", values).fetchall():
            con.execute(f"DELETE {overlapping}", values)
            for old in replaces:
                con.execute("DELETE FROM slices WHERE fingerprint = ?", [old.fingerprint])
            con.execute("INSERT INTO slices VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", [cluster, *astuple(part)])

    write_summary(_path(store, part.fingerprint), summary, sync=True)
    store.write(insert)


def write_summary(path: Path, summary: object, *, sync: bool) -> None:
    """Write a file in the format of the slices, as `atomic_write` does."""
    content = msgspec.msgpack.encode(summary, enc_hook=_encode)
    with atomic_write(path, sync=sync) as file:
        file.writelines([zlib.crc32(content).to_bytes(4), content])


def read_summary[Summary](path: Path, kind: type[Summary]) -> Summary:
    """Read the file of `write_summary`. It raises `DamagedSlice` or `msgspec.DecodeError` if that is impossible."""
    return msgspec.msgpack.decode(_read_verified(path), type=kind, ext_hook=_decode, dec_hook=lambda _, value: value)


def delete_slices(store: Store, parts: Sequence[Slice]) -> None:
    """Delete slices from the list. Requires `write_lock`, which then deletes their files."""
    if fingerprints := [part.fingerprint for part in parts]:
        store.write(lambda con: con.execute("DELETE FROM slices WHERE fingerprint IN ?", [fingerprints]))


def load_slice[Summary](store: Store, part: Slice, kind: type[Summary]) -> Summary:
    """Read a slice's summary as the given dataclass. Requires `write_lock`.

    Raises:
        DamagedSlice: If the file is missing or damaged. It is kept for inspection, and the slice is deleted.
    """
    path = _path(store, part.fingerprint)
    try:
        return read_summary(path, kind)
    except (DamagedSlice, msgspec.DecodeError) as error:
        problem = f"{path}: is missing or damaged; the slice is fitted again if its {part.source} are still stored"
        with suppress(OSError):
            damaged_files.keep(path, problem)
        delete_slices(store, [part])
        raise DamagedSlice(problem) from error


def rename_functions(store: Store, cluster: str, renames: Mapping[str, str]) -> None:
    """Replace names in a cluster's slices of activations, which outlive their runs. Requires `write_lock`.

    Two functions of one slice cannot be merged. So a slice that has the new name stays as it is, and among several
    functions with one new name, the last in `renames` gets it.
    """
    for part in store.read(partial(list_slices, cluster=cluster)):
        path = _path(store, part.fingerprint)
        with suppress(DamagedSlice):  # `load_slice` reports it.
            summary = msgspec.msgpack.decode(_read_verified(path), ext_hook=_decode)
            names: dict[str, str] = {}
            _map_texts(summary, partial(_look_up, names))
            formers = {new: former for former, new in renames.items() if former in names and new not in names}
            if changes := {former: new for new, former in formers.items()}:
                write_summary(path, _map_texts(summary, partial(_look_up, changes)), sync=True)


def _look_up(changes: dict[str, str], text: str) -> str:
    """Return a text's replacement. A text without one is added, as its own."""
    return changes.setdefault(text, text)


def _map_texts(value: Any, change: Callable[[str], str]) -> Any:
    """Apply a function to each text in a decoded summary, including keys and the columns of tables."""
    if isinstance(value, str):
        return change(value)
    if isinstance(value, dict):
        return {_map_texts(key, change): _map_texts(item, change) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return tuple(_map_texts(item, change) for item in value)
    if isinstance(value, pd.DataFrame):
        return _map_texts(pa.Table.from_pandas(value), change).to_pandas()
    if isinstance(value, pa.Table):
        for position, column in enumerate(value.schema):
            kind = column.type.value_type if pa.types.is_dictionary(column.type) else column.type
            if kind in (pa.string(), pa.large_string()):
                texts = pa.array([_map_texts(text, change) for text in value[position].to_pylist()], column.type)
                value = value.set_column(position, column, texts)
    return value


def is_intact(store: Store, part: Slice) -> bool:
    """Return whether a slice's file exists and has the right checksum."""
    try:
        _read_verified(_path(store, part.fingerprint))
    except DamagedSlice:
        return False
    return True


def find_damaged_files(store: Store) -> list[DamagedSlice]:
    """Verify the slices of all clusters, and return an error for each file that is missing or damaged."""
    errors = []
    for name in sorted(store.read(list_referenced_files)):
        try:
            _read_verified(store.slice_directory / name)
        except DamagedSlice as error:
            if name in store.read(list_referenced_files):  # Training may have replaced it meanwhile.
                errors.append(error)
    return errors


def list_referenced_files(con: DuckDBPyConnection) -> set[str]:
    """Return the file names of the slices of all clusters."""
    return {fingerprint + SUFFIX for (fingerprint,) in con.execute("SELECT fingerprint FROM slices").fetchall()}


@contextmanager
def lock_directory(store: Store) -> Iterator[None]:
    """Keep other processes from writing or deleting slices. This does not open the database."""
    store.slice_directory.mkdir(exist_ok=True)
    with FileLock(store.slice_directory / ".lock"):
        yield


@contextmanager
def write_lock(store: Store) -> Iterator[None]:
    """Hold `lock_directory`, and at the end delete the files of the slices that were removed from the list.

    Other files stay, because they may belong to a database that was moved away and will come back.

    Raises:
        BadInput: If the directory cannot be written.
    """
    try:
        with lock_directory(store):
            before = store.read(list_referenced_files)
            yield
            unfinished = (path.name for path in store.slice_directory.glob(f".*{SUFFIX}.*"))
            for name in (*before - store.read(list_referenced_files), *unfinished):
                (store.slice_directory / name).unlink(missing_ok=True)
    except OSError as error:
        raise BadInput(f"{store.slice_directory}: cannot write slices: {error.strerror or error}") from error


def adopt_files(store: Store, files: Sequence[Path]) -> None:
    """Move in the slices of a database that is about to replace the store. Requires `lock_directory`."""
    for path in files:
        with path.open("rb") as file:
            os.fsync(file.fileno())
        path.replace(store.slice_directory / path.name)


def _path(store: Store, fingerprint: str) -> Path:
    return store.slice_directory / f"{fingerprint}{SUFFIX}"


def _read_verified(path: Path) -> memoryview:
    try:
        content = memoryview(path.read_bytes())
    except FileNotFoundError:
        raise DamagedSlice(f"{path}: is missing") from None
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}") from error
    if content[:4] != zlib.crc32(content[4:]).to_bytes(4):
        raise DamagedSlice(f"{path}: is damaged")
    return content[4:]


def _encode(value: Any) -> object:
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, pd.DataFrame):
        return msgspec.msgpack.Ext(_FRAME, value.to_parquet(compression="zstd", index=False))
    if isinstance(value, pa.Table):
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, value.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as writer:
            writer.write_table(value)
        return msgspec.msgpack.Ext(_TABLE, sink.getvalue().to_pybytes())
    is_symmetric = value.ndim == 2 and np.array_equal(value, value.T)
    elements = value[np.tri(len(value), dtype=bool)] if is_symmetric else value
    content = msgspec.msgpack.encode((value.dtype.str, value.shape, elements.tobytes()))
    return msgspec.msgpack.Ext(_SYMMETRIC if is_symmetric else _ARRAY, content)


def _decode(code: int, content: memoryview) -> object:
    if code == _FRAME:
        return pd.read_parquet(io.BytesIO(content))
    if code == _TABLE:
        return pa.ipc.open_stream(bytes(content)).read_all()
    dtype, shape, raw = msgspec.msgpack.decode(content)
    elements = np.frombuffer(raw, dtype)
    if code == _ARRAY:
        return elements.reshape(shape).copy()
    matrix = np.empty(shape, dtype)
    lower = np.tri(shape[0], dtype=bool)
    matrix[lower] = matrix.T[lower] = elements
    return matrix


def read_range(part: Slice) -> Period:
    """Return the period of the data that a slice's fit reads."""
    return Period(from_micros(part.read_since), from_micros(part.read_until))


def compute_fingerprint(inputs: object) -> str:
    """Return a digest of the `repr` of some values."""
    return hashlib.blake2b(repr(inputs).encode(), digest_size=16).hexdigest()
