"""What is read from the store: copies of a window for learning, watermarks, health, and what is kept how long.

Each function takes the connection that `Store.read` or `Store.write` hands to its work. Copies are Arrow tables with
times as ``timestamp[us, UTC]``, so that the file is free again before anything long is done with them.

All that is stored of one cluster is deleted, a table at a time: others get the file between.

Objects about disks in the store: kept as they were last listed, and copied out for plans.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.database import StagedBatch, Store, execute_counting

_FAR_FUTURE = datetime(9999, 1, 1, tzinfo=UTC)


def query_arrow(
    con: DuckDBPyConnection, query: str, values: Sequence[object] | Mapping[str, object] = ()
) -> pa.Table:
    """Return the answer to *query* as a table of its own, independent of the connection."""
    return con.sql(query, params=dict(values) if isinstance(values, Mapping) else list(values)).to_arrow_table()


def read_placements(con: DuckDBPyConnection, cluster: str, since: datetime, until: datetime) -> pa.Table:
    """Copy the lives of pods that overlap [since, until): the table's columns without the cluster.

    *ended* is null where the pod was alive at *last_seen*; *function_from* is from when it is its function's.
    """
    return query_arrow(
        con,
        """
        SELECT * EXCLUDE (cluster) FROM placements
        WHERE cluster = ? AND started < ? AND coalesce(ended, ?) > ? ORDER BY started, uid
        """,
        [cluster, until, _FAR_FUTURE, since],
    )


def read_usage(
    con: DuckDBPyConnection, cluster: str, scope: str, since: datetime, until: datetime, metrics: Sequence[str] = ()
) -> pa.Table:
    """Copy the samples of *scope* (``node`` or ``pod``) in [since, until): namespace, name, metric, at, value.

    Units are those of `pipeline.schemas.METRICS`; *metrics* empty means all of them.
    """
    return query_arrow(
        con,
        """
        SELECT namespace, name, metric, "at", value FROM usage
        WHERE cluster = ? AND scope = ? AND "at" >= ? AND "at" < ? AND (len(?::VARCHAR[]) = 0 OR metric IN ?)
        ORDER BY "at", namespace, name, metric
        """,
        [cluster, scope, since, until, list(metrics), list(metrics)],
    )


def read_nodes(con: DuckDBPyConnection, cluster: str, since: datetime) -> pa.Table:
    """Copy the specifications of nodes that were valid at *since* or later: *valid_to* null is the current one."""
    return query_arrow(
        con,
        """
        SELECT * EXCLUDE (cluster) FROM node_specs
        WHERE cluster = ? AND coalesce(valid_to, ?) > ? ORDER BY node, valid_from
        """,
        [cluster, _FAR_FUTURE, since],
    )


def count_newly_typed_nodes(con: DuckDBPyConnection, cluster: str, since: datetime) -> int:
    """Return of how many nodes the first specification came after *since*, though an activation that names the node,
    and no type, ran there before: it is taken to have run on that type."""
    fresh = con.execute(
        "SELECT node FROM node_specs WHERE cluster = ? GROUP BY node HAVING min(valid_from) > ?", [cluster, since]
    ).fetchall()
    if not fresh:  # all activations of a long history are not looked through for nothing
        return 0
    [[found]] = con.execute(
        'SELECT count(DISTINCT node) FROM activations WHERE cluster = ? AND node_type IS NULL AND "start" < ?'
        " AND node IN ?",
        [cluster, since, [node for (node,) in fresh]],
    ).fetchall()
    return int(found)


def read_workflows(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Copy the workflows last listed: namespace, workflow, seen, document (JSON)."""
    return query_arrow(
        con, "SELECT * EXCLUDE (cluster) FROM workflows WHERE cluster = ? ORDER BY namespace, workflow", [cluster]
    )


def read_declared_profiles(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Copy the declared profiles: `pipeline.schemas.PROFILES` and *seen*."""
    return query_arrow(
        con,
        "SELECT * EXCLUDE (cluster) FROM declared_profiles WHERE cluster = ? ORDER BY function, node_type",
        [cluster],
    )


def list_functions(con: DuckDBPyConnection, cluster: str) -> list[str]:
    """Return the names of every function that has been seen in *cluster*, in order."""
    found = con.execute(
        "SELECT DISTINCT function FROM activations WHERE cluster = ? AND NOT composite ORDER BY function", [cluster]
    ).fetchall()
    return [row[0] for row in found]


def read_node_addresses(con: DuckDBPyConnection, cluster: str) -> dict[str, str]:
    """Return the current nodes' names by each of their addresses."""
    found = con.execute(
        "SELECT node, addresses FROM node_specs WHERE cluster = ? AND valid_to IS NULL ORDER BY node", [cluster]
    ).fetchall()
    return {address: node for node, text in found for address in json.loads(text).values()}


def read_watermark(con: DuckDBPyConnection, cluster: str, source: str, scope: str = "") -> datetime | None:
    """Return up to when *source* is known in *scope*, or None before its first collection."""
    row = con.execute(
        'SELECT max("at") FROM watermarks WHERE cluster = ? AND source = ? AND scope = ?', [cluster, source, scope]
    ).fetchone()
    return row[0].astimezone(UTC) if row is not None and row[0] is not None else None


def oldest_watermark(con: DuckDBPyConnection, cluster: str, source: str) -> datetime | None:
    """Return up to when *source* is known in all its scopes, or None before its first collection."""
    [[at]] = con.execute(
        'SELECT min("at") FROM (SELECT max("at") AS "at" FROM watermarks WHERE cluster = ? AND source = ?'
        " GROUP BY scope)",
        [cluster, source],
    ).fetchall()
    return None if at is None else at.astimezone(UTC)


def advance_watermark(con: DuckDBPyConnection, cluster: str, source: str, scope: str, at: datetime) -> None:
    """Move the watermark of *source* in *scope* to *at*, never back."""
    known = read_watermark(con, cluster, source, scope)
    if known is None:
        con.execute("INSERT INTO watermarks VALUES (?, ?, ?, ?)", [cluster, source, scope, at])
    elif known < at:
        con.execute(
            'UPDATE watermarks SET "at" = ? WHERE cluster = ? AND source = ? AND scope = ?',
            [at, cluster, source, scope],
        )


@dataclass(frozen=True, slots=True)
class JobRun:
    """One collection or learning run; *outcome* is ok, partial or failed, *reason* a short word or ''."""

    cluster: str
    source: str
    started: datetime
    finished: datetime
    rows: int = 0
    refused: int = 0
    outcome: str = "ok"
    reason: str = ""
    message: str = ""


def record_run(con: DuckDBPyConnection, run: JobRun) -> None:
    """Remember a run; its message must not hold a secret."""
    con.execute(
        "INSERT INTO runs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
        [
            run.cluster,
            run.source,
            run.started,
            run.finished,
            run.rows,
            run.refused,
            run.outcome,
            run.reason,
            run.message,
        ],
    )


def read_source_health(con: DuckDBPyConnection) -> pa.Table:
    """Return one row a cluster and source: the columns of table ``health`` of `featurestore.snapshot.TABLES`.

    The watermark is the oldest of the source's scopes; the lag is what has passed since then. Attempt, outcome,
    rows and refused are those of the last run; the totals are over the runs that are kept.
    """
    return query_arrow(
        con,
        """
        WITH last AS (
            SELECT cluster, source,
                max(finished) FILTER (outcome <> 'failed') AS last_success,
                max(finished) AS last_attempt,
                arg_max(struct_pack(outcome, reason, "rows", refused), (finished, started)) AS run,
                sum("rows")::BIGINT AS rows_total,
                count(*) FILTER (outcome <> 'ok') AS errors_total
            FROM runs GROUP BY cluster, source
        ), marks AS (SELECT cluster, source, min("at") AS watermark FROM watermarks GROUP BY cluster, source)
        SELECT coalesce(last.cluster, marks.cluster) AS cluster, coalesce(last.source, marks.source) AS source,
            last_success, last_attempt, coalesce(run.outcome, '') AS outcome, coalesce(run.reason, '') AS reason,
            coalesce(run."rows", 0)::BIGINT AS "rows", coalesce(run.refused, 0)::BIGINT AS refused, watermark,
            coalesce(rows_total, 0)::BIGINT AS rows_total, coalesce(errors_total, 0)::BIGINT AS errors_total
        FROM last FULL JOIN marks ON marks.cluster = last.cluster AND marks.source = last.source ORDER BY 1, 2
        """,
    )


@dataclass(frozen=True, slots=True)
class Retention:
    """How long what happened is kept; ended placements and closed node specifications go by *placements*."""

    usage: timedelta = timedelta(days=30)
    activations: timedelta = timedelta(days=30)
    placements: timedelta = timedelta(days=90)
    decisions: timedelta = timedelta(days=90)


#: What is deleted, as table, condition on the last moment that is kept, and the span that applies. An imported
#: history may be old when it comes: an activation is kept that long after it was brought in, too.
_RETENTION_RULES = (
    ("usage", '"at" < ?', "usage"),
    ("activations", 'greatest("start", collected) < ?', "activations"),
    (
        "activation_use",
        '"start" < ? AND NOT EXISTS (SELECT 1 FROM activations AS kept WHERE kept.cluster = activation_use.cluster'
        ' AND kept.activation_id = activation_use.activation_id AND kept."start" = activation_use."start")',
        "activations",
    ),
    ("region_spans", "ended < ?", "activations"),
    ("placements", "ended < ?", "placements"),
    ("node_specs", "valid_to < ?", "placements"),
    ("decisions", '"at" < ?', "decisions"),
    ("decision_outcomes", '"at" < ?', "decisions"),
    ("runs", "finished < ?", "decisions"),
)


def apply_retention(con: DuckDBPyConnection, now: datetime, retention: Retention) -> dict[str, int]:
    """Delete what is older than *retention* allows at *now*; return the number of rows deleted by table."""
    gone: dict[str, int] = {}
    for table, older, span in _RETENTION_RULES:
        row = con.execute(f"DELETE FROM {table} WHERE {older}", [now - getattr(retention, span)]).fetchone()
        gone[table] = int(row[0]) if row is not None else 0
    return gone


_CLUSTER_TABLES = """
SELECT table_name FROM duckdb_columns()
WHERE database_name = current_database() AND column_name = 'cluster' ORDER BY table_name
"""


def list_stored_clusters(con: DuckDBPyConnection) -> list[str]:
    """Return the clusters of which anything is stored, sorted."""
    return [
        cluster
        for (cluster,) in con.execute(
            " UNION ".join(map(_select_clusters, _list_cluster_tables(con))) + " ORDER BY 1"
        ).fetchall()
    ]


def purge_cluster(
    store: Store, cluster: str, progress: Callable[[int, int], None] = lambda done, of: None
) -> dict[str, int]:
    """Delete all of *cluster*; return how many rows by table, where there were any. A run that is killed is mended by
    the next. *told* hears of how many tables how many are done."""
    tables, gone = store.read(_list_cluster_tables), dict[str, int]()
    for done, table in enumerate(tables, 1):

        def delete(con: DuckDBPyConnection, table: str = table) -> int:
            return execute_counting(con, f"DELETE FROM {table} WHERE cluster = $cluster", {"cluster": cluster})

        if rows := store.write(delete):
            gone[table] = rows
        progress(done, len(tables))
    return gone


def _list_cluster_tables(con: DuckDBPyConnection) -> list[str]:
    return [name for (name,) in con.execute(_CLUSTER_TABLES).fetchall()]


def _select_clusters(table: str) -> str:
    return f"SELECT cluster FROM {table}"


DISK_KEYS = "kind, namespace, name"


def merge_disks(con: DuckDBPyConnection, listed: StagedBatch) -> int:
    """Keep the objects as they were last listed; a list older than what is stored changes nothing.

    Only the last state matters, so that all rows of the cluster but those that nobody could read are replaced.
    """
    values: dict[str, object] = {"cluster": listed.cluster, "at": listed.at}
    [[newer]] = con.execute("SELECT count(*) FROM disks WHERE cluster = $cluster AND seen > $at", values).fetchall()
    if newer:
        return 0
    rows = execute_counting(
        con,
        """
        DELETE FROM disks WHERE cluster = $cluster AND NOT EXISTS (
            FROM listed AS l WHERE l.kind = disks.kind AND l.namespace = disks.namespace AND l.name = disks.name
                AND l.document = disks.document
        ) AND NOT EXISTS (FROM spared AS s WHERE s.namespace = disks.namespace AND s.name = disks.name)
        """,
        {"cluster": listed.cluster},
    )
    rows = max(
        rows,
        execute_counting(
            con,
            f"""
            INSERT INTO disks SELECT $cluster, {DISK_KEYS}, $at, document FROM listed
            ANTI JOIN (SELECT {DISK_KEYS} FROM disks WHERE cluster = $cluster) AS known USING ({DISK_KEYS})
            """,
            values,
        ),
    )
    con.execute("UPDATE disks SET seen = $at WHERE cluster = $cluster", values)
    return rows


def has_drives(con: DuckDBPyConnection, cluster: str) -> bool:
    """Say whether any drive of *cluster* is known."""
    query = "SELECT count(*) FROM (FROM disks WHERE cluster = ? AND kind = 'Drive' LIMIT 1)"
    [[found]] = con.execute(query, [cluster]).fetchall()
    return bool(found)
