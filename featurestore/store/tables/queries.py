"""Queries and maintenance statements: history, watermarks, job runs, retention and purging.

Results are copied to Arrow tables with ``timestamp[us, UTC]`` columns, so they remain valid after the file is closed.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import Store, execute_counting
from featurestore.store.tables.arrivals import merge_expiries, record_expiry, record_purge
from pipeline.records import NodeAddress, Period
from pipeline.schemas import IMPORTED_UID_PREFIX

_FAR_PAST = datetime(1, 1, 2, tzinfo=UTC)
_FAR_FUTURE = datetime(9999, 1, 1, tzinfo=UTC)


def query_arrow(
    con: DuckDBPyConnection, query: str, values: Sequence[object] | Mapping[str, object] = ()
) -> pa.Table:
    """Run a query and return the result as an Arrow table that outlives the connection."""
    return con.sql(query, params=dict(values) if isinstance(values, Mapping) else list(values)).to_arrow_table()


def read_placements(con: DuckDBPyConnection, cluster: str, since: datetime, until: datetime) -> pa.Table:
    """Return the node, function and lifetime of each pod that existed at some time in [since, until).

    `ended` is null if the pod was running at `last_seen`. `function_from` is the time from which the pod served its
    function.
    """
    return query_arrow(
        con,
        """
        SELECT * EXCLUDE (cluster, decision, exits, priority) FROM placements
        WHERE cluster = ? AND started < ? AND coalesce(ended, ?) > ? ORDER BY started, uid
        """,
        [cluster, until, _FAR_FUTURE, since],
    )


def read_nodes(con: DuckDBPyConnection, cluster: str, since: datetime) -> pa.Table:
    """Return the node specifications that were valid at or after `since`. Current ones have a null `valid_to`."""
    return query_arrow(
        con,
        """
        SELECT * EXCLUDE (cluster, arrived, superseded) FROM node_specs
        WHERE cluster = ? AND coalesce(valid_to, ?) > ? ORDER BY node, valid_from
        """,
        [cluster, _FAR_FUTURE, since],
    )


def read_workflows(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Return the workflow definitions that were collected from a cluster, one row per workflow.

    The columns are namespace, workflow (its name), seen (a timestamp) and document (the definition as JSON).
    """
    return query_arrow(
        con, "SELECT * EXCLUDE (cluster) FROM workflows WHERE cluster = ? ORDER BY namespace, workflow", [cluster]
    )


def read_declared_profiles(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Return the CPU, memory, network and disk usage that users declared for their functions.

    The columns are those of `pipeline.schemas.PROFILES`, and `seen`.
    """
    return query_arrow(
        con,
        "SELECT * EXCLUDE (cluster) FROM declared_profiles WHERE cluster = ? ORDER BY function, node_type",
        [cluster],
    )


def read_workloads(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Return a cluster's collected workloads, with the columns of `pipeline.schemas.WORKLOADS`."""
    return query_arrow(
        con, "SELECT * EXCLUDE (cluster) FROM workloads WHERE cluster = ? ORDER BY workload", [cluster]
    )


def read_calls(
    con: DuckDBPyConnection, cluster: str, since: datetime | None = None, until: datetime | None = None
) -> pa.Table:
    """Return the rows of `pipeline.schemas.CALLS` whose window starts in [since, until), in time order."""
    return query_arrow(
        con,
        """
        SELECT * EXCLUDE (cluster, arrived) FROM calls WHERE cluster = ? AND "time" >= ? AND "time" < ?
        ORDER BY "time", caller, callee
        """,
        [cluster, since or _FAR_PAST, until or _FAR_FUTURE],
    )


def read_kernels(con: DuckDBPyConnection, cluster: str) -> dict[str, str]:
    """Return the last known kernel release of each node."""
    query = (
        "SELECT node, arg_max(kernel, valid_from) FROM node_specs WHERE cluster = ? AND kernel <> '' GROUP BY node"
    )
    return dict(con.execute(query, [cluster]).fetchall())


def read_workload_calls(con: DuckDBPyConnection, cluster: str) -> list[tuple[str, str]]:
    """Return the sorted (caller, callee) pairs of workloads that have a confirmed call."""
    return con.execute(
        "SELECT DISTINCT caller, callee FROM calls WHERE cluster = ? AND is_confirmed AND caller <> '' ORDER BY ALL",
        [cluster],
    ).fetchall()


def list_functions(con: DuckDBPyConnection, cluster: str) -> list[str]:
    """Return the sorted names of the functions that ran in a cluster, excluding sequences and triggers."""
    rows = con.execute(
        "SELECT DISTINCT function FROM activations WHERE cluster = ? AND NOT composite ORDER BY function", [cluster]
    ).fetchall()
    return [row[0] for row in rows]


def count_invocations(con: DuckDBPyConnection, cluster: str, namespace: str, period: Period) -> int:
    """Count the stored activations that an OpenWhisk namespace started in a period. ``_`` stands for any."""
    query = """
        SELECT count(*) FROM activations WHERE cluster = ? AND "start" >= ? AND "start" < ?
            AND ? IN ('_', coalesce(caller, split_part(function, '/', 1)))
    """
    [[count]] = con.execute(query, [cluster, period.since, period.until, namespace]).fetchall()
    return int(count)


def read_run_starts(con: DuckDBPyConnection, cluster: str, source: str) -> tuple[datetime | None, datetime | None]:
    """Return the start of a source's first run, and of the last but one that succeeded."""
    query = """
        SELECT min(started), (max(started, 2) FILTER (outcome = 'ok'))[2] FROM runs
        WHERE cluster = ? AND source = ?
    """
    [[first, last_but_one]] = con.execute(query, [cluster, source]).fetchall()
    return first, last_but_one


def read_node_addresses(con: DuckDBPyConnection, cluster: str) -> dict[str, str]:
    """Return a mapping from each address of the current nodes to the node name."""
    rows = con.execute(
        "SELECT node, addresses FROM node_specs WHERE cluster = ? AND valid_to IS NULL ORDER BY node", [cluster]
    ).fetchall()
    return {address: node for node, text in rows for address in json.loads(text).values()}


def read_address_history(con: DuckDBPyConnection, cluster: str, since: datetime) -> list[NodeAddress]:
    """Return the names and addresses of the nodes that existed at or after `since`, and when each node had them.

    A node is assumed to have had its first known addresses since it was created.
    """
    rows = con.execute(
        """
        SELECT node, addresses, valid_to,
            CASE WHEN valid_from = min(valid_from) OVER (PARTITION BY node, uid) THEN created ELSE valid_from END
        FROM node_specs WHERE cluster = ? QUALIFY coalesce(valid_to, ?) > ? ORDER BY node, valid_from
        """,
        [cluster, _FAR_FUTURE, since],
    ).fetchall()
    return [
        NodeAddress(address, node, start, end)
        for node, text, end, start in rows
        for address in dict.fromkeys((node, *json.loads(text).values()))
    ]


def read_running_pods(
    con: DuckDBPyConnection, cluster: str, since: datetime, until: datetime
) -> list[tuple[str, str, str, datetime, datetime | None]]:
    """Return the pods that were seen running in [since, until), except on nodes that were not ready in that time.

    Each tuple has the namespace, name, node, start, and the last time at which a pod that has ended was running.
    """
    return con.execute(
        """
        SELECT namespace, pod, node, started, CASE WHEN ended IS NOT NULL THEN least(ended, last_seen) END AS last
        FROM placements
        WHERE cluster = $cluster AND phase = 'Running' AND started < $until AND coalesce(last, $until) > $since
            AND node NOT IN (
                SELECT node FROM node_specs
                WHERE cluster = $cluster AND NOT ready AND coalesce(valid_to, $until) > $since
            )
        """,
        {"cluster": cluster, "since": since, "until": until},
    ).fetchall()


def read_watermark(con: DuckDBPyConnection, cluster: str, source: str, scope: str = "") -> datetime | None:
    """Return the time up to which a data source has been collected, or None if it never was.

    `scope` selects a part of the source that is collected separately, such as one OpenWhisk namespace.
    """
    row = con.execute(
        'SELECT max("at") FROM watermarks WHERE cluster = ? AND source = ? AND scope = ?', [cluster, source, scope]
    ).fetchone()
    return row[0].astimezone(UTC) if row is not None and row[0] is not None else None


def has_watermark(con: DuckDBPyConnection, cluster: str, source: str) -> bool:
    """Return whether any part of a data source has ever been collected."""
    return bool(con.execute("FROM watermarks WHERE cluster = ? AND source = ?", [cluster, source]).fetchall())


def advance_watermark(con: DuckDBPyConnection, cluster: str, source: str, scope: str, at: datetime) -> None:
    """Record that a data source has been collected up to `at`, unless a later time is already recorded."""
    current = read_watermark(con, cluster, source, scope)
    if current is None:
        con.execute("INSERT INTO watermarks VALUES (?, ?, ?, ?)", [cluster, source, scope, at])
    elif current < at:
        con.execute(
            'UPDATE watermarks SET "at" = ? WHERE cluster = ? AND source = ? AND scope = ?',
            [at, cluster, source, scope],
        )


@dataclass(frozen=True, slots=True)
class JobRun:
    """One collection or training run. `outcome` is ok, partial or failed, and `reason` is an error code or empty."""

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
    """Record the outcome of one data collection or training run. Its message must not contain secrets."""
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
    """Return the collection status of each data source, with one row per cluster and source.

    ``watermark`` is the time up to which every part of the source has been collected. ``last_attempt``, ``outcome``,
    ``message``, ``rows`` and ``refused`` (rejected rows) describe the latest run. The totals cover all retained runs.
    The latest run is the one that was recorded last, because ``schedule.as_of`` gives all runs the same time.
    """
    return query_arrow(
        con,
        """
        WITH last AS (
            SELECT cluster, source,
                max(finished) FILTER (outcome <> 'failed') AS last_success,
                max(finished) AS last_attempt,
                arg_max(struct_pack(outcome, reason, message, "rows", refused), rowid) AS run,
                sum("rows")::BIGINT AS rows_total,
                count(*) FILTER (outcome <> 'ok') AS errors_total
            FROM runs GROUP BY cluster, source
        ), marks AS (SELECT cluster, source, min("at") AS watermark FROM watermarks GROUP BY cluster, source)
        SELECT coalesce(last.cluster, marks.cluster) AS cluster, coalesce(last.source, marks.source) AS source,
            last_success, last_attempt, coalesce(run.outcome, '') AS outcome, coalesce(run.reason, '') AS reason,
            coalesce(run."rows", 0)::BIGINT AS "rows", coalesce(run.refused, 0)::BIGINT AS refused, watermark,
            coalesce(rows_total, 0)::BIGINT AS rows_total, coalesce(errors_total, 0)::BIGINT AS errors_total,
            coalesce(run.message, '') AS message
        FROM last FULL JOIN marks ON marks.cluster = last.cluster AND marks.source = last.source ORDER BY 1, 2
        """,
    )


@dataclass(frozen=True, slots=True)
class Retention:
    """How long the database keeps resource usage samples, activations, pod placements and webhook decisions.

    The period for `usage` also applies to windows and to calls between workloads. The period for `placements` also
    applies to superseded node specifications and to workloads that are no longer seen. `spans` is how long a
    trace can wait for its other spans.
    """

    usage: timedelta = timedelta(days=30)
    activations: timedelta = timedelta(days=30)
    placements: timedelta = timedelta(days=90)
    decisions: timedelta = timedelta(days=90)
    spans: timedelta = timedelta(days=1)


#: Table, deletion condition and `Retention` field. Imported rows may already be old, so their age counts from their
#: import.
_RETENTION_RULES = (
    *((table, '"at" < ?', "usage") for table in ("usage", "superseded_samples")),
    *(
        (table, 'greatest("start", collected) < ?', "activations")
        for table in ("activations", "superseded_activations")
    ),
    *(
        (
            table,
            f'"start" < ? AND NOT EXISTS (SELECT 1 FROM activations AS a WHERE a.cluster = {table}.cluster'
            f' AND a.activation_id = {table}.activation_id AND a."start" = {table}."start")',
            "activations",
        )
        for table in ("activation_usage", "superseded_usage")
    ),
    (  # The profiles that were valid at the start of the retention period stay.
        "profile_history",
        '"time" < (SELECT max("time") FROM profile_history AS h'
        ' WHERE h.cluster = profile_history.cluster AND h."time" < ?)',
        "activations",
    ),
    *((table, 'greatest("time", collected) < ?', "usage") for table in ("windows", "superseded_windows")),
    ("workloads", '"at" < ?', "placements"),
    *((table, '"time" < ?', "usage") for table in ("calls", "superseded_calls")),
    ("logged_pods", 'greatest("at", collected) < ?', "activations"),
    ("spans", "collected < ?", "spans"),
    *((table, "collected < ?", "placements") for table in ("traced_pods", "former_functions")),
    ("region_spans", "ended < ?", "activations"),
    (
        "placements",
        f"if(starts_with(uid, '{IMPORTED_UID_PREFIX}') AND ended < last_seen, last_seen, ended) < ?",
        "placements",
    ),
    ("node_specs", "valid_to < ?", "placements"),
    ("decisions", '"at" < ?', "decisions"),
    ("decision_outcomes", '"at" < ?', "decisions"),
    ("gaps", "until < ?", "usage"),
    ("runs", "finished < ?", "decisions"),
)
#: The time column of each table of trials.
_TRIAL_TIMES = {"trial_enrolments": '"at"', "trial_pods": "started", "trial_scores": '"at"'}

#: The limit on the size of each table. A new table needs a place here, or in `_RETENTION_RULES`.
TABLES_BY_RETENTION = {
    "deleted after a period of `Retention`": (*(table for table, _, _ in _RETENTION_RULES), *_TRIAL_TIMES),
    "merged after the period of decisions": ("expiries",),
    "deleted after a fixed period, when new rows are stored": ("hourly_loss", "incidents"),
    "deleted with their model or slice": (
        *("models", "slices", "measured_slices", "pairs", "pair_evidence", "pair_plots", "window_pairs", "fits"),
        *("covariates", "co_runner_sets", "baselines", "latencies", "concurrency", "node_causes"),
        *("function_profiles", "workload_profiles", "interference_profiles", "workload_assessments"),
    ),
    "replaced by each assessment": ("plans", "findings", "problems"),
    "replaced with the assessment's memory": ("alerts", "changes", "settings", "proofs", "chosen_fixes"),
    "replaced by each collection": ("disks", "regions", "workflows", "seen_metrics", "trace_files"),
    "one row for each source": ("watermarks", "collection_progress"),
    "one row for each cluster": ("incident_searches", "first_arrivals", "complete_traces"),
    "kept, because a user declared them": ("declared_profiles",),
    "kept as long as the store": ("schema_version", "alias_key", "purges"),
}


def apply_retention(
    con: DuckDBPyConnection, now: datetime, retention: Retention, trials: Sequence[str] | None = None
) -> dict[str, int]:
    """Delete the rows that are past their retention period, and return the number deleted per table.

    The rows of a trial expire like decisions, unless its ID is among the existing `trials`. With None, they all stay.
    """
    deleted: dict[str, int] = {}
    for table, older, span in _RETENTION_RULES:
        if table == "activation_usage" and not deleted["activations"]:  # Its rule would compare all imported runs.
            deleted[table] = 0
            continue
        before = now - getattr(retention, span)
        record_expiry(con, table, older, before)
        deleted[table] = execute_counting(con, f"DELETE FROM {table} WHERE {older}", [before])
    merge_expiries(con, now - retention.decisions)
    if trials is not None:
        values = {"before": now - retention.decisions, "trials": list(trials)}
        for table, time in _TRIAL_TIMES.items():
            expired = f"{time} < $before AND NOT list_contains($trials::VARCHAR[], trial)"
            deleted[table] = execute_counting(con, f"DELETE FROM {table} WHERE {expired}", values)
    return deleted


#: The time column of each table that takes imported history.
_IMPORTED_TIMES = {"activations": '"start"', "windows": '"time"', "placements": "started", "logged_pods": '"at"'}


def count_expired(
    con: DuckDBPyConnection, table: str, cluster: str, span: Period, now: datetime, retention: Retention
) -> int:
    """Count the rows from the start to the end of `span`, inclusive, that `apply_retention` would delete at `now`."""
    [(older, period)] = [(older, period) for name, older, period in _RETENTION_RULES if name == table]
    query = f"SELECT count(*) FROM {table} WHERE cluster = ? AND {_IMPORTED_TIMES[table]} BETWEEN ? AND ? AND {older}"
    [[count]] = con.execute(query, [cluster, span.since, span.until, now - getattr(retention, period)]).fetchall()
    return int(count)


_CLUSTER_TABLES = """
SELECT table_name FROM duckdb_columns()
WHERE database_name = current_database() AND column_name = 'cluster' ORDER BY table_name
"""


def list_stored_clusters(con: DuckDBPyConnection) -> list[str]:
    """Return the sorted names of the clusters that have a row in any table."""
    return [
        cluster
        for (cluster,) in con.execute(
            " UNION ".join(map(_select_clusters, list_cluster_tables(con))) + " ORDER BY 1"
        ).fetchall()
    ]


def purge_cluster(
    store: Store, cluster: str, progress: Callable[[int, int], None] = lambda done, of: None
) -> dict[str, int]:
    """Delete all data of a cluster, and return the number of rows deleted from each table that had any.

    Each table takes one transaction; repeat the call if it is interrupted. `progress` is called with the number of
    tables processed and the total.
    """
    store.write(lambda con: record_purge(con, cluster))
    tables = store.read(list_cluster_tables)
    deleted = dict[str, int]()
    for done, table in enumerate(tables, 1):

        def delete(con: DuckDBPyConnection, table: str = table) -> int:
            return execute_counting(con, f"DELETE FROM {table} WHERE cluster = $cluster", {"cluster": cluster})

        if rows := store.write(delete):
            deleted[table] = rows
        progress(done, len(tables))
    return deleted


def list_cluster_tables(con: DuckDBPyConnection) -> list[str]:
    """Return the sorted names of the tables that have the column ``cluster``."""
    return [name for (name,) in con.execute(_CLUSTER_TABLES).fetchall()]


def _select_clusters(table: str) -> str:
    return f"SELECT cluster FROM {table}"


def has_node_usage(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether the database holds any sample of a cluster's node-exporter."""
    query = "SELECT count(*) FROM (FROM usage WHERE cluster = ? AND scope = 'node' LIMIT 1)"
    [[count]] = con.execute(query, [cluster]).fetchall()
    return bool(count)


def has_drives(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether the database holds any physical disk (a csi-baremetal Drive object) of a cluster."""
    query = "SELECT count(*) FROM (FROM disks WHERE cluster = ? AND kind = 'Drive' LIMIT 1)"
    [[count]] = con.execute(query, [cluster]).fetchall()
    return bool(count)
