"""Back up and restore an installation's data while other processes use it.

A backup is one tar archive with the database, its fitted slices, the control store, the decisions that are not in
the database yet, and a manifest with the SHA-256 digest of each. The snapshot is rebuilt after a restore.
"""

import errno
import hashlib
import os
import re
import shutil
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from duckdb import DuckDBPyConnection

from featurestore.store.engine import control_store, damaged_files, recovery
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.tables import queries
from featurestore.store.writes import decision_spool
from interference.registry import slices
from interference.registry.checkpoints import Checkpoints
from interference.registry.snapshot_builder import publish_snapshot
from jobs.config import StoreSettings
from jobs.runtime.digest_headers import sha256_path
from jobs.trial import trial_store
from pipeline.errors import BadInput, CorruptFileError
from pipeline.file_io import atomic_write

_FORMAT: Final = 2
_MANIFEST = "manifest.json"
_DATABASE = "store.duckdb"
_CONTROL = "control.json"
#: Space that a backup needs besides the database and the slices, for logs and small files.
_RESERVE_BYTES: Final = 16 << 20
#: All files that an archive may contain. Nothing else is extracted.
_MEMBER: Final = re.compile(
    r"manifest\.json|control\.json|store\.duckdb|store\.duckdb\.slices/\w+\.slice|spool/[\w.-]+\.jsonl"
)
#: The errors that tarfile raises for a damaged archive. A truncated gzip header causes a TypeError.
_ARCHIVE_ERRORS: Final = (tarfile.TarError, EOFError, TypeError, ValueError)


class BackupManifest(msgspec.Struct, frozen=True):
    """The time of a backup, the SHA-256 digest of each file in it, and its `histories`.

    A history is one cluster of one store, and is named by a digest of both. Earlier versions listed none.
    """

    format: int
    created: datetime
    files: dict[str, str]
    histories: frozenset[str] | None = None

    def continues(self, earlier: BackupManifest) -> bool:
        """Return whether this is a later state of all that an earlier backup holds."""
        return earlier.histories is not None and earlier.histories <= (self.histories or frozenset())


def write_backup(
    settings: StoreSettings, out: BinaryIO, now: datetime, spare_directory: Path | None = None
) -> BackupManifest:
    """Write a verified, consistent archive. Writers wait only while the database file is copied.

    The copy is made next to the store or, if it does not fit there, in `spare_directory`.

    Raises:
        BadInput: If there is no store, a part of it is damaged, or there is no space for the copy.
        TemporaryError: If the store stays locked.
    """
    if not settings.path.exists() and not settings.control.exists():
        raise BadInput(f"store.path: {settings.path}: no such file, so there is nothing to back up")
    store = Store(settings.path, settings.deadline)
    store.read(lambda con: None)
    with _work_directory(_find_space_for_copy(store, spare_directory)) as directory:
        # The spool comes first: a decision that moves to the database meanwhile is then saved twice, not lost.
        (directory / "spool").mkdir()
        for path in decision_spool.list_ready_files(settings.spool):
            with suppress(FileNotFoundError):
                shutil.copyfile(path, directory / "spool" / path.name)
        control = ControlStore(settings.control, settings.deadline)
        (directory / _CONTROL).write_bytes(control_store.dump_control_store(control))
        copy = Store(directory / _DATABASE, settings.deadline)
        _copy_store(store, copy)
        histories = copy.read(_list_histories)
        names = sorted(filter(_MEMBER.fullmatch, (str(path.relative_to(directory)) for path in directory.rglob("*"))))
        digests = {name: sha256_path(directory / name) for name in names}
        manifest = BackupManifest(_FORMAT, now, digests, histories)
        (directory / _MANIFEST).write_bytes(msgspec.json.encode(manifest))
        with tarfile.open(fileobj=out, mode="w|", bufsize=1 << 20) as archive:
            for name in (_MANIFEST, *names):
                archive.add(directory / name, name)
    return manifest


def _list_histories(con: DuckDBPyConnection) -> frozenset[str]:
    """The secret behind the aliases is drawn when a store is created, and survives a restore."""
    [[secret]] = con.execute("SELECT coalesce(min(secret), '') FROM alias_key").fetchall()
    clusters = ["", *queries.list_stored_clusters(con)]
    return frozenset(hashlib.sha256(f"{secret}/{cluster}".encode()).hexdigest() for cluster in clusters)


def write_backup_file(settings: StoreSettings, path: Path, now: datetime) -> Path | None:
    """Like `write_backup`, for a file that may hold an earlier backup.

    Returns:
        The new name of that backup if the store lacks one of its histories, as after the loss of a volume.
    """
    earlier = _read_manifest(path) if path.exists() else None
    if path.is_symlink():  # The link stays, and leads to the new archive.
        path = path.resolve()
    kept = None
    with atomic_write(path, sync=True) as file:
        manifest = write_backup(settings, file, now, spare_directory=path.parent)
        if earlier is not None and not manifest.continues(earlier):
            kept = path.rename(damaged_files.name_kept_file(path, ".replaced-"))
    return kept


def _read_manifest(path: Path) -> BackupManifest:
    """Read the start of an archive. The rest of it is not verified."""
    if path.is_file():
        with suppress(*_ARCHIVE_ERRORS, msgspec.MsgspecError), tarfile.open(path, mode="r|*") as archive:
            member = archive.next()
            if member and member.name == _MANIFEST and (content := archive.extractfile(member)):
                return msgspec.json.decode(content.read(), type=BackupManifest)
    raise BadInput(f"{path}: exists and is not a backup; choose another name")


def _find_space_for_copy(store: Store, spare_directory: Path | None) -> Path:
    """Prefer the store's directory, because writers wait for the copy, and another disk may be slow or remote."""
    needed_bytes = _RESERVE_BYTES
    for path in (store.path, *store.slice_directory.glob(f"*{slices.SUFFIX}")):
        with suppress(FileNotFoundError):  # Training may have replaced the slice.
            needed_bytes += path.stat().st_size
    home = store.path.resolve().parent
    for directory in (home, spare_directory):
        if directory and shutil.disk_usage(directory).free >= needed_bytes:
            return directory
    raise BadInput(
        f"{home}: a backup needs {needed_bytes / 2**20:,.0f} MiB for a temporary copy of the store;"
        " free that space, or write the backup to a file on a disk that has twice as much"
    )


def _copy_store(store: Store, copy: Store) -> None:
    """Copy the database and its fitted slices, and verify the copy."""
    with slices.lock_directory(store):
        with store.exclude_writers() as source, copy.path.open("wb") as target:
            shutil.copyfileobj(source, target, 1 << 20)
            with suppress(FileNotFoundError):
                shutil.copyfile(recovery.log_path(store.path), recovery.log_path(copy.path))
        try:
            copy.write(lambda con: con.execute("COMMIT; CHECKPOINT; BEGIN"))  # merge the log, if there is one
            copy.verify()
        except CorruptFileError:
            raise CorruptFileError(f"{store.path}: is damaged and was not backed up; run colocate doctor") from None
        copy.slice_directory.mkdir()
        for name in copy.read(slices.list_referenced_files):
            with suppress(FileNotFoundError):  # training recovers from a missing file
                shutil.copyfile(store.slice_directory / name, copy.slice_directory / name)


def restore_backup(
    settings: StoreSettings, source: BinaryIO, name: str, now: datetime
) -> tuple[BackupManifest, list[Path]]:
    """Replace the installation's data with a backup, and publish a snapshot of it.

    The archive is verified before anything changes. An interrupted restore can be repeated. Trials that are halted
    stay halted, even if the backup is older than the halt.

    Args:
        settings: Locations of the files.
        source: The archive, which may be compressed.
        name: Name of the archive for error messages.
        now: Time of the new snapshot.

    Returns:
        The backup's manifest, and the new names of the files that were replaced.

    Raises:
        BadInput: If the archive is damaged, is not a backup, or has another format.
    """
    store = Store(settings.path, settings.deadline)
    control = ControlStore(settings.control, settings.deadline)
    for path in (settings.path, settings.control, settings.snapshot):
        path.parent.mkdir(parents=True, exist_ok=True)
    # Files can be renamed into place only within one file system.
    with _work_directory(settings.path.resolve().parent) as directory:
        manifest = _extract(source, name, directory)
        restored = Store(directory / _DATABASE, settings.deadline)
        dump = (directory / _CONTROL).read_bytes()
        restored_control = ControlStore(directory / "control.sqlite")
        try:
            restored.read(lambda con: None)  # migrates an older schema and rejects a newer one
            control_store.restore_control_store(restored_control, dump)
        except BadInput as error:
            raise BadInput(f"{name}: {str(error).removeprefix(f'{restored.path}: ')}") from None
        with restored.path.open("rb") as file:
            os.fsync(file.fileno())
        with slices.lock_directory(store):
            slices.adopt_files(store, list(restored.slice_directory.glob(f"*{slices.SUFFIX}")))
            replaced = _replace_database(store, restored.path)
        for cluster in store.read(training_data.list_clusters):  # They may rely on rows that the backup lacks.
            Checkpoints(store, cluster).delete()
        with suppress(CorruptFileError):
            trial_store.copy_halted_trials(control, restored_control, now)
        replaced += control_store.replace_control_store(control, control_store.dump_control_store(restored_control))
        settings.spool.mkdir(parents=True, exist_ok=True)
        for path in directory.glob("spool/*"):
            decision_spool.receive_decisions(settings.spool, path.read_bytes())
    decision_spool.flush_spool(store, settings.spool)
    publish_snapshot(store, settings.snapshot, now)
    return manifest, replaced


def _replace_database(store: Store, new: Path) -> list[Path]:
    path = store.path.resolve()
    kept = damaged_files.name_kept_file(path, ".replaced-")
    if not path.exists():
        recovery.replace_database(path, new, kept)
        return []
    with store.exclude_writers():
        os.link(path, kept)
        recovery.replace_database(path, new, kept)
    return [kept]


def _extract(source: BinaryIO, name: str, directory: Path) -> BackupManifest:
    """Extract an archive and verify it against its manifest."""
    invalid = BadInput(f"{name}: is damaged or is not a backup from colocate store backup; nothing was changed")
    digests = {}
    try:
        with tarfile.open(fileobj=source, mode="r|*", bufsize=1 << 20) as archive:
            for member in archive:
                content = archive.extractfile(member) if member.isfile() else None
                if content is None or not _MEMBER.fullmatch(member.name):
                    raise invalid
                path = directory / member.name
                path.parent.mkdir(exist_ok=True)
                with path.open("wb") as target:
                    shutil.copyfileobj(content, target, 1 << 20)
                digests[member.name] = sha256_path(path)
        if digests.pop(_MANIFEST, None) is None:
            raise invalid
        manifest = msgspec.json.decode((directory / _MANIFEST).read_bytes(), type=BackupManifest)
    except (*_ARCHIVE_ERRORS, RecursionError, msgspec.MsgspecError):
        raise invalid from None
    except OSError as error:
        if error.errno == errno.ENOSPC:
            raise BadInput(f"{directory.parent}: no space to unpack {name}; free some and try again") from None
        raise
    if manifest.format != _FORMAT:
        raise BadInput(f"{name}: has backup format {manifest.format}, not {_FORMAT}; use the version that wrote it")
    if digests != manifest.files or not {_DATABASE, _CONTROL} <= digests.keys():
        raise invalid
    return manifest


@contextmanager
def _work_directory(parent: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix=".backup-", dir=parent) as name:
        yield Path(name)
