"""Queries for the Parquet export, which reads each table day by day and in slices."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.schemas import EXPORT_TABLES
from featurestore.store import imported_pods, queries, training_data
from pipeline.records import Period


@dataclass(frozen=True, slots=True)
class ExportSource:
    """The queries that read one exported table.

    Attributes:
        read: Reads a cluster's rows in a time window.
        time_query: SQL that selects the timestamp of each row, or None if the table is not partitioned by day.
        always_full: Export all days every time, because the end time of an old row may be filled in later.
    """

    read: Callable[[DuckDBPyConnection, str, Period], pa.Table]
    time_query: str | None = None
    always_full: bool = False


def _read_usage(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    """Read pod usage samples, adding the node of the most recently started pod with the same name."""
    return queries.query_arrow(
        con,
        f"""
        SELECT u.namespace, u.name, u.metric, u."at", u.value, p.node
        FROM {imported_pods.POD_USAGE} AS u ASOF LEFT JOIN (
            SELECT namespace, pod, node, started FROM placements WHERE cluster = $cluster AND started < $until
        ) AS p ON p.namespace = u.namespace AND p.pod = u.name AND u."at" >= p.started
        """,
        {"cluster": cluster, "since": span.since, "until": span.until},
    )


def _read_placements(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    query = """
        SELECT * EXCLUDE (cluster, decision, exits, priority) FROM placements
        WHERE cluster = ? AND started >= ? AND started < ?
    """
    return queries.query_arrow(con, query, [cluster, span.since, span.until])


def _read_windows(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    query = 'FROM windows WHERE cluster = ? AND "time" >= ? AND "time" < ?'
    return queries.query_arrow(con, query, [cluster, span.since, span.until])


def _read_workloads(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    return queries.read_workloads(con, cluster)


def _read_calls(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    return queries.read_calls(con, cluster, span.since, span.until)


def _read_nodes(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    query = "SELECT * EXCLUDE (cluster) FROM node_specs WHERE cluster = ? AND valid_from >= ? AND valid_from < ?"
    return queries.query_arrow(con, query, [cluster, span.since, span.until])


def _read_declared_profiles(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    return queries.read_declared_profiles(con, cluster)


def _read_workflows(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    return queries.read_workflows(con, cluster)


#: The source of each exported table.
EXPORT_SOURCES: Mapping[str, ExportSource] = {
    "activations": ExportSource(
        training_data.read_activations,
        'SELECT "start" FROM activations WHERE cluster = $cluster'
        " UNION ALL SELECT started FROM region_spans WHERE cluster = $cluster AND kind = 'drain'",
    ),
    "usage": ExportSource(
        _read_usage, f'SELECT "time" + to_seconds(seconds) AS "at" FROM {imported_pods.FUNCTION_POD_WINDOWS}'
    ),
    "placements": ExportSource(
        _read_placements, "SELECT started FROM placements WHERE cluster = $cluster", always_full=True
    ),
    "nodes": ExportSource(
        _read_nodes, "SELECT valid_from FROM node_specs WHERE cluster = $cluster", always_full=True
    ),
    "declared": ExportSource(_read_declared_profiles),
    "workflows": ExportSource(_read_workflows),
    "windows": ExportSource(_read_windows, 'SELECT "time" FROM windows WHERE cluster = $cluster'),
    "workloads": ExportSource(_read_workloads),
    "calls": ExportSource(_read_calls, 'SELECT "time" FROM calls WHERE cluster = $cluster'),
}


def read_export_rows(con: DuckDBPyConnection, table: str, cluster: str, span: Period) -> pa.Table:
    """Return the rows of a table in a time window, converted to the export schema."""
    rows = EXPORT_SOURCES[table].read(con, cluster, span)
    return rows.select(EXPORT_TABLES[table].names).cast(EXPORT_TABLES[table])


def list_days(con: DuckDBPyConnection, table: str, cluster: str) -> list[date]:
    """Return the UTC days on which a table has rows, in order. The list is empty for unpartitioned tables."""
    query = EXPORT_SOURCES[table].time_query
    if query is None:
        return []
    result = con.execute(f"SELECT DISTINCT moment::DATE FROM ({query}) AS t(moment) ORDER BY 1", {"cluster": cluster})
    return [day for (day,) in result.fetchall()]


def split_day(con: DuckDBPyConnection, table: str, cluster: str, day: date) -> list[Period]:
    """Split one UTC day of a table into time ranges that the export can each read in one short transaction."""
    first = datetime.combine(day, time(), UTC)
    span = Period(first, datetime.max.replace(tzinfo=UTC) if day == date.max else first + timedelta(days=1))
    is_large = table in ("windows", "calls") or table in training_data.LARGE_TABLES
    return training_data.split_period(con, table, cluster, span) if is_large else [span]
