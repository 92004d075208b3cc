"""Store training checkpoints as Arrow files in a directory next to the database.

A checkpoint is a set of immutable files with unique names. The ``checkpoints`` table holds one manifest per cluster,
which names the files. A writer first writes and syncs new files, and then commits the manifest in the same
transaction as the model. If it is killed at any point, the previous model and checkpoint stay intact.

Files that no manifest names are orphans, and `write_lock` deletes them. Readers take no lock.
"""

import fcntl
import os
import uuid
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.array_types import Blob
from featurestore.model.incremental.checkpoint import (
    FORMAT_VERSION,
    Checkpoint,
    CheckpointHeader,
    PackedStats,
    PartitionStats,
    StatsByVictim,
    pack_points,
    pack_predictions,
    pack_stats,
    unpack_points,
    unpack_predictions,
)
from featurestore.store.database import Store
from pipeline.errors import BadInput, PermanentError

_FILE_SCHEMA = pa.schema([("blob", pa.large_binary())])


class CheckpointConflict(Exception):
    """Another process replaced the checkpoint after this one read its manifest."""


class CheckpointDamaged(PermanentError):
    """A checkpoint file is missing or does not match its checksum."""

    def __init__(self, cluster: str, path: Path, problem: str) -> None:
        super().__init__("store", "damaged", f"checkpoint file {path} of cluster {cluster} {problem}")


class CheckpointFile(msgspec.Struct, frozen=True):
    """The name and CRC-32 of a file in the checkpoint directory."""

    name: str
    checksum: int


class StoredPartition(msgspec.Struct, frozen=True):
    """A manifest's entry for one period of training data: its time range and the file with its statistics."""

    since: int
    until: int
    rows: float
    running_kernels: tuple[str, ...]
    file: CheckpointFile


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The index of a training checkpoint: its metadata and the names of the files that hold its data.

    Each file field corresponds to the field of `Checkpoint` with the same name.
    """

    header: CheckpointHeader
    points: CheckpointFile
    current: CheckpointFile
    predictions: CheckpointFile
    carried_over: CheckpointFile
    partitions: tuple[StoredPartition, ...]
    previous_points: dict[int, CheckpointFile]

    def files(self) -> list[CheckpointFile]:
        """Return all files of the checkpoint."""
        history = [*(partition.file for partition in self.partitions), *self.previous_points.values()]
        return [self.points, self.current, self.predictions, self.carried_over, *history]


def checkpoint_directory(store: Store) -> Path:
    """Return the directory that holds the checkpoint files of all clusters in a store."""
    path = store.path.resolve()  # every symbolic link to the store must lead to the same directory
    return path.with_name(f"{path.name}.checkpoints")


def read_manifest(con: DuckDBPyConnection, cluster: str) -> Manifest | None:
    """Return the index of a cluster's checkpoint files, or None if it has no checkpoint in the current format."""
    row = con.execute(
        "SELECT manifest FROM checkpoints WHERE cluster = ? AND format_version = ?", [cluster, FORMAT_VERSION]
    ).fetchone()
    return None if row is None else msgspec.json.decode(row[0], type=Manifest)


def check_unchanged(con: DuckDBPyConnection, cluster: str, expected: Manifest | None) -> None:
    """Raise `CheckpointConflict` if another training run has replaced the checkpoint since `expected` was read."""
    if read_manifest(con, cluster) != expected:
        raise CheckpointConflict


def commit_manifest(con: DuckDBPyConnection, cluster: str, manifest: Manifest) -> None:
    """Make the files that a manifest lists the cluster's current training checkpoint.

    The checkpoint's serial number increases by one. The caller must hold `write_lock`.
    """
    stored = read_manifest(con, cluster)
    header = replace(manifest.header, serial=1 if stored is None else stored.header.serial + 1)
    document = msgspec.json.encode(msgspec.structs.replace(manifest, header=header)).decode()
    con.execute("DELETE FROM checkpoints WHERE cluster = ?", [cluster])
    con.execute("INSERT INTO checkpoints VALUES (?, ?, ?)", [cluster, FORMAT_VERSION, document])


def load_checkpoint(store: Store, cluster: str, manifest: Manifest, *, with_history: bool = False) -> Checkpoint:
    """Load the saved state from which incremental training resumes, from the files that `manifest` lists.

    Args:
        store: The store that the manifest came from.
        cluster: The checkpoint's cluster.
        manifest: Result of `read_manifest`.
        with_history: Also read the regression statistics of past periods and the parameters of earlier fits.
            Incremental training does not need them.

    Raises:
        CheckpointConflict: If another process replaced the checkpoint in the meantime.
        CheckpointDamaged: If a file is missing or corrupt.
    """
    reader = CheckpointReader(store, cluster, manifest)
    checkpoint = Checkpoint(
        manifest.header,
        unpack_points(reader.read(manifest.points)),
        PackedStats(reader.read(manifest.current)),
        unpack_predictions(reader.read(manifest.predictions)),
    )
    if not with_history:
        return checkpoint
    return replace(
        checkpoint,
        carried_over=PackedStats(reader.read(manifest.carried_over)),
        partitions=[reader.read_partition(partition) for partition in manifest.partitions],
        previous_points={until: unpack_points(reader.read(file)) for until, file in manifest.previous_points.items()},
    )


class CheckpointReader:
    """Reads single files of a checkpoint. Its methods raise the same errors as `load_checkpoint`."""

    def __init__(self, store: Store, cluster: str, manifest: Manifest) -> None:
        self._store, self._cluster, self._manifest = store, cluster, manifest

    def read(self, file: CheckpointFile) -> list[Blob]:
        """Return the serialised arrays in one checkpoint file after verifying its checksum."""
        path = checkpoint_directory(self._store) / file.name
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            # A concurrent save deletes the files that it supersedes, which is not damage.
            self._store.read(lambda con: check_unchanged(con, self._cluster, self._manifest))
            raise CheckpointDamaged(self._cluster, path, "is missing") from None
        except OSError as error:
            raise BadInput(f"{path}: cannot read the checkpoint file: {error.strerror}") from error
        if zlib.crc32(content) != file.checksum:
            raise CheckpointDamaged(self._cluster, path, "is corrupt (CRC-32 mismatch)")
        blobs: list[Blob] = pa.ipc.open_file(content).read_all()["blob"].to_pylist()
        return blobs

    def read_partition(self, partition: StoredPartition) -> PartitionStats:
        """Load the regression statistics of one training period (a partition) from its file."""
        stats = PackedStats(self.read(partition.file))
        return PartitionStats(partition.since, partition.until, partition.rows, stats, partition.running_kernels)


@contextmanager
def write_lock(store: Store) -> Iterator[None]:
    """Hold the exclusive right to write checkpoint files, and delete unused files before and afterwards.

    Hold the lock from writing the first file until the manifest is committed, so that no other process mistakes the
    new files for unused ones. The operating system releases the lock if the process dies.

    Raises:
        BadInput: If the checkpoint directory cannot be written.
    """
    directory = checkpoint_directory(store)
    try:
        directory.mkdir(exist_ok=True)
        with (directory / ".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            _delete_orphans(store)
            yield
            _delete_orphans(store)
    except OSError as error:
        raise BadInput(f"{directory}: cannot write checkpoint files: {error.strerror or error}") from error


def delete_orphan_files(store: Store) -> None:
    """Delete the checkpoint files that interrupted saves and deleted clusters left behind."""
    if checkpoint_directory(store).is_dir():
        with write_lock(store):
            pass


def write_checkpoint(store: Store, checkpoint: Checkpoint) -> Manifest:
    """Write all files of a training checkpoint, and return the list of them (manifest) for `commit_manifest`.

    The caller must hold `write_lock`.
    """
    return Manifest(
        header=checkpoint.header,
        points=write_file(store, "points", pack_points(checkpoint.points)),
        current=write_file(store, "current", pack_stats(checkpoint.current)),
        predictions=write_file(store, "predictions", pack_predictions(checkpoint.predictions)),
        carried_over=write_file(store, "carried-over", pack_stats(checkpoint.carried_over)),
        partitions=_write_partitions(store, checkpoint),
        previous_points=_write_previous_points(store, checkpoint),
    )


def write_increment(store: Store, checkpoint: Checkpoint, base: Manifest) -> Manifest:
    """Write only the checkpoint files that incremental training changed, and return the new list of files (manifest).

    The new manifest still lists the per-period statistics and earlier fitted parameters of the previous manifest,
    `base`, and appends those of `checkpoint`. The caller must hold `write_lock` and commit the manifest.
    """
    points_moved = bool(checkpoint.previous_points)
    return msgspec.structs.replace(
        base,
        header=checkpoint.header,
        points=write_file(store, "points", pack_points(checkpoint.points)) if points_moved else base.points,
        current=write_file(store, "current", pack_stats(checkpoint.current)),
        partitions=base.partitions + _write_partitions(store, checkpoint),
        previous_points=base.previous_points | _write_previous_points(store, checkpoint),
    )


def write_compacted(store: Store, base: Manifest, n_merged: int, carried_over: StatsByVictim) -> Manifest:
    """Replace a checkpoint's oldest `n_merged` periods with one file of their combined statistics.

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


def write_file(store: Store, kind: str, blobs: Sequence[Blob]) -> CheckpointFile:
    """Write blobs to a new Arrow file, one per row, and sync it to disk. The caller must hold `write_lock`."""
    path = checkpoint_directory(store) / f"{kind}-{uuid.uuid4().hex}.arrow"
    with path.open("xb") as file, pa.ipc.new_file(file, _FILE_SCHEMA) as writer:
        for blob in blobs:
            writer.write_batch(pa.record_batch([[blob]], schema=_FILE_SCHEMA))
    _sync(path)
    _sync(path.parent)
    with pa.memory_map(str(path)) as written:
        return CheckpointFile(path.name, zlib.crc32(written.read_buffer()))


def _write_partitions(store: Store, checkpoint: Checkpoint) -> tuple[StoredPartition, ...]:
    return tuple(
        StoredPartition(
            partition.since,
            partition.until,
            partition.rows,
            partition.running_kernels,
            write_file(store, "partition", blobs),
        )
        for partition in checkpoint.partitions
        if (blobs := pack_stats(partition.stats))  # a partition without statistics changes nothing
    )


def _write_previous_points(store: Store, checkpoint: Checkpoint) -> dict[int, CheckpointFile]:
    return {
        until: write_file(store, "previous-points", pack_points(points))
        for until, points in checkpoint.previous_points.items()
    }


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _delete_orphans(store: Store) -> None:
    if paths := list(checkpoint_directory(store).glob("*.arrow")):
        referenced = store.read(_referenced_names)
        for path in paths:
            if path.name not in referenced:
                path.unlink(missing_ok=True)


def _referenced_names(con: DuckDBPyConnection) -> set[str]:
    rows = con.execute("SELECT manifest FROM checkpoints WHERE format_version = ?", [FORMAT_VERSION]).fetchall()
    return {file.name for (document,) in rows for file in msgspec.json.decode(document, type=Manifest).files()}
