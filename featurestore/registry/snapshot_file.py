"""The published snapshot file: written aside, renamed, and read by any number of readers from a copy that they share.

File layout: 8 bytes magic, then as little-endian numbers of 8 bytes the header's length and its CRC-32, the header
as JSON (`_Header`), then each table as an Arrow IPC file,
aligned to 64 bytes, so that any number of processes can map the same pages. The header says how long all that follows
it is, and its CRC-32.

The content of a file that others may write: a copy that nobody cuts off, shared by the processes that look at it.

To read a page of a mapped file that was cut off meanwhile ends the process (SIGBUS), whatever it was about to answer.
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
import pyarrow.compute as pc
import structlog

from featurestore.arrow import from_codes, to_codes, unique_strings
from featurestore.snapshot import FUNCTION_COLUMNS, TABLES, Snapshot
from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.files import atomic_write

_log = structlog.get_logger(__name__)

_COPY_SUFFIX: Final = ".copy"
#: What was written aside and not since so many seconds nobody will finish any more.
_STALE_TEMP_FILE_S: Final = 3600.0


class TruncatedFile(OSError):
    """A file gave fewer bytes than it should have."""


def _read_content(file: FileIO, size: int, directory: Path | None, name: str) -> pa.Buffer:
    """Return the *size* bytes of *file*, of which a copy is kept as *name* in *directory*, and mapped.

    Processes with one *directory*, which is theirs alone, map the same pages. Without one, or where it takes no
    copy, the bytes are in this process's own memory. Raises `CutOff` and what reading raises.
    """
    if directory is not None:
        kept = directory / f"{name}{_COPY_SUFFIX}"
        try:
            if not _has_size(kept, size):
                kept.unlink(missing_ok=True)
                _create_copy(file, size, kept)
            with pa.memory_map(str(kept)) as source:
                return source.read_buffer()
        except TruncatedFile:
            raise
        except OSError as error:
            _log.warning("no copy to share, this process has one of its own", file=str(kept), error=str(error))
    file.seek(0)
    buffer = pa.allocate_buffer(size)
    whole = memoryview(buffer)
    taken = 0
    while taken < size:
        if not (more := file.readinto(whole[taken:])):
            raise TruncatedFile(f"ends after {taken} of {size} bytes")
        taken += more
    return buffer


def list_copies(directory: Path) -> list[Path]:
    """Return the copies that are kept in *directory*, the newest first."""
    found: list[tuple[float, Path]] = []
    for each in directory.glob(f"*{_COPY_SUFFIX}"):
        with suppress(OSError):  # another process may have tidied up
            found.append((each.stat().st_mtime, each))
    return [path for _, path in sorted(found, reverse=True)]


def _delete_other_copies(directory: Path, name: str) -> None:
    """Delete all copies in *directory* but that of *name*; whoever has mapped one keeps it."""
    for each in list_copies(directory):
        if each.name != f"{name}{_COPY_SUFFIX}":
            each.unlink(missing_ok=True)
    _delete_stale_temp_files(directory, f"*{_COPY_SUFFIX}.*")


def _delete_copy(directory: Path, name: str) -> None:
    """Delete the copy of *name*, which turned out to be damaged: the next process makes a new one."""
    (directory / f"{name}{_COPY_SUFFIX}").unlink(missing_ok=True)


def _delete_stale_temp_files(directory: Path, pattern: str) -> None:
    """Delete what processes that were killed have left aside in *directory*: it ends in their number."""
    for left in directory.glob(pattern):
        with suppress(OSError):
            if left.suffix[1:].isdecimal() and time.time() - left.stat().st_mtime > _STALE_TEMP_FILE_S:
                left.unlink()


def _has_size(kept: Path, size: int) -> bool:
    try:
        return kept.stat().st_size == size
    except FileNotFoundError:
        return False


def _create_copy(file: FileIO, size: int, kept: Path) -> None:
    aside = kept.with_name(f"{kept.name}.{os.getpid()}")
    file.seek(0)
    try:
        with aside.open("wb") as out:
            shutil.copyfileobj(file, out, 1 << 20)
            if out.tell() != size:
                raise TruncatedFile(f"ends after {out.tell()} of {size} bytes")
        # Not renamed: of two that begin at once the second would put another file in the place of the first's.
        with suppress(FileExistsError):
            kept.hardlink_to(aside)
    finally:
        aside.unlink(missing_ok=True)


_MAGIC = b"COLOSNP2"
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
    learning: dict[str, dict[str, dict[str, float]]] = {}


def write_snapshot(snapshot: Snapshot, path: Path) -> None:
    """Publish *snapshot* at *path*: written aside, synced, then renamed, so that a reader never sees half of it."""
    parts: list[tuple[int, pa.Buffer]] = []
    end = 0

    def place(buffer: pa.Buffer) -> tuple[int, int]:
        nonlocal end
        at = end
        parts.append((at, buffer))
        end += -(-buffer.size // _ALIGN) * _ALIGN
        return at, buffer.size

    offsets = {}
    for name, table in _encode_tables(snapshot).items():
        sink = pa.BufferOutputStream()
        with pa.ipc.new_file(sink, table.schema) as writer:
            writer.write_table(table)
        buffer = sink.getvalue()
        offsets[name] = place(buffer)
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
            {cluster: {name: dict(one) for name, one in said.items()} for cluster, said in snapshot.learning.items()},
        )
    )
    start = _body_offset(len(header))
    head = b"".join((_MAGIC, *(number.to_bytes(8, "little") for number in (len(header), zlib.crc32(header))), header))
    with atomic_write(path, sync=True) as file:
        file.write(head)
        for at, buffer in parts:
            file.seek(start + at)
            file.write(buffer)
        file.truncate(start + end)
    _delete_stale_temp_files(path.parent, f".{escape(path.name)}.*")


def _encode_tables(snapshot: Snapshot) -> dict[str, pa.Table]:
    """Return the tables in one piece each, all names of functions by one dictionary.

    Its codes are then the numbers that functions have where a cluster is alone, and are read where they lie.
    """
    tables = {name: snapshot.tables[name].cast(schema) for name, schema in TABLES.items()}
    functions = unique_strings(*(tables[table][column] for table, column in FUNCTION_COLUMNS))
    functions = pa.concat_arrays([functions.filter(pc.not_equal(functions, "")), pa.array([""])])
    for table, column in FUNCTION_COLUMNS:
        field = TABLES[table].field(column)
        if pa.types.is_dictionary(field.type):
            at = TABLES[table].get_field_index(column)
            numbers = to_codes(tables[table][column], functions)
            tables[table] = tables[table].set_column(at, field, from_codes(numbers, functions))
    return {name: table.unify_dictionaries().combine_chunks() for name, table in tables.items()}


def _body_offset(length: int) -> int:
    """Return where what follows a header of *length* bytes begins."""
    return -(-(_PREAMBLE_BYTES + length) // _ALIGN) * _ALIGN


def _checksum(parts: Iterable[tuple[int, pa.Buffer]]) -> int:
    """Return the CRC-32 of *parts* at their places behind each other, zeros up to the next multiple of `_ALIGN`."""
    sum_ = 0
    for _, buffer in parts:
        sum_ = zlib.crc32(bytes(-buffer.size % _ALIGN), zlib.crc32(buffer, sum_))
    return sum_


def load_snapshot(path: Path, directory: Path | None = None) -> Snapshot:
    """Read the snapshot at *path*; raises `BadInput` naming the file where it is none or damaged.

    Whatever becomes of the file, the snapshot stays what it is: it lies in this process's own memory or, for
    processes that have one *directory* to themselves, in a copy there that all of them map.
    """
    if path.exists() and not (path.is_file() or path.is_dir()):  # to open a pipe would wait for its other end
        raise BadInput(f"{path}: is a pipe or a device, not a snapshot")
    try:
        with path.open("rb", buffering=0) as file:
            header, start, called = _read_header(path, file)
            if (size := os.fstat(file.fileno()).st_size) != start + header.size:
                raise BadInput(f"{path}: is damaged: it has {size} bytes of {start + header.size}")
            for _ in range(1 if directory is None else 2):  # a copy may be what is damaged: then from a new one
                whole = _read_content(file, size, directory, called)
                if zlib.crc32(whole.slice(start)) == header.checksum:
                    break
                if directory is not None:
                    _delete_copy(directory, called)
            else:
                raise BadInput(f"{path}: is damaged: its content is not what was written (CRC-32)")
        tables = {
            name: pa.ipc.open_file(whole.slice(start + at, size)).read_all()
            for name, (at, size) in header.tables.items()
        }
        for table in tables.values():  # whoever reads them relies on it, and Arrow itself would end the process
            table.validate(full=True)
    except JSON_ERRORS:
        raise BadInput(f"{path}: cannot be read as a snapshot: its head is damaged") from None
    except OSError as error:
        said = error.strerror or str(error).splitlines()[0]
        raise BadInput(f"{path}: cannot be read as a snapshot: {said}") from error
    except (OverflowError, IndexError, pa.ArrowException) as error:
        raise BadInput(f"{path}: cannot be read as a snapshot: {str(error).splitlines()[0]}") from error
    for name, schema in TABLES.items():
        if name not in tables or not tables[name].schema.equals(schema):
            raise BadInput(f"{path}: table {name} is not of this version (colocate learn publishes a new one)")
    if directory is not None:
        _delete_other_copies(directory, called)
    return Snapshot(
        header.version,
        header.created,
        tuple(header.clusters),
        header.models,
        header.attribution,
        tables,
        header.learning,
    )


def load_last_copy(directory: Path) -> Snapshot | None:
    """Return the snapshot that processes with this *directory* read last, where a copy is left."""
    for copy in list_copies(directory):
        with suppress(BadInput):
            return load_snapshot(copy, directory)
    return None


def _read_header(path: Path, file: FileIO) -> tuple[_Header, int, str]:
    """Return the header of *file*, where that which follows begins, and a name that says what is in it."""
    first = file.read(_PREAMBLE_BYTES)
    if first[:8] != _MAGIC:
        raise BadInput(f"{path}: not a snapshot of this version (colocate learn publishes one)")
    length, checksum = (int.from_bytes(first[at : at + 8], "little") for at in (8, 16))
    if length > os.fstat(file.fileno()).st_size:
        raise BadInput(f"{path}: is damaged: its head is cut off")
    encoded = file.read(length)
    if len(encoded) < length or zlib.crc32(encoded) != checksum:
        raise BadInput(f"{path}: is damaged: its head is not what was written (CRC-32)")
    return msgspec.json.decode(encoded, type=_Header), _body_offset(length), f"{checksum:08x}-{length}"
