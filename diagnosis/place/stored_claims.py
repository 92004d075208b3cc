"""Read the minutes that incidents and slow callees explain. The fits leave them out."""

import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from diagnosis.place.calls import list_call_claims
from featurestore.store.reads import window_queries
from featurestore.store.tables import incident_queries, queries
from interference.windows.claims import ClaimedTime, list_claims
from pipeline.records import Period


def read_claims(con: DuckDBPyConnection, cluster: str, period: Period) -> list[ClaimedTime]:
    """Return what the stored incidents and calls claim of a period."""
    claims = list_claims(incident_queries.read_incidents(con, cluster, period.since, period.until), period)
    calls = queries.read_calls(con, cluster, period.since, period.until).filter(pc.field("duration_s") > 0)
    if len(calls):
        involved = {*calls["caller"].unique().to_pylist(), *calls["callee"].unique().to_pylist()}
        windows = window_queries.read_workloads(con, cluster, period, involved)
        claims += list_call_claims(windows, calls)
    return claims
