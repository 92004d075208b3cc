"""While serving: consistent regions of all clusters, every few seconds, for the history and the serving processes.

Regions are few and drain by the minute: they are listed, not watched, so that a cluster without them costs one answer
of 404 now and then. The last drains of each come with its resource, so that none is missed between two lists.
"""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import structlog

from featurestore.snapshot import TABLES
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from jobs.config import KubernetesSettings, Settings, wiring
from jobs.runtime.periodic import PeriodicTask
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors import regions
from pipeline.errors import ColocationError
from pipeline.records import Batch

_log = structlog.get_logger(__name__)

#: The file's name in the directory that the supervisor shares with the serving processes.
REGIONS_FILE = "regions.arrow"

#: Seconds between two lists; runs are recorded, and what did not change is written again, that often.
POLL_INTERVAL_S, _REWRITE_INTERVAL = 10.0, timedelta(minutes=1)

#: How long a write waits for the store before it is put off to the next turn.
_STORE_TIMEOUT = timedelta(seconds=3)


class RegionPoller:
    """Lists the regions of every cluster that is reached by the Kubernetes API."""

    def __init__(self, settings: Settings, directory: Path, interval: float = POLL_INTERVAL_S) -> None:
        self._clusters = {each.name: each.kubernetes for each in settings.clusters if each.kubernetes is not None}
        self._store = Store(settings.store.path, min(_STORE_TIMEOUT, settings.store.deadline))
        self._path = directory / REGIONS_FILE
        self._clients: dict[str, KubernetesClient] = {}
        self._latest: dict[str, tuple[pa.Table, datetime]] = {}
        self._stored: dict[str, tuple[pa.Table, datetime]] = {}
        self._published: Mapping[str, tuple[pa.Table, datetime]] | None = None
        self._periodic = PeriodicTask("regions", interval, self._poll)

    def start(self) -> None:
        """Begin to list."""
        if self._clusters:
            self._periodic.start()

    def close(self) -> None:
        """Stop."""
        self._periodic.close()

    def _poll(self) -> None:
        for cluster, settings in self._clusters.items():
            try:
                self._poll_cluster(cluster, settings)
            except ColocationError as error:
                _log.warning("regions not followed", cluster=cluster, error=str(error))
        if self._published != self._latest:
            write_regions_file(self._path, self._latest)
            self._published = dict(self._latest)

    def _poll_cluster(self, cluster: str, settings: KubernetesSettings) -> None:
        if cluster not in self._clients:
            self._clients[cluster] = wiring.connect_kubernetes(settings)
        at = datetime.now(UTC)
        batch = regions.collect(self._clients[cluster].list, at)
        rows = batch.rows
        assert rows is not None
        self._latest[cluster] = rows, at
        stored = self._stored.get(cluster)
        if stored is not None and stored[0].equals(rows) and at < stored[1] + _REWRITE_INTERVAL:
            return
        if stored is None or rows.num_rows or stored[0].num_rows:  # a cluster without regions is written once
            self._ingest(cluster, batch, at)
        self._stored[cluster] = rows, at

    def _ingest(self, cluster: str, batch: Batch, at: datetime) -> None:
        ingest(self._store, cluster, batch, collected=at, overlap=timedelta(0), source="regions", started=at)


def write_regions_file(path: Path, seen: Mapping[str, tuple[pa.Table, datetime]]) -> None:
    """Leave the regions of all clusters as one table, written aside and renamed."""
    schema = TABLES["regions"]
    tables = [schema.empty_table()]
    for cluster, (rows, at) in seen.items():
        count = rows.num_rows
        whole = rows.append_column("cluster", pa.array([cluster] * count, pa.string()))
        whole = whole.append_column("seen", pa.array([at] * count, schema.field("seen").type))
        tables.append(whole.select(schema.names).cast(schema))
    table = pa.concat_tables(tables).unify_dictionaries().combine_chunks()
    aside = path.with_name(f".{path.name}")
    with pa.OSFile(str(aside), "wb") as file, pa.ipc.new_file(file, schema) as writer:
        writer.write_table(table)
    aside.replace(path)


def read_latest_regions(directory: Path | None, known: pa.Table) -> pa.Table:
    """The regions as the supervisor saw them last, else those that are *known* from the snapshot."""
    if directory is None:
        return known
    try:
        with pa.OSFile(str(directory / REGIONS_FILE), "rb") as file:
            found = pa.ipc.open_file(file).read_all()
    except (OSError, pa.ArrowException):
        return known
    return found if found.schema.equals(TABLES["regions"]) else known
