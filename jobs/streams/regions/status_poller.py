"""Poll the consistent regions of all clusters, and pass their status to the store and the server workers.

There are few regions, so they are listed instead of watched. Each resource includes its recent drains, so none are
missed between polls.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import structlog

from featurestore.snapshot import TABLES
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes.ingest import ingest
from jobs.config import ClusterSettings, KubernetesSettings, StoreSettings, client_factories
from jobs.runtime.periodic import PeriodicTask
from jobs.runtime.status_files import REGIONS_FILE
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors import regions
from pipeline.errors import ColocationError, SourceError
from pipeline.file_io import atomic_write
from pipeline.records import Batch

_log = structlog.get_logger(__name__)


#: Polling interval, and the interval at which unchanged regions, or a lasting failure, are stored again.
POLL_INTERVAL_S = 10.0
_REWRITE_INTERVAL = timedelta(minutes=1)

#: Maximum wait for the store. A failed write is retried in the next poll.
_STORE_TIMEOUT = timedelta(seconds=3)


class RegionPoller:
    """Periodically lists the regions of every cluster that has Kubernetes settings."""

    def __init__(
        self,
        clusters: Sequence[ClusterSettings],
        store: StoreSettings,
        directory: Path,
        interval: float = POLL_INTERVAL_S,
    ) -> None:
        self._clusters = {cluster.name: cluster.kubernetes for cluster in clusters if cluster.kubernetes is not None}
        self._store = Store(store.path, min(_STORE_TIMEOUT, store.deadline))
        self._path = directory / REGIONS_FILE
        self._clients: dict[str, KubernetesClient] = {}
        self._latest: dict[str, tuple[pa.Table, datetime]] = {}
        self._stored: dict[str, tuple[pa.Table, datetime]] = {}
        self._failed_at: dict[str, datetime] = {}
        self._published: Mapping[str, tuple[pa.Table, datetime]] | None = None
        self._periodic = PeriodicTask("regions", interval, self._poll)

    def start(self) -> None:
        """Start polling in a background thread."""
        if self._clusters:
            self._periodic.start()

    def close(self) -> None:
        """Stop polling."""
        self._periodic.close()

    def _poll(self) -> None:
        for cluster, settings in self._clusters.items():
            try:
                self._poll_cluster(cluster, settings)
            except ColocationError as error:
                _log.warning("failed to poll regions", cluster=cluster, error=str(error))
                if isinstance(error, SourceError) and error.source != "store":
                    self._record_failure(cluster, error)
        if self._published != self._latest:
            write_regions_file(self._path, self._latest)
            self._published = dict(self._latest)

    def _poll_cluster(self, cluster: str, settings: KubernetesSettings) -> None:
        if cluster not in self._clients:
            self._clients[cluster] = client_factories.connect_kubernetes(settings)
        at = datetime.now(UTC)
        batch = regions.collect(self._clients[cluster].list, at)
        rows = batch.rows
        assert rows is not None
        self._latest[cluster] = rows, at
        stored = self._stored.get(cluster)
        if stored is not None and stored[0].equals(rows) and at < stored[1] + _REWRITE_INTERVAL:
            return
        if stored is None or rows.num_rows or stored[0].num_rows:  # store an empty result only once
            self._ingest(cluster, batch, at)
        self._stored[cluster] = rows, at

    def _record_failure(self, cluster: str, error: SourceError) -> None:
        at = datetime.now(UTC)
        is_recorded = cluster not in self._stored and cluster in self._failed_at
        if is_recorded and at < self._failed_at[cluster] + _REWRITE_INTERVAL:
            return
        run = queries.JobRun(cluster, "regions", at, at, outcome="failed", reason=error.reason, message=str(error))
        with suppress(ColocationError):  # The next poll tries again.
            self._store.write(lambda con: queries.record_run(con, run))
            self._failed_at[cluster] = at
            self._stored.pop(cluster, None)  # The next success must be recorded, even if nothing has changed.

    def _ingest(self, cluster: str, batch: Batch, at: datetime) -> None:
        ingest(self._store, cluster, batch, collected=at, source="regions", started=at)


def write_regions_file(path: Path, regions_by_cluster: Mapping[str, tuple[pa.Table, datetime]]) -> None:
    """Atomically write the regions of all clusters as one Arrow table."""
    schema = TABLES["regions"]
    tables = [schema.empty_table()]
    for cluster, (rows, at) in regions_by_cluster.items():
        count = rows.num_rows
        extended = rows.append_column("cluster", pa.array([cluster] * count, pa.string()))
        extended = extended.append_column("seen", pa.array([at] * count, schema.field("seen").type))
        tables.append(extended.select(schema.names).cast(schema))
    table = pa.concat_tables(tables).unify_dictionaries().combine_chunks()
    with atomic_write(path) as file, pa.ipc.new_file(file, schema) as writer:
        writer.write_table(table)
