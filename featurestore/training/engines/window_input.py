"""Read the input for the fit of one slice of windows from the store."""

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.incidents.claims import ClaimedTime, list_claims, mark_windows
from featurestore.registry.slices import Slice, read_range
from featurestore.store import incident_queries, window_queries
from featurestore.store.database import Store
from featurestore.windows.panel.panel import Panel, build_panel
from pipeline.records import Period


def read_claims(con: DuckDBPyConnection, cluster: str, period: Period) -> list[ClaimedTime]:
    """Return what the stored incidents claim of a period."""
    return list_claims(incident_queries.read_incidents(con, cluster, period.since, period.until), period)


def read_panel(store: Store, cluster: str, part: Slice) -> Panel | None:
    """Apply `build_panel` to a slice's windows and their claims."""
    period = read_range(part)
    claims = store.read(lambda con: read_claims(con, cluster, period))
    panel = build_panel(mark_windows(window_queries.read_windows(store, cluster, period), claims))
    pa.default_memory_pool().release_unused()  # NumPy cannot use the memory that Arrow keeps for later.
    return panel
