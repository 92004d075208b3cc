"""Queries for the Parquet export, which reads each table day by day and in slices."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.schemas import EXPORT_TABLES
from featurestore.store.engine.database import Store
from featurestore.store.engine.time_ranges import ALL_TIME
from featurestore.store.reads import imported_pods, training_data
from featurestore.store.tables import queries
from featurestore.store.views import view_reader
from featurestore.store.views.analyst_views import HISTORIES
from pipeline.records import Period
from pipeline.schemas import ACTIVATIONS, IMPORTED_UID_PREFIX, RUN_DETAILS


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


_IMPORTED_ONLY = [ACTIVATIONS.field(name) for name in ("wait_ms", "kind", "caused_by")]
#: The columns of each table that is not a view. An activation also has what only its import needs.
SCHEMAS: Mapping[str, pa.Schema] = {
    **EXPORT_TABLES,
    "activations": pa.schema([*EXPORT_TABLES["activations"], *_IMPORTED_ONLY, *RUN_DETAILS]),
}

_RUN_DETAILS = """
    SELECT r.*, {more} FROM runs_to_export AS r LEFT JOIN (
        SELECT a.*, t.* EXCLUDE (function, pod) FROM activations AS a LEFT JOIN (
            SELECT function, pod, max(service) AS traced_service, max(namespace) AS traced_namespace,
                max(workload) AS traced_workload
            FROM traced_pods WHERE cluster = $cluster GROUP BY ALL
        ) AS t ON t.function = a.function AND t.pod = coalesce(a.pod, '')
        WHERE cluster = $cluster AND "start" >= $since AND "start" < $until
    ) AS d USING (activation_id, "start")
"""


def _read_activations(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    runs = training_data.read_activations(con, cluster, span)
    more = ", ".join(f"d.{name}" for name in SCHEMAS["activations"].names if name not in runs.column_names)
    con.register("runs_to_export", runs)
    try:
        values = {"cluster": cluster, "since": span.since, "until": span.until}
        return queries.query_arrow(con, _RUN_DETAILS.format(more=more), values)
    finally:
        con.unregister("runs_to_export")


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
        _read_activations,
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


#: The views for analysts that are exported next to these tables.
FEATURE_VIEWS = ("activation_features", "activation_overlaps", "node_usage", "profile_history", "region_history")


class Corrections(NamedTuple):
    """The SQL that tells a corrected row from one that has expired, or that was lost with an earlier store.

    Attributes:
        query: Reads rows from the store. Their column ``day`` is the first day that may have a corrected row.
        condition: Holds if one of those rows, ``b``, shows that the exported row ``a`` is outdated.
    """

    query: str
    condition: str


class MergeRule(NamedTuple):
    """How the rows of a table are merged with those of an earlier export.

    Attributes:
        key: The columns that identify a row.
        group: The columns that identify a group of rows that is replaced as a whole. Defaults to the key.
        fills_nulls: Whether an exported value replaces a null.
        expiring: Otherwise, a pattern for the columns in which it does so, because their source expires first.
        computed_from: The table from whose rows around the same time the values are computed, if any.
        time: The column with the time of a computed row.
        reach: If other tables are computed from this one, SQL for the last time on which a row has an effect.
        corrections: How to find the exported rows that a correction has removed from the store.
        renamed: The present name of each column that an earlier export called differently.
    """

    key: tuple[str, ...]
    group: tuple[str, ...] = ()
    fills_nulls: bool = False
    expiring: str = ""
    computed_from: str = ""
    time: str = "time"
    reach: str = ""
    corrections: Corrections | None = None
    renamed: Mapping[str, str] = MappingProxyType({})


_RUN = ("activation_id", "time")
_REPLACED_RUNS = """
    SELECT "start"::DATE AS day, activation_id, "start" FROM superseded_activations
    ANTI JOIN activations USING (cluster, activation_id, "start") WHERE cluster = $cluster
"""
_REPLACED_FEATURES = Corrections(_REPLACED_RUNS, 'a.activation_id = b.activation_id AND a."time" = b."start"')
_EARLIER_STARTS = Corrections(
    "SELECT started::DATE AS day, uid, started FROM placements WHERE cluster = $cluster",
    "a.uid = b.uid AND a.started > b.started",
)
_EARLIER_SPECS = Corrections(
    "SELECT valid_from::DATE AS day, uid, valid_from FROM node_specs"
    f" WHERE cluster = $cluster AND starts_with(uid, '{IMPORTED_UID_PREFIX}')",
    "a.uid = b.uid AND a.valid_from > b.valid_from",
)

#: The rule of each exported table, in the order of the export. A table follows the one that it is computed from.
MERGE_RULES: Mapping[str, MergeRule] = {
    "activations": MergeRule(
        ("activation_id", "start"),
        fills_nulls=True,
        reach='if(composite, "start", coalesce("end", "start" + INTERVAL 24 HOUR))',
        corrections=Corrections(_REPLACED_RUNS, 'a.activation_id = b.activation_id AND a."start" = b."start"'),
    ),
    "placements": MergeRule(("uid",), corrections=_EARLIER_STARTS),
    "nodes": MergeRule(("node", "valid_from"), corrections=_EARLIER_SPECS),
    "declared": MergeRule(("function", "node_type")),
    "workflows": MergeRule(("namespace", "workflow")),
    # A sample of usage combines the windows of a step.
    "windows": MergeRule(("pod", "time"), fills_nulls=True, reach='"time" + to_seconds(seconds) + INTERVAL 1 HOUR'),
    "usage": MergeRule(("namespace", "name", "metric", "at"), fills_nulls=True, computed_from="windows", time="at"),
    "workloads": MergeRule(("workload",)),
    # A later collection may resolve an address to another callee.
    "calls": MergeRule(("caller", "time", "callee", "address"), group=("caller", "time")),
    "activation_features": MergeRule(
        (*_RUN, "node"),
        group=_RUN,
        expiring="node_(?!source).*",
        computed_from="activations",
        corrections=_REPLACED_FEATURES,
        renamed={"node_cpu_cores": "node_cpu_used_cores"},
    ),
    "activation_overlaps": MergeRule(
        (*_RUN, "neighbour"), group=_RUN, computed_from="activations", corrections=_REPLACED_FEATURES
    ),
    "node_usage": MergeRule(("node", "time"), fills_nulls=True),
    # One training writes all profiles at once, and a migration may rename a workload.
    "profile_history": MergeRule(("workload", "time"), group=("time",)),
    "region_history": MergeRule(("namespace", "stream_job", "region", "kind", "seq_id", "time")),
}


def read_schema(store: Store, table: str) -> pa.Schema:
    """Return the columns that `read_day` yields."""
    if table in FEATURE_VIEWS:
        return view_reader.read_no_rows(store, table).drop_columns("cluster").schema
    return SCHEMAS[table]


def list_days(store: Store, table: str, cluster: str) -> list[date] | list[None]:
    """Return the UTC days on which a table has rows, or [None] if it is not partitioned."""
    if table in FEATURE_VIEWS:
        query = f"SELECT {HISTORIES[table].time} FROM {HISTORIES[table].table} WHERE cluster = $cluster"
    else:
        source = EXPORT_SOURCES[table]
        if source.time_query is None:
            return [None]
        query = source.time_query
    query = f"SELECT DISTINCT moment::DATE FROM ({query}) AS t(moment) ORDER BY 1"
    days = store.read(lambda con: con.execute(query, {"cluster": cluster}).fetchall())
    return [day for (day,) in days]


def is_selected(table: str, day: date | None, since: datetime | None) -> bool:
    """Return whether an export from `since` writes a day of a table."""
    if day is None or since is None or day >= since.date():
        return True
    return table in EXPORT_SOURCES and EXPORT_SOURCES[table].always_full


def read_day(store: Store, table: str, cluster: str, day: date | None) -> Iterator[pa.Table]:
    """Yield a table's rows of one UTC day, or all of them, in at least one part. Each takes one short transaction."""
    span = ALL_TIME
    if day is not None:
        first = datetime.combine(day, time(), UTC)
        span = Period(first, ALL_TIME.until if day == date.max else first + timedelta(days=1))
    if table in FEATURE_VIEWS:
        yield from (rows.drop_columns("cluster") for rows in view_reader.read_history(store, table, cluster, span))
        return
    is_large = table in ("windows", "calls") or table in training_data.LARGE_TABLES
    for part in store.read(lambda con: training_data.split_period(con, table, cluster, span)) if is_large else [span]:
        rows = store.read(partial(_read_rows, table=table, cluster=cluster, span=part))
        yield rows.select(SCHEMAS[table].names).cast(SCHEMAS[table])


def _read_rows(con: DuckDBPyConnection, table: str, cluster: str, span: Period) -> pa.Table:
    return EXPORT_SOURCES[table].read(con, cluster, span)
