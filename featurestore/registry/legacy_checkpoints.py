"""Convert checkpoints that earlier versions stored inside the database into files.

The table ``folded`` has one row per blob. A blob is either in the row itself or, if the row has a positive ``entry``,
split over rows of ``folded_pieces``. The blobs are the same in both formats, so they are copied without decoding.
"""

from functools import partial

import msgspec
import structlog
from duckdb import DuckDBPyConnection

from featurestore.model.incremental.checkpoint import FORMAT_VERSION, CheckpointHeader
from featurestore.registry import checkpoints
from featurestore.registry.checkpoints import CheckpointFile, Manifest, StoredPartition
from featurestore.store.database import Store

_log = structlog.get_logger(__name__)

#: Header keys of the old format that now have another name.
_RENAMED_HEADER_KEYS = {
    "made": "fitted_at",
    "closed": "committed_until",
    "basis": "hyperparameters",
    "outside": "declarations_digest",
    "fitted": "full_fit_rows",
    "aged": "carried_over_until",
    "past": "carried_over_rows",
    "read": "read_until",
}


class _LegacyHeader(msgspec.Struct, frozen=True):
    layout: int
    head: dict[str, object]


class _UnusableCheckpoint(Exception):
    """The old checkpoint is incomplete or has an unsupported format."""


def migrate_legacy_checkpoints(store: Store) -> None:
    """Move every checkpoint that is still inside the database to files.

    The old rows are deleted in the transaction that commits the new manifests, so an interrupted migration is simply
    repeated. An unusable checkpoint is dropped, and its cluster gets a full fit.
    """
    if not store.read(_list_clusters):
        return
    with checkpoints.write_lock(store):
        manifests: dict[str, Manifest] = {}
        for cluster in store.read(_list_clusters):  # another process may have migrated them while we waited
            try:
                manifests[cluster] = _convert(store, cluster)
            except _UnusableCheckpoint as error:
                _log.warning("dropped an old checkpoint; a full fit will follow", cluster=cluster, error=str(error))

        def commit(con: DuckDBPyConnection) -> None:
            for cluster, manifest in manifests.items():
                checkpoints.commit_manifest(con, cluster, manifest)
            con.execute("DELETE FROM folded; DELETE FROM folded_pieces")

        store.write(commit)


def _list_clusters(con: DuckDBPyConnection) -> list[str]:
    return [cluster for (cluster,) in con.execute("SELECT DISTINCT cluster FROM folded").fetchall()]


def _convert(store: Store, cluster: str) -> Manifest:
    """Copy one cluster's checkpoint from the database to files, and return the manifest that lists them.

    Each file is read in its own transaction to bound memory and lock time.
    """

    def read(kind: str, number: int = 0) -> list[bytes]:
        return store.read(partial(_read_blobs, cluster=cluster, kind=kind, number=number))

    def copy(new_kind: str, old_kind: str, number: int = 0) -> CheckpointFile:
        return checkpoints.write_file(store, new_kind, read(old_kind, number))

    def read_kernels(number: int) -> tuple[str, ...]:
        blobs = read("running", number)
        return msgspec.json.decode(blobs[0], type=tuple[str, ...]) if blobs else ()

    headers = [msgspec.json.decode(blob, type=_LegacyHeader) for blob in read("head")]
    if not headers or headers[0].layout != FORMAT_VERSION:
        raise _UnusableCheckpoint("its header is missing or has an unsupported format")
    header = {_RENAMED_HEADER_KEYS.get(key, key): value for key, value in headers[0].head.items()}
    partitions = store.read(partial(_list_numbered, cluster=cluster, kind="step"))
    previous_points = store.read(partial(_list_numbered, cluster=cluster, kind="former"))
    return Manifest(
        header=msgspec.convert(header, CheckpointHeader),
        points=copy("points", "point"),
        current=copy("current", "current"),
        predictions=copy("predictions", "predictions"),
        carried_over=copy("carried-over", "aged"),
        partitions=tuple(
            StoredPartition(since, until, rows, read_kernels(number), copy("partition", "step", number))
            for number, since, until, rows in partitions
        ),
        previous_points={until: copy("previous-points", "former", number) for number, _, until, _ in previous_points},
    )


def _list_numbered(con: DuckDBPyConnection, cluster: str, kind: str) -> list[tuple[int, int, int, float]]:
    return con.execute(
        'SELECT number, since, until, "rows" FROM folded WHERE cluster = ? AND kind = ? AND part = 0 ORDER BY number',
        [cluster, kind],
    ).fetchall()


def _read_blobs(con: DuckDBPyConnection, cluster: str, kind: str, number: int) -> list[bytes]:
    rows = con.execute(
        "SELECT rowid, entry FROM folded WHERE cluster = ? AND kind = ? AND number = ? ORDER BY part",
        [cluster, kind, number],
    ).fetchall()
    blobs = []
    for row_id, entry in rows:
        if entry:
            pieces = con.execute("SELECT body FROM folded_pieces WHERE entry = ? ORDER BY place", [entry]).fetchall()
        else:
            pieces = con.execute("SELECT body FROM folded WHERE rowid = ?", [row_id]).fetchall()
        if not pieces:
            raise _UnusableCheckpoint(f"a blob of kind {kind} is missing")
        blobs.append(b"".join(piece for (piece,) in pieces))
    return blobs
