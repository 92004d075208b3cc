"""Write and read incidents. Each is stored as one JSON document, with its plot."""

from collections.abc import Sequence
from datetime import datetime
from typing import Final

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.incidents import Incident
from featurestore.store.tables.queries import query_arrow

#: A snapshot has this many incidents of each cluster, cause and worst harm, so that repeats displace nothing worse.
_MAX_PUBLISHED: Final = 200
#: It also has this many for each set of namespaces, so that one team's incidents do not displace another's.
_MIN_PER_NAMESPACE: Final = 5


def read_incidents(
    con: DuckDBPyConnection, cluster: str, since: datetime, until: datetime | None = None
) -> list[Incident]:
    """Return the incidents that ended at or after `since` or still last, and began by `until`, in time order."""
    query = """
        SELECT document FROM incidents WHERE cluster = ? AND last_seen >= ? AND start <= coalesce(?, start)
        ORDER BY start, id
    """
    rows = con.execute(query, [cluster, since, until]).fetchall()
    return [msgspec.json.decode(document, type=Incident) for (document,) in rows]


def replace_incidents(con: DuckDBPyConnection, cluster: str, since: datetime, incidents: Sequence[Incident]) -> None:
    """Replace the incidents that `read_incidents` returns for a time."""
    con.execute("DELETE FROM incidents WHERE cluster = ? AND last_seen >= ?", [cluster, since])
    rows = [
        {
            "cluster": cluster,
            "id": incident.id,
            "start": incident.start,
            "last_seen": incident.last_seen,
            "cause": incident.cause.value,
            "worst_harm": incident.worst_harm.value,
            "document": msgspec.json.encode(incident).decode(),
        }
        for incident in incidents
    ]
    if rows:
        con.register("new_incidents", pa.Table.from_pylist(rows))
        con.execute("INSERT INTO incidents BY NAME FROM new_incidents")
        con.unregister("new_incidents")


def expire_incidents(con: DuckDBPyConnection, cluster: str, before: datetime) -> None:
    """Delete the incidents that ended before a time."""
    con.execute("DELETE FROM incidents WHERE cluster = ? AND last_seen < ?", [cluster, before])


def read_searched_until(con: DuckDBPyConnection, cluster: str) -> datetime | None:
    """Return the time up to which the scheduled collection has searched, or None if it never has."""
    row = con.execute("SELECT until FROM incident_searches WHERE cluster = ?", [cluster]).fetchone()
    return row[0] if row else None


def write_searched_until(con: DuckDBPyConnection, cluster: str, until: datetime) -> None:
    """Set the time that `read_searched_until` returns."""
    con.execute("INSERT OR REPLACE INTO incident_searches VALUES (?, ?)", [cluster, until])


def read_published(con: DuckDBPyConnection) -> pa.Table:
    """Return the rows of the snapshot's table ``incidents``."""
    query = f"""
        SELECT cluster, id, last_seen, document FROM incidents
        QUALIFY row_number() OVER (PARTITION BY cluster, cause, worst_harm ORDER BY last_seen DESC, id)
            <= {_MAX_PUBLISHED} OR row_number() OVER (
                PARTITION BY cluster, cause,
                    list_sort(list_distinct(regexp_extract_all(document, '"workload":"([^/"]*)', 1)))
                ORDER BY last_seen DESC, id
            ) <= {_MIN_PER_NAMESPACE}
        ORDER BY cluster, start, id
    """
    return query_arrow(con, query)
