"""The ``colocate export parquet`` command, which writes the history and its features as partitioned Parquet files.

Each day of a table is copied into a staging database, sorted, written to a temporary directory and renamed into
place. An interrupted export therefore never leaves a partial day. Days that are no longer in the store are kept in
the export.
"""

import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import date, datetime
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

import duckdb
from duckdb import DuckDBPyConnection

from featurestore.schemas import EXPORT_TABLES
from featurestore.store import export_queries as store_export
from featurestore.store import training_data
from featurestore.store.database import Store, staging_connection
from jobs.history.directory_lock import lock_export_directory
from jobs.history.object_store import ObjectStore
from pipeline.errors import BadInput
from pipeline.hive_partitions import format_partition

#: Directories for the partition being written and the partition being replaced. Parquet readers ignore names that
#: begin with a dot.
_STAGING_DIRECTORY = ".writing"
_BACKUP_DIRECTORY = ".before"


class ExportedPartition(NamedTuple):
    """An exported directory (one day of a table, or an unpartitioned table) and its number of rows."""

    path: Path
    rows: int


def export_parquet(
    store: Store,
    directory: Path,
    *,
    clusters: Sequence[str] = (),
    since: datetime | None = None,
    on_partition: Callable[[ExportedPartition], None] = lambda _: None,
) -> list[ExportedPartition]:
    """Write the stored history as Parquet files, replacing existing days, and return the partitions.

    Args:
        store: Store to read.
        directory: Output directory.
        clusters: Cluster names. Defaults to all.
        since: Export activations and usage from the UTC day of this time. Defaults to the oldest record.
        on_partition: Called after each partition is written.

    Raises:
        BadInput: If there is no history, a cluster is unknown, or the directory is not writable or is in use by
            another export.
    """
    if not store.path.exists():
        raise BadInput(f"{store.path}: no history yet; run colocate collect or colocate import first")
    stored = store.read(training_data.list_clusters)
    for name in clusters:
        if name not in stored:
            raise BadInput(
                f"cluster {name!r}: not found in the store; stored clusters: {', '.join(stored) or 'none'}"
            )
    if not stored:
        raise BadInput(f"{store.path}: the history is empty")
    written: list[ExportedPartition] = []
    try:
        with (
            _lock_and_recover(directory),
            store.session() as session,
            staging_connection(store.spill_directory) as con,
        ):
            for cluster in clusters or stored:
                for table in (*EXPORT_TABLES, *store_export.FEATURE_VIEWS):
                    for day in store_export.list_days(session, table, cluster, since):
                        written.append(_export_day(session, con, directory, table, cluster, day))
                        on_partition(written[-1])
    except OSError as error:
        raise BadInput(f"{error.filename or directory}: {error.strerror}") from error
    return written


def upload_parquet(
    store: Store,
    url: str,
    *,
    clusters: Sequence[str] = (),
    since: datetime | None = None,
    on_upload: Callable[[str, int], None] = lambda url, rows: None,
) -> None:
    """Like `export_parquet`, for an object store. `on_upload` receives each partition's URL and number of rows.

    One partition at a time is kept in a temporary directory. Files are replaced atomically, but days are not.
    """
    target = ObjectStore(url)
    with tempfile.TemporaryDirectory(prefix="colocate-export-") as directory:

        def upload(partition: ExportedPartition) -> None:
            relative_path = partition.path.relative_to(directory).as_posix()
            target.replace_directory(relative_path, partition.path)
            shutil.rmtree(partition.path)
            on_upload(f"{target.url}/{relative_path}", partition.rows)

        export_parquet(store, Path(directory), clusters=clusters, since=since, on_partition=upload)


def _export_day(
    store: Store, con: DuckDBPyConnection, directory: Path, table: str, cluster: str, day: date | None
) -> ExportedPartition:
    """Export one day of a table, or the whole table if `day` is None."""
    relative_path = Path(table) / format_partition("cluster", cluster)
    relative_path = relative_path if day is None else relative_path / format_partition("day", day.isoformat())
    con.execute("DROP TABLE IF EXISTS exported")
    for index, rows in enumerate(store_export.read_day(store, table, cluster, day)):
        con.register("slice", rows)
        con.execute("INSERT INTO exported FROM slice" if index else "CREATE TEMP TABLE exported AS FROM slice")
        con.unregister("slice")
    temporary = directory / _STAGING_DIRECTORY / "day"
    [[count]] = con.execute("SELECT count(*) FROM exported").fetchall()
    temporary.parent.mkdir(exist_ok=True)
    if day is None or table not in EXPORT_TABLES or "node" not in EXPORT_TABLES[table].names:
        temporary.mkdir()
        target = temporary / "data_0.parquet"
        options = ""
    else:
        target = temporary
        options = ", PARTITION_BY (node)"
    try:
        con.execute(
            f"COPY (FROM exported ORDER BY ALL) TO {_sql_literal(target)} (FORMAT parquet, COMPRESSION zstd{options})"
        )
    except duckdb.IOException as error:  # errors in the spill directory are reported unchanged
        number = re.search(r'"errno":"(\d+)"', str(error))
        if number is None or str(directory) not in str(error):
            raise
        raise OSError(int(number[1]), os.strerror(int(number[1])), str(directory)) from error
    con.execute("DROP TABLE exported")
    _replace_partition(directory, relative_path, temporary)
    return ExportedPartition(directory / relative_path, int(count))


@contextmanager
def _lock_and_recover(directory: Path) -> Iterator[None]:
    """Lock the directory, and restore partitions that an interrupted export had moved away."""
    with lock_export_directory(directory):
        backup = directory / _BACKUP_DIRECTORY
        if backup.is_dir():
            for old in backup.iterdir():
                relative_path = directory / unquote(old.name)
                if not relative_path.exists():
                    old.rename(relative_path)
        _remove_temporary_directories(directory)
        try:
            yield
        finally:
            _remove_temporary_directories(directory)


def _remove_temporary_directories(directory: Path) -> None:
    for name in (_STAGING_DIRECTORY, _BACKUP_DIRECTORY):
        if (directory / name).exists():
            shutil.rmtree(directory / name)


def _replace_partition(directory: Path, relative_path: Path, temporary: Path) -> None:
    """Move a new partition into place.

    A directory cannot be replaced atomically, so the old one is first moved to the backup directory, where
    `_lock_and_recover` finds it after a crash.
    """
    target = directory / relative_path
    target.parent.mkdir(parents=True, exist_ok=True)
    backup = directory / _BACKUP_DIRECTORY / quote(str(relative_path), safe="")
    if target.exists():
        backup.parent.mkdir(exist_ok=True)
        target.rename(backup)
    temporary.rename(target)
    if backup.exists():
        shutil.rmtree(backup)


def _sql_literal(path: Path) -> str:
    return "'" + str(path).replace("'", "''") + "'"
