"""Store training states as Arrow files in a directory next to the database.

A state is a set of immutable files with unique names. The ``checkpoints`` table holds one manifest per cluster,
which names the files. A writer first writes and syncs new files, and then commits the manifest in the same
transaction as the model. If it is killed at any point, the previous model and training state stay intact.

Files that no manifest names are orphans, and `write_lock` deletes them. Readers take no lock. Files
that an earlier database at the same path left behind are never deleted, so that this database can be moved back.
"""

import fcntl
import os
import uuid
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.array_types import Blob
from featurestore.functions.incremental.training_state import (
    FORMAT_VERSION,
    PackedStats,
    PartitionStats,
    StateHeader,
    StatsByVictim,
    TrainingState,
    pack_points,
    pack_predictions,
    pack_stats,
    unpack_points,
    unpack_predictions,
)
from featurestore.store import damaged_files
from featurestore.store.database import Store
from pipeline.errors import BadInput, PermanentError
from pipeline.file_io import atomic_write

_FILE_SCHEMA = pa.schema([("blob", pa.large_binary())])
_OWNER_FILE = ".owner"


class StateConflict(Exception):
    """Another process replaced the training state after this one read its manifest."""


class StateDamaged(PermanentError):
    """A training state file is missing or does not match its checksum."""

    def __init__(self, cluster: str, path: Path, problem: str) -> None:
        super().__init__("store", "damaged", f"training state file {path} of cluster {cluster} {problem}")


class StateFile(msgspec.Struct, frozen=True):
    """The name and CRC-32 of a file in the training state directory."""

    name: str
    checksum: int


class StoredPartition(msgspec.Struct, frozen=True):
    """A manifest's entry for one period of training data: its time range and the file with its statistics."""

    since: int
    until: int
    rows: float
    running_kernels: tuple[str, ...]
    file: StateFile


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The index of a training state: its metadata and the names of the files that hold its data.

    Each file field corresponds to the field of `TrainingState` with the same name.
    """

    header: StateHeader
    points: StateFile
    current: StateFile
    predictions: StateFile
    carried_over: StateFile
    partitions: tuple[StoredPartition, ...]
    previous_points: dict[int, StateFile]

    def files(self) -> list[StateFile]:
        """Return all files of the training state."""
        history = [*(partition.file for partition in self.partitions), *self.previous_points.values()]
        return [self.points, self.current, self.predictions, self.carried_over, *history]


def state_directory(store: Store) -> Path:
    """Return the directory that holds the training state files of all clusters in a store."""
    return store.state_directory


def read_manifest(con: DuckDBPyConnection, cluster: str) -> Manifest | None:
    """Return the index of a cluster's state files, or None if it has no state in the current format."""
    row = con.execute(
        "SELECT manifest FROM training_states WHERE cluster = ? AND format_version = ?", [cluster, FORMAT_VERSION]
    ).fetchone()
    return None if row is None else msgspec.json.decode(row[0], type=Manifest)


def check_unchanged(con: DuckDBPyConnection, cluster: str, expected: Manifest | None) -> None:
    """Raise `StateConflict` if another training run has replaced the training state since `expected` was read."""
    if read_manifest(con, cluster) != expected:
        raise StateConflict


def commit_manifest(con: DuckDBPyConnection, cluster: str, manifest: Manifest) -> None:
    """Make the files that a manifest lists the cluster's current training state.

    The training state's serial number increases by one. The caller must hold `write_lock`.
    """
    stored = read_manifest(con, cluster)
    header = replace(manifest.header, serial=1 if stored is None else stored.header.serial + 1)
    document = msgspec.json.encode(msgspec.structs.replace(manifest, header=header)).decode()
    con.execute("DELETE FROM training_states WHERE cluster = ?", [cluster])
    con.execute("INSERT INTO training_states VALUES (?, ?, ?)", [cluster, FORMAT_VERSION, document])


def load_state(store: Store, cluster: str, manifest: Manifest, *, with_history: bool = False) -> TrainingState:
    """Load the saved state from which incremental training resumes, from the files that `manifest` lists.

    Args:
        store: The store that the manifest came from.
        cluster: The training state's cluster.
        manifest: Result of `read_manifest`.
        with_history: Also read the regression statistics of past periods and the parameters of earlier fits.
            Incremental training does not need them.

    Raises:
        StateConflict: If another process replaced the training state in the meantime.
        StateDamaged: If a file is missing or corrupt.
    """
    reader = StateReader(store, cluster, manifest)
    training_state = TrainingState(
        manifest.header,
        unpack_points(reader.read(manifest.points)),
        PackedStats(reader.read(manifest.current)),
        unpack_predictions(reader.read(manifest.predictions)),
    )
    if not with_history:
        return training_state
    return replace(
        training_state,
        carried_over=PackedStats(reader.read(manifest.carried_over)),
        partitions=[reader.read_partition(partition) for partition in manifest.partitions],
        previous_points={until: unpack_points(reader.read(file)) for until, file in manifest.previous_points.items()},
    )


class StateReader:
    """Reads single files of a training state. Its methods raise the same errors as `load_state`."""

    def __init__(self, store: Store, cluster: str, manifest: Manifest) -> None:
        self._store, self._cluster, self._manifest = store, cluster, manifest

    def read(self, file: StateFile) -> list[Blob]:
        """Return the serialised arrays in one training state file after verifying its checksum."""
        path = state_directory(self._store) / file.name
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            # A concurrent save deletes the files that it supersedes, which is not damage.
            self._store.read(lambda con: check_unchanged(con, self._cluster, self._manifest))
            raise StateDamaged(self._cluster, path, "is missing") from None
        except OSError as error:
            raise BadInput(f"{path}: cannot read the training state file: {error.strerror}") from error
        if zlib.crc32(content) != file.checksum:
            with suppress(OSError):
                damaged_files.keep(
                    path, "the training state file was corrupt; colocate learn replaces it with a full fit"
                )
            raise StateDamaged(self._cluster, path, "is corrupt (CRC-32 mismatch)")
        blobs: list[Blob] = pa.ipc.open_file(content).read_all()["blob"].to_pylist()
        return blobs

    def read_partition(self, partition: StoredPartition) -> PartitionStats:
        """Load the regression statistics of one training period (a partition) from its file."""
        stats = PackedStats(self.read(partition.file))
        return PartitionStats(partition.since, partition.until, partition.rows, stats, partition.running_kernels)


@contextmanager
def write_lock(store: Store) -> Iterator[None]:
    """Hold the exclusive right to write training state files, and delete unused files before and afterwards.

    Hold the lock from writing the first file until the manifest is committed, so that no other process mistakes the
    new files for unused ones. The operating system releases the lock if the process dies.

    Raises:
        BadInput: If the training state directory cannot be written.
    """
    try:
        with lock_directory(store):
            _delete_orphans(store)
            yield
            _delete_orphans(store)
    except OSError as error:
        problem = f"cannot write training state files: {error.strerror or error}"
        raise BadInput(f"{state_directory(store)}: {problem}") from error


@contextmanager
def lock_directory(store: Store) -> Iterator[None]:
    """Keep other processes from writing or deleting training state files. This does not open the database."""
    directory = state_directory(store)
    directory.mkdir(exist_ok=True)
    with (directory / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def adopt_files(store: Store, files: Sequence[Path]) -> None:
    """Move in the state files of a database that is about to replace the store. Requires `lock_directory`."""
    (state_directory(store) / _OWNER_FILE).unlink(missing_ok=True)
    for file in files:
        _sync(file)
        file.replace(state_directory(store) / file.name)


def find_damaged_files(store: Store) -> list[StateDamaged]:
    """Verify the training state files of all clusters, and return an error for each that is missing or corrupt."""
    errors = []
    for cluster, manifest in store.read(_read_manifests).items():
        for file in manifest.files():
            try:
                StateReader(store, cluster, manifest).read(file)
            except StateDamaged as error:
                errors.append(error)
            except StateConflict:
                break
    return errors


def delete_orphan_files(store: Store) -> None:
    """Delete the training state files that interrupted saves and deleted clusters left behind."""
    if state_directory(store).is_dir():
        with write_lock(store):
            pass


def write_state(store: Store, training_state: TrainingState) -> Manifest:
    """Write all files of a training state, and return the list of them (manifest) for `commit_manifest`.

    The caller must hold `write_lock`.
    """
    return Manifest(
        header=training_state.header,
        points=write_file(store, "points", pack_points(training_state.points)),
        current=write_file(store, "current", pack_stats(training_state.current)),
        predictions=write_file(store, "predictions", pack_predictions(training_state.predictions)),
        carried_over=write_file(store, "carried-over", pack_stats(training_state.carried_over)),
        partitions=_write_partitions(store, training_state),
        previous_points=_write_previous_points(store, training_state),
    )


def write_increment(store: Store, training_state: TrainingState, base: Manifest) -> Manifest:
    """Write only the state files that incremental training changed, and return the new list of files (manifest).

    The new manifest still lists the per-period statistics and earlier fitted parameters of the previous manifest,
    `base`, and appends those of `training_state`. The caller must hold `write_lock` and commit the manifest.
    """
    points_moved = bool(training_state.previous_points)
    return msgspec.structs.replace(
        base,
        header=training_state.header,
        points=write_file(store, "points", pack_points(training_state.points)) if points_moved else base.points,
        current=write_file(store, "current", pack_stats(training_state.current)),
        partitions=base.partitions + _write_partitions(store, training_state),
        previous_points=base.previous_points | _write_previous_points(store, training_state),
    )


def write_compacted(store: Store, base: Manifest, n_merged: int, carried_over: StatsByVictim) -> Manifest:
    """Replace a training state's oldest `n_merged` periods with one file of their combined statistics.

    `carried_over` holds the combined statistics. Returns the manifest to commit. The caller must hold `write_lock`.
    """
    merged_until = max(partition.until for partition in base.partitions[:n_merged])
    return msgspec.structs.replace(
        base,
        header=replace(base.header, carried_over_until=max(base.header.carried_over_until, merged_until)),
        carried_over=write_file(store, "carried-over", pack_stats(carried_over)),
        partitions=base.partitions[n_merged:],
        previous_points={until: file for until, file in base.previous_points.items() if until > merged_until},
    )


def write_file(store: Store, kind: str, blobs: Sequence[Blob]) -> StateFile:
    """Write blobs to a new Arrow file, one per row, and sync it to disk. The caller must hold `write_lock`."""
    path = state_directory(store) / f"{kind}-{uuid.uuid4().hex}.arrow"
    with path.open("xb") as file, pa.ipc.new_file(file, _FILE_SCHEMA) as writer:
        for blob in blobs:
            writer.write_batch(pa.record_batch([[blob]], schema=_FILE_SCHEMA))
    _sync(path)
    _sync(path.parent)
    with pa.memory_map(str(path)) as written:
        return StateFile(path.name, zlib.crc32(written.read_buffer()))


def _write_partitions(store: Store, training_state: TrainingState) -> tuple[StoredPartition, ...]:
    return tuple(
        StoredPartition(
            partition.since,
            partition.until,
            partition.rows,
            partition.running_kernels,
            write_file(store, "partition", blobs),
        )
        for partition in training_state.partitions
        if (blobs := pack_stats(partition.stats))  # a partition without statistics changes nothing
    )


def _write_previous_points(store: Store, training_state: TrainingState) -> dict[int, StateFile]:
    return {
        until: write_file(store, "previous-points", pack_points(points))
        for until, points in training_state.previous_points.items()
    }


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class _Owner(msgspec.Struct):
    """The database that uses the directory, by its creation time, and the files that other databases left in it."""

    created: str
    foreign: set[str]


def _delete_orphans(store: Store) -> None:
    directory = state_directory(store)
    created, referenced = store.read(lambda con: (_read_creation_time(con), list_referenced_files(con)))
    unused = {path.name for path in directory.glob("*.arrow")} - referenced
    try:
        owner = msgspec.json.decode((directory / _OWNER_FILE).read_bytes(), type=_Owner)
    except (FileNotFoundError, UnicodeDecodeError, msgspec.MsgspecError):
        owner = None
    if owner is None or owner.created != created:
        owner = _Owner(created, unused)
        with atomic_write(directory / _OWNER_FILE, sync=True) as file:
            file.write(msgspec.json.encode(owner))
    for name in unused - owner.foreign:
        (directory / name).unlink(missing_ok=True)


def _read_creation_time(con: DuckDBPyConnection) -> str:
    [[created]] = con.execute("SELECT min(applied)::VARCHAR FROM schema_version").fetchall()
    return str(created)


def list_referenced_files(con: DuckDBPyConnection) -> set[str]:
    """Return the names of the training state files that the database refers to."""
    return {file.name for manifest in _read_manifests(con).values() for file in manifest.files()}


def _read_manifests(con: DuckDBPyConnection) -> dict[str, Manifest]:
    query = "SELECT cluster, manifest FROM training_states WHERE format_version = ?"
    rows = con.execute(query, [FORMAT_VERSION]).fetchall()
    return {cluster: msgspec.json.decode(document, type=Manifest) for cluster, document in rows}
