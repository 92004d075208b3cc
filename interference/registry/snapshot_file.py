"""Write and read the snapshot file, which holds the models and the cluster state that servers need.

The file starts with 8 magic bytes, the header's length and the header's CRC-32 (each 8 bytes, little-endian). The
JSON header (`_Header`) follows, and then each table as an Arrow IPC file, aligned to 64 bytes.

Readers never memory-map the published file: if somebody truncated it, the next access would kill the process with
SIGBUS. They read it into private memory, or map a copy in a directory that only the service's processes use.
"""

import os
import shutil
import time
import zlib
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from glob import escape
from io import FileIO
from pathlib import Path
from typing import Final

import msgspec
import pyarrow as pa
import structlog

from featurestore.snapshot import SUBJECT_TABLES, TABLES, Snapshot
from pipeline.errors import JSON_ERRORS, BadInput, CorruptFileError
from pipeline.file_io import atomic_write

_log = structlog.get_logger(__name__)

_COPY_SUFFIX: Final = ".copy"
#: A temporary file of this age was left behind by a killed process.
_STALE_TEMP_FILE_S: Final = 3600.0

#: The last byte is the version of the format.
_MAGIC: Final = b"COLOSNP4"
#: Bytes before the header.
_PREAMBLE_BYTES: Final = 24
_ALIGN = 64


class _Header(msgspec.Struct, frozen=True):
    version: str
    created: datetime
    models: dict[str, str]
    clusters: list[str]
    attribution: dict[str, dict[str, float]]
    tables: dict[str, tuple[int, int]]
    size: int
    checksum: int
    learning: dict[str, dict[str, dict[str, float]]]
    alias_key: str = ""


class OutdatedSnapshot(BadInput):
    """Another version wrote the snapshot, in a format that this one cannot read."""


class TruncatedFile(OSError):
    """The file became shorter while it was being read."""


def write_snapshot(snapshot: Snapshot, path: Path) -> None:
    """Write a snapshot atomically, so that readers never see a partial file."""
    parts: list[tuple[int, pa.Buffer]] = []
    offsets = {}
    end = 0
    for name, schema in TABLES.items():
        buffer = _serialize(snapshot.tables[name].cast(schema))
        parts.append((end, buffer))
        offsets[name] = (end, buffer.size)
        end += _align(buffer.size)
    header = msgspec.json.encode(
        _Header(
            snapshot.version,
            snapshot.created,
            dict(snapshot.models),
            list(snapshot.clusters),
            {cluster: dict(counts) for cluster, counts in snapshot.attribution.items()},
            offsets,
            end,
            _checksum(parts),
            {
                cluster: {name: dict(values) for name, values in metrics.items()}
                for cluster, metrics in snapshot.learning.items()
            },
            snapshot.alias_key,
        )
    )
    start = _body_offset(len(header))
    preamble_and_header = b"".join(
        (_MAGIC, *(number.to_bytes(8, "little") for number in (len(header), zlib.crc32(header))), header)
    )
    with atomic_write(path, sync=True) as file:
        file.write(preamble_and_header)
        for at, buffer in parts:
            file.seek(start + at)
            file.write(buffer)
        file.truncate(start + end)
    _delete_stale_temp_files(path.parent, f".{escape(path.name)}.*")


def load_snapshot(path: Path, directory: Path | None = None) -> Snapshot:
    """Read and validate a snapshot. Later changes to the file do not affect the result.

    Args:
        path: The snapshot file.
        directory: A private directory in which several processes share one memory-mapped copy.

    Raises:
        BadInput: If the file is missing, damaged or in another format.
    """
    if path.exists() and not (path.is_file() or path.is_dir()):  # opening a pipe would block
        raise BadInput(f"{path}: is a pipe or a device, not a snapshot")
    try:
        with path.open("rb", buffering=0) as file:
            header, start, copy_name = _read_header(path, file)
            if (size := os.fstat(file.fileno()).st_size) != start + header.size:
                raise CorruptFileError(f"{path}: is damaged: expected {start + header.size} bytes, found {size}")
            for _ in range(1 if directory is None else 2):  # if only the copy is damaged, retry with a new one
                content = _read_content(file, size, directory, copy_name)
                if zlib.crc32(content.slice(start)) == header.checksum:
                    break
                if directory is not None:
                    _delete_copy(directory, copy_name)
            else:
                raise CorruptFileError(f"{path}: is damaged: the content's CRC-32 does not match")
        tables = {
            name: pa.ipc.open_file(content.slice(start + at, size)).read_all()
            for name, (at, size) in header.tables.items()
        }
        for table in tables.values():  # reading an invalid table could crash the process
            table.validate(full=True)
    except JSON_ERRORS:
        raise BadInput(f"{path}: cannot be read as a snapshot: the header is invalid") from None
    except OSError as error:
        reason = error.strerror or str(error).splitlines()[0]
        raise BadInput(f"{path}: cannot be read as a snapshot: {reason}") from error
    except (OverflowError, IndexError, pa.ArrowException) as error:
        raise BadInput(f"{path}: cannot be read as a snapshot: {str(error).splitlines()[0]}") from error
    for name, schema in TABLES.items():
        if name in SUBJECT_TABLES and not tables.get("traced_functions"):  # Older files need them only for traces.
            tables.setdefault(name, schema.empty_table())
        if name in tables:
            tables[name] = _add_new_figures(tables[name], schema)
        if name not in tables or not tables[name].schema.equals(schema):
            raise OutdatedSnapshot(
                f"{path}: table {name} has an outdated schema; run colocate learn to publish a new snapshot"
            )
    if directory is not None:
        _delete_other_copies(directory, copy_name)
    return Snapshot(
        header.version,
        header.created,
        tuple(header.clusters),
        header.models,
        header.attribution,
        tables,
        header.learning,
        header.alias_key,
    )


def _add_new_figures(table: pa.Table, schema: pa.Schema) -> pa.Table:
    """Add nulls for the numbers that the version that wrote a table did not estimate."""
    for index, field in enumerate(schema):
        if field.type == pa.float64() and field.name not in table.column_names and index <= table.num_columns:
            table = table.add_column(index, field, pa.nulls(len(table), field.type))
    return table


def is_damaged(path: Path) -> bool:
    """Return whether a snapshot file does not match its checksums. This is much cheaper than loading it."""
    if not path.is_file():
        return False
    try:
        with path.open("rb", buffering=0) as file:
            header, start, _ = _read_header(path, file)
            file.seek(start)
            crc = 0
            while chunk := file.read(1 << 20):
                crc = zlib.crc32(chunk, crc)
            return (crc, file.tell()) != (header.checksum, start + header.size)
    except CorruptFileError:
        return True
    except OSError, BadInput, msgspec.MsgspecError:
        return False


def load_last_copy(directory: Path) -> Snapshot | None:
    """Load the newest intact copy of a snapshot file that `load_snapshot` left in a directory, or return None."""
    for copy in list_copies(directory):
        with suppress(BadInput):
            return load_snapshot(copy, directory)
    return None


def list_copies(directory: Path) -> list[Path]:
    """Return the snapshot copies in a directory, newest first."""
    copies: list[tuple[float, Path]] = []
    for copy in directory.glob(f"*{_COPY_SUFFIX}"):
        with suppress(OSError):  # another process may have deleted it
            copies.append((copy.stat().st_mtime, copy))
    return [path for _, path in sorted(copies, reverse=True)]


def _serialize(table: pa.Table) -> pa.Buffer:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_file(sink, table.schema) as writer:
        writer.write_table(table.unify_dictionaries().combine_chunks())
    return sink.getvalue()


def _align(size: int) -> int:
    return size + -size % _ALIGN


def _body_offset(length: int) -> int:
    """Return the byte offset of the first Arrow table in a snapshot file, given the length of its JSON header."""
    return _align(_PREAMBLE_BYTES + length)


def _checksum(parts: Iterable[tuple[int, pa.Buffer]]) -> int:
    """Return the CRC-32 of a snapshot file's serialised Arrow tables, including the zero padding after each one."""
    crc = 0
    for _, buffer in parts:
        crc = zlib.crc32(bytes(-buffer.size % _ALIGN), zlib.crc32(buffer, crc))
    return crc


def _read_header(path: Path, file: FileIO) -> tuple[_Header, int, str]:
    """Read and verify a snapshot file's JSON header.

    Return the header, the byte offset of the first Arrow table, and an identifier made of the header's checksum and
    length.
    """
    preamble = file.read(_PREAMBLE_BYTES)
    if preamble[:8] != _MAGIC:
        raise (OutdatedSnapshot if preamble[:7] == _MAGIC[:7] else CorruptFileError)(
            f"{path}: not a snapshot in the current format; run colocate learn to publish one"
        )
    if len(preamble) < _PREAMBLE_BYTES:
        raise CorruptFileError(f"{path}: is damaged: the header is truncated")
    length, checksum = (int.from_bytes(preamble[at : at + 8], "little") for at in (8, 16))
    if length > os.fstat(file.fileno()).st_size:
        raise CorruptFileError(f"{path}: is damaged: the header is truncated")
    encoded = file.read(length)
    if len(encoded) < length or zlib.crc32(encoded) != checksum:
        raise CorruptFileError(f"{path}: is damaged: the header's CRC-32 does not match")
    return msgspec.json.decode(encoded, type=_Header), _body_offset(length), f"{checksum:08x}-{length}"


def _read_content(file: FileIO, size: int, directory: Path | None, name: str) -> pa.Buffer:
    """Return the bytes of a snapshot file.

    If possible, they are memory-mapped from a copy in `directory` that several processes share. Otherwise they are
    read into this process's memory.
    """
    if directory is not None:
        copy = directory / f"{name}{_COPY_SUFFIX}"
        try:
            if not _has_size(copy, size):
                copy.unlink(missing_ok=True)
                _create_copy(file, size, copy)
            with pa.memory_map(str(copy)) as source:
                return source.read_buffer()
        except TruncatedFile:
            raise
        except OSError as error:
            _log.warning(
                "cannot write a shared snapshot copy; using private memory", file=str(copy), error=str(error)
            )
    file.seek(0)
    buffer = pa.allocate_buffer(size)
    view = memoryview(buffer)
    n_read = 0
    while n_read < size:
        if not (count := file.readinto(view[n_read:])):
            raise TruncatedFile(f"ends after {n_read} of {size} bytes")
        n_read += count
    return buffer


def _delete_other_copies(directory: Path, name: str) -> None:
    """Delete all shared copies of snapshot files except the named one. Existing memory maps stay valid."""
    for copy in list_copies(directory):
        if copy.name != f"{name}{_COPY_SUFFIX}":
            copy.unlink(missing_ok=True)
    _delete_stale_temp_files(directory, f"*{_COPY_SUFFIX}.*")


def _delete_copy(directory: Path, name: str) -> None:
    (directory / f"{name}{_COPY_SUFFIX}").unlink(missing_ok=True)


def _delete_stale_temp_files(directory: Path, pattern: str) -> None:
    """Delete old temporary files of killed processes. Their names end in a process ID."""
    for path in directory.glob(pattern):
        with suppress(OSError):
            if path.suffix[1:].isdecimal() and time.time() - path.stat().st_mtime > _STALE_TEMP_FILE_S:
                path.unlink()


def _has_size(path: Path, size: int) -> bool:
    try:
        return path.stat().st_size == size
    except FileNotFoundError:
        return False


def _create_copy(file: FileIO, size: int, copy: Path) -> None:
    temporary = copy.with_name(f"{copy.name}.{os.getpid()}")
    file.seek(0)
    try:
        with temporary.open("wb") as out:
            shutil.copyfileobj(file, out, 1 << 20)
            if out.tell() != size:
                raise TruncatedFile(f"ends after {out.tell()} of {size} bytes")
        # A link, unlike a rename, does not replace a copy that another process has just created and mapped.
        with suppress(FileExistsError):
            copy.hardlink_to(temporary)
    finally:
        temporary.unlink(missing_ok=True)
