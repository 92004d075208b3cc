"""Insert or update collected nodes, pods, workflows, profiles, disks, workloads and time series in the database.

`stage_batch` creates the two temporary tables that the merges read. ``listed`` contains the batch's rows with unique
keys. ``unparsed`` names the objects that were in the list but could not be parsed, and so must not be treated as
deleted.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import Merge, StagedBatch, execute_counting, single_threaded
from featurestore.store.tables import activation_pods, regions
from featurestore.store.tables.arrivals import keep_old_versions
from pipeline.records import Batch
from pipeline.schemas import TABLES, WINDOW_MEASUREMENTS

#: Maximum samples per transaction: two full DuckDB row groups. A partial group is recompressed by each transaction.
SAMPLES_PER_TRANSACTION = 245_760

#: Time column of each time series table. These are staged in time order, so that each range of rows is compared with
#: few stored rows.
_TIME_COLUMNS: Mapping[str, str] = {"usage": '"at"', "windows": '"time"'}

#: Conditions that a row must meet to be stored.
_USABLE: Mapping[str, str] = {
    "usage": "isfinite(value)",
    "windows": '"time" IS NOT NULL AND seconds > 0 AND pod IS NOT NULL AND workload IS NOT NULL AND node IS NOT NULL',
}

SAMPLE_KEYS = 'scope, namespace, name, metric, "at"'


_DISK_KEYS = "kind, namespace, name"

#: Key columns of each table.
_KEYS: Mapping[str, str] = {
    "nodes": "node",
    "usage": SAMPLE_KEYS,
    "placements": "uid",
    "workflows": "namespace, workflow",
    "regions": regions.REGION_KEYS,
    "profiles": "function, node_type",
    "disks": _DISK_KEYS,
    "windows": 'pod, "time"',
    "workloads": "workload",
    "logged_pods": "activation_id",
    "calls": 'caller, callee, "time"',
}


def stage_batch(con: DuckDBPyConnection, batch: Batch) -> tuple[int, int]:
    """Load a batch into the temporary tables ``listed``, which keeps the last row of each key, and ``unparsed``.

    Returns:
        The number of staged rows, and the number of unusable rows that were dropped, such as samples that are NaN.
    """
    con.register("batch_rows", _batch_rows(batch))
    keep = f"WHERE {_USABLE[batch.table]}" if batch.table in _USABLE else ""
    order = f"{_TIME_COLUMNS[batch.table]}, place" if batch.table in _TIME_COLUMNS else "place"
    keys = _KEYS[batch.table]
    # Duplicates are rare, so check for them cheaply with hashes first.
    [[has_duplicates]] = con.execute(
        f"SELECT count(*) > count(DISTINCT hash({keys})) FROM batch_rows {keep}"
    ).fetchall()
    last = f"QUALIFY row_number() OVER (PARTITION BY {keys} ORDER BY place DESC) = 1" if has_duplicates else ""
    con.execute(
        f"""
        CREATE OR REPLACE TEMP TABLE listed AS
        SELECT * EXCLUDE (place) FROM (SELECT *, row_number() OVER () AS place FROM batch_rows) {keep} {last}
        ORDER BY {order}
        """
    )
    [[usable]] = con.execute(f"SELECT count(*) FROM batch_rows {keep}").fetchall()
    con.unregister("batch_rows")
    con.register("names", _split_object_names(refusal.what for refusal in batch.rejected))
    con.execute("CREATE OR REPLACE TEMP TABLE unparsed AS SELECT DISTINCT * FROM names")
    con.unregister("names")
    [[staged_rows]] = con.execute("SELECT count(*) FROM listed").fetchall()
    return staged_rows, (batch.rows.num_rows if batch.rows is not None else 0) - usable


def _batch_rows(batch: Batch) -> pa.Table:
    schema = TABLES[batch.table]
    return schema.empty_table() if batch.rows is None else batch.rows.select(schema.names).cast(schema)


def _split_object_names(labels: Iterable[str]) -> pa.Table:
    """Convert ``nodes/NAME`` and ``pods/NAMESPACE/NAME`` to a table of namespaces and names."""
    parts = [label.split("/") for label in labels]
    pairs = [(part[1] if len(part) > 2 else "", part[-1]) for part in parts]
    return pa.table(
        {"namespace": [pair[0] for pair in pairs], "name": [pair[1] for pair in pairs]},
        schema=pa.schema([("namespace", pa.string()), ("name", pa.string())]),
    )


_NODE_COLUMNS = (
    "uid, node_type, ready, schedulable, cpu_cores, memory_bytes, pods, gpu_count, gpu_model, disk_type,"
    " network_bytes_per_s, labels, taints, addresses, conditions, capacity, allocatable, kernel, created"
)


def merge_nodes(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Update the stored history of node specifications from a collected node list. Return the number of changes.

    Each row is valid for a time range. The range ends when its node changes or is deleted, and a changed or new node
    gets a new row. A list that is older than the stored data changes nothing.
    """
    con.execute(
        f"""
        CREATE OR REPLACE TEMP TABLE moved AS SELECT listed.* FROM listed
        WHERE NOT EXISTS (
            FROM node_specs AS s WHERE s.cluster = ? AND s.node = listed.node AND (
                coalesce(s.valid_to, s.valid_from) > listed."at"
                OR (s.valid_to IS NULL
                    AND ({_qualify("s", _NODE_COLUMNS)}) IS NOT DISTINCT FROM ({_qualify("listed", _NODE_COLUMNS)}))
            )
        )
        """,
        [batch.cluster],
    )
    values: dict[str, object] = {"cluster": batch.cluster}
    con.execute(
        """
        UPDATE node_specs SET valid_to = moved."at", superseded = now() FROM moved
        WHERE node_specs.cluster = $cluster AND node_specs.node = moved.node AND node_specs.valid_to IS NULL
        """,
        values,
    )
    rows = execute_counting(
        con,
        f"""
        INSERT INTO node_specs (cluster, node, valid_from, {_NODE_COLUMNS})
        SELECT $cluster, node, "at", {_NODE_COLUMNS} FROM moved
        """,
        values,
    )
    if batch.complete:
        rows += execute_counting(
            con,
            """
            UPDATE node_specs SET valid_to = $at, superseded = now()
            WHERE cluster = $cluster AND valid_to IS NULL AND valid_from < $at
                AND node NOT IN (SELECT node FROM listed) AND node NOT IN (SELECT name FROM unparsed)
            """,
            values | {"at": batch.at},
        )
    return rows


def _qualify(table: str, columns: str) -> str:
    return ", ".join(f"{table}.{column}" for column in columns.split(", "))


_LATEST_COLUMNS = (
    "namespace, pod, node, phase, cpu_limit_cores, memory_limit_bytes, cpu_request_cores, memory_request_bytes,"
    " other_requests, anti_affinity, labels, decision, priority"
)

#: A pod keeps this many exits, which are eight hours of a crash loop. Its incidents are stored within minutes.
_MAX_EXITS = 100

# A pod keeps its first known function, even if a later list does not show it. function_from is, in order of
# preference: the time at which a watch saw the label, the pod's start if its name identifies the function, the last
# time the pod was seen without the label, or its start. ended comes from the newest observation, so a pod that is
# seen running again is reopened.
_MERGE_LIFETIMES = f"""
CREATE OR REPLACE TEMP TABLE lives AS
SELECT listed.uid, p.uid IS NULL AS fresh, coalesce(listed."at" >= p.last_seen, true) AS newer,
    {", ".join(f"CASE WHEN newer THEN listed.{c} ELSE p.{c} END AS {c}" for c in _LATEST_COLUMNS.split(", "))},
    coalesce(p.function, listed.function) AS function,
    CASE WHEN newer THEN coalesce(listed.workload, p.workload) ELSE coalesce(p.workload, listed.workload) END
        AS workload,
    least(p.started, listed.started) AS started,
    CASE
        WHEN listed.function_from IS NOT NULL AND listed.function = coalesce(p.function, listed.function)
            THEN greatest(listed.function_from, least(p.started, listed.started))
        WHEN p.function IS NOT NULL AND NOT (listed.named AND listed.function IS NOT DISTINCT FROM p.function)
            THEN p.function_from
        WHEN listed.function IS NULL THEN NULL
        WHEN listed.named OR p.uid IS NULL THEN least(p.started, listed.started)
        WHEN newer THEN greatest(p.last_seen, least(p.started, listed.started))
        ELSE least(p.started, listed.started)
    END AS function_from,
    CASE WHEN newer THEN listed.ended ELSE p.ended END AS ended,
    greatest(p.last_seen, listed."at") AS last_seen,
    list_sort(list_distinct(string_split(concat_ws(chr(10), p.exits, listed.exits), chr(10))), 'DESC') AS all_exits,
    nullif(array_to_string(all_exits[:{_MAX_EXITS}], chr(10)), '') AS exits,
    (p.function, p.function_from, p.workload, p.started, p.ended, p.exits, {_qualify("p", _LATEST_COLUMNS)}) AS before
FROM listed LEFT JOIN (SELECT * FROM placements WHERE cluster = $cluster) AS p ON p.uid = listed.uid
"""

_LIFETIME_COLUMNS = f"function, function_from, workload, started, ended, exits, {_LATEST_COLUMNS}"

# A name is reused only after its pod is gone, so a pod has ended by the time its successor starts.
_END_REPLACED_PODS = """
UPDATE placements SET ended = successors.started FROM (
    SELECT old.uid, min(lives.started) AS started
    FROM placements AS old JOIN lives ON lives.namespace = old.namespace AND lives.pod = old.pod
    WHERE old.cluster = $cluster AND lives.fresh AND lives.uid <> old.uid AND lives.started > old.started
    GROUP BY old.uid
) AS successors
WHERE cluster = $cluster AND placements.uid = successors.uid AND (ended IS NULL OR ended > successors.started)
"""


def merge_placements(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Update the stored lifetimes of pods from a collected Kubernetes pod list. Return the number of changes.

    If a list of all pods lacks a stored pod, its ``ended`` column is set to the time of the list, which is an upper
    bound. Its ``last_seen`` column remains the last time at which the pod was observed.
    """
    values: dict[str, object] = {"cluster": batch.cluster}
    con.execute(_MERGE_LIFETIMES, values)
    rows = execute_counting(
        con,
        f"""
        UPDATE placements SET {", ".join(f"{c} = lives.{c}" for c in _LIFETIME_COLUMNS.split(", "))},
            last_seen = lives.last_seen
        FROM lives WHERE placements.cluster = $cluster AND placements.uid = lives.uid AND NOT lives.fresh
            AND ({_qualify("lives", _LIFETIME_COLUMNS)}) IS DISTINCT FROM lives.before
        """,
        values,
    )
    con.execute(
        """
        UPDATE placements SET last_seen = lives.last_seen FROM lives
        WHERE placements.cluster = $cluster AND placements.uid = lives.uid AND placements.last_seen < lives.last_seen
        """,
        values,
    )
    rows += execute_counting(
        con,
        f"""
        INSERT INTO placements (cluster, uid, last_seen, {_LIFETIME_COLUMNS})
        SELECT $cluster, uid, last_seen, {_LIFETIME_COLUMNS} FROM lives WHERE fresh
        """,
        values,
    )
    if batch.complete:
        rows += execute_counting(
            con,
            """
            UPDATE placements SET ended = greatest($at, started)
            WHERE cluster = $cluster AND ended IS NULL AND last_seen < $at AND uid NOT IN (SELECT uid FROM listed)
                AND NOT EXISTS (
                    FROM unparsed AS s WHERE s.namespace = placements.namespace AND s.name = placements.pod
                )
            """,
            values | {"at": batch.at},
        )
    con.execute(_END_REPLACED_PODS, values)
    return rows


def merge_workflows(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Save the collected workflow definitions unless newer ones are stored. Return the number of changed rows."""
    values: dict[str, object] = {"cluster": batch.cluster, "at": batch.at}
    rows = execute_counting(
        con,
        """
        UPDATE workflows SET document = listed.document, seen = $at FROM listed
        WHERE workflows.cluster = $cluster AND workflows.seen <= $at AND workflows.namespace = listed.namespace
            AND workflows.workflow = listed.workflow AND workflows.document <> listed.document
        """,
        values,
    )
    rows += execute_counting(
        con,
        """
        INSERT INTO workflows
        SELECT $cluster, namespace, workflow, $at, document FROM listed
        ANTI JOIN (SELECT namespace, workflow FROM workflows WHERE cluster = $cluster) AS stored
            USING (namespace, workflow)
        WHERE NOT EXISTS (FROM workflows AS w WHERE w.cluster = $cluster AND w.seen > $at)
        """,
        values,
    )
    con.execute(
        """
        UPDATE workflows SET seen = $at FROM listed WHERE workflows.cluster = $cluster AND workflows.seen < $at
            AND workflows.namespace = listed.namespace AND workflows.workflow = listed.workflow
        """,
        values,
    )
    if batch.complete:
        rows += execute_counting(
            con,
            """
            DELETE FROM workflows WHERE cluster = $cluster AND seen <= $at
                AND NOT EXISTS (
                    FROM listed AS l WHERE l.namespace = workflows.namespace AND l.workflow = workflows.workflow
                ) AND NOT EXISTS (
                    FROM unparsed AS s WHERE s.namespace = workflows.namespace AND s.name = workflows.workflow
                )
            """,
            values,
        )
    return rows


_DECLARED_COLUMNS = ("cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s", "interference_class")


def merge_profiles(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Store the usage and the class that users declared per function and node type. Return the number of changes.

    A missing value does not overwrite a stored one, so the columns may come from several files.
    """
    merged = ", ".join(f"coalesce(l.{name}, d.{name}) AS {name}" for name in _DECLARED_COLUMNS)
    con.execute(
        f"""
        CREATE OR REPLACE TEMP TABLE other AS
        SELECT cluster, function, node_type, {merged}
        FROM (SELECT $cluster AS cluster, * FROM listed) AS l
        LEFT JOIN declared_profiles AS d USING (cluster, function, node_type)
        EXCEPT SELECT * EXCLUDE (seen) FROM declared_profiles
        """,
        {"cluster": batch.cluster},
    )
    con.execute(
        """
        DELETE FROM declared_profiles AS d USING other
        WHERE d.cluster = other.cluster AND d.function = other.function AND d.node_type = other.node_type
        """
    )
    changes = execute_counting(
        con, "INSERT INTO declared_profiles BY NAME SELECT *, ? AS seen FROM other", [batch.at]
    )
    con.execute(  # A function has one class for all node types.
        """
        UPDATE declared_profiles AS d SET interference_class = l.interference_class FROM listed AS l
        WHERE d.cluster = ? AND d.function = l.function AND d.interference_class <> l.interference_class
        """,
        [batch.cluster],
    )
    return changes


def merge_disks(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Replace a cluster's stored drives, volumes and claims with newly collected ones. Return the number of changes.

    Objects that could not be parsed are kept. A list that is older than the stored data changes nothing.
    """
    values: dict[str, object] = {"cluster": batch.cluster, "at": batch.at}
    [[newer]] = con.execute("SELECT count(*) FROM disks WHERE cluster = $cluster AND seen > $at", values).fetchall()
    if newer:
        return 0
    rows = execute_counting(
        con,
        """
        DELETE FROM disks WHERE cluster = $cluster AND NOT EXISTS (
            FROM listed AS l WHERE l.kind = disks.kind AND l.namespace = disks.namespace AND l.name = disks.name
                AND l.document = disks.document
        ) AND NOT EXISTS (FROM unparsed AS s WHERE s.namespace = disks.namespace AND s.name = disks.name)
        """,
        {"cluster": batch.cluster},
    )
    rows = max(
        rows,
        execute_counting(
            con,
            f"""
            INSERT INTO disks SELECT $cluster, {_DISK_KEYS}, $at, document FROM listed
            ANTI JOIN (SELECT {_DISK_KEYS} FROM disks WHERE cluster = $cluster) AS stored USING ({_DISK_KEYS})
            """,
            values,
        ),
    )
    con.execute("UPDATE disks SET seen = $at WHERE cluster = $cluster", values)
    return rows


def merge_workloads(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Insert or update workloads, and return the number that are new or changed.

    A missing selector or latency source does not overwrite a known one. Workloads that are not listed are kept until
    they expire, because their history is still in use.
    """
    values: dict[str, object] = {"cluster": batch.cluster}
    con.execute(
        """
        CREATE OR REPLACE TEMP TABLE merged AS
        SELECT l.workload, l.namespace, l.kind, l.name, coalesce(l."at" >= w."at", true) AS newer,
            CASE WHEN newer THEN coalesce(l.selector, w.selector) ELSE coalesce(w.selector, l.selector) END
                AS new_selector,
            CASE WHEN newer AND l.latency_source <> '' THEN l.latency_source
                ELSE coalesce(nullif(w.latency_source, ''), l.latency_source, '') END AS new_source,
            coalesce(
                CASE WHEN new_source = w.latency_source THEN w.slow_bucket END,
                CASE WHEN new_source = l.latency_source THEN l.slow_bucket END
            ) AS new_bucket,
            coalesce(
                CASE WHEN new_source = l.latency_source THEN l.request_mix END,
                CASE WHEN new_source = w.latency_source THEN w.request_mix END
            ) AS new_mix,
            greatest(l."at", w."at") AS "at",
            (new_selector, new_source) IS DISTINCT FROM (w.selector, w.latency_source) AS changed
        FROM listed AS l LEFT JOIN (FROM workloads WHERE cluster = $cluster) AS w ON w.workload = l.workload
        """,
        values,
    )
    con.execute(
        "DELETE FROM workloads WHERE cluster = $cluster AND workload IN (SELECT workload FROM merged)", values
    )
    con.execute(
        """
        INSERT INTO workloads
        SELECT $cluster, workload, namespace, kind, name, new_selector, new_source, "at", new_bucket, new_mix
        FROM merged
        """,
        values,
    )
    [[changed]] = con.execute("SELECT count(*) FROM merged WHERE changed").fetchall()
    return int(changed)


_CALL_VALUES = "seconds, address, calls, duration_s, is_confirmed"


def merge_calls(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Replace the calls of each listed caller and window, and return the number of rows that are new or changed.

    A later collection may resolve an address to another callee, and must not count the call under both names.
    """
    [[since, until]] = con.execute('SELECT min("time"), max("time") FROM listed').fetchall()
    values: dict[str, object] = {"cluster": batch.cluster, "since": since, "until": until}
    in_period = 'cluster = $cluster AND "time" BETWEEN $since AND $until'
    is_replaced = f"""
        {in_period} AND rowid IN (
            SELECT place FROM (SELECT rowid AS place, * FROM calls WHERE {in_period}) AS c
            SEMI JOIN listed USING (caller, "time")
            ANTI JOIN listed AS l ON l."time" = c."time" AND l.caller = c.caller AND l.callee = c.callee
                AND ({_qualify("l", _CALL_VALUES)}) IS NOT DISTINCT FROM ({_qualify("c", _CALL_VALUES)})
        )
    """
    keep_old_versions(con, "calls", is_replaced, values)
    con.execute(f"DELETE FROM calls WHERE {is_replaced}", values)
    return execute_counting(
        con,
        f"""
        INSERT INTO calls BY NAME SELECT $cluster AS cluster, * FROM listed
        ANTI JOIN (FROM calls WHERE {in_period}) AS stored USING ("time", caller, callee) ORDER BY "time"
        """,
        values,
    )


#: Merge function by `Batch.table`. Time series are merged in ranges by `RANGE_MERGES` instead.
MERGES: Mapping[str, Merge] = {
    "nodes": merge_nodes,
    "placements": merge_placements,
    "workflows": merge_workflows,
    "regions": regions.merge_regions,
    "profiles": merge_profiles,
    "disks": merge_disks,
    "logged_pods": activation_pods.merge_logged_pods,
    "workloads": merge_workloads,
    "calls": merge_calls,
}


@dataclass(frozen=True, slots=True)
class SampleRange:
    """A range of new usage samples or windows that is saved in one transaction.

    It is given by its first and last row ID in the temporary table of new rows, and by its first and last timestamp.
    """

    first: int
    last: int
    since: datetime
    until: datetime


def split_samples(con: DuckDBPyConnection, table: str) -> Iterator[SampleRange]:
    """Split the incoming rows of a time series table into ranges that fit in one transaction each."""
    time = _TIME_COLUMNS[table]
    ranges = con.execute(
        f"SELECT min(rowid), max(rowid), min({time}), max({time}) FROM listed GROUP BY rowid // ? ORDER BY 1",
        [SAMPLES_PER_TRANSACTION // (2 if table == "windows" else 1)],  # windows have twice as many columns
    ).fetchall()
    return (SampleRange(*row) for row in ranges)


def merge_samples(con: DuckDBPyConnection, batch: StagedBatch, part: SampleRange) -> int:
    """Insert or update one row range of the incoming resource usage samples, and return the number of changes."""
    rows = {"first": part.first, "last": part.last}
    con.execute(
        """
        CREATE OR REPLACE TEMP TABLE stored AS
        SELECT u.rowid AS place, part.rowid AS row, part.value AS value,
            u.value IS DISTINCT FROM part.value AS differs
        FROM usage AS u, listed AS part
        WHERE u.cluster = $cluster AND u."at" BETWEEN $since AND $until AND part.rowid BETWEEN $first AND $last
            AND u."at" = part."at" AND u.scope = part.scope AND u.metric = part.metric
            AND u.name = part.name AND u.namespace = part.namespace
        """,
        {"cluster": batch.cluster, "since": part.since, "until": part.until, **rows},
    )
    [[updated]] = con.execute("SELECT count(*) FROM stored WHERE differs").fetchall()
    if updated:
        differs = '"at" BETWEEN $since AND $until AND rowid IN (SELECT place FROM stored WHERE differs)'
        keep_old_versions(con, "usage", differs, {"since": part.since, "until": part.until})
        con.execute(
            "UPDATE usage SET value = stored.value, arrived = now() FROM stored"
            " WHERE stored.differs AND usage.rowid = stored.place"
        )
    return int(updated) + execute_counting(
        con,
        """
        INSERT INTO usage BY NAME
        SELECT $cluster AS cluster, scope, namespace, name, metric, "at", value FROM listed
        WHERE rowid BETWEEN $first AND $last AND rowid NOT IN (SELECT row FROM stored)
        """,
        {"cluster": batch.cluster, **rows},
    )


_WINDOW_VALUES = ", ".join(("seconds", "workload", "node", "node_type", "zone", *WINDOW_MEASUREMENTS))
_MERGED_MEASUREMENTS = ", ".join(
    f"coalesce(CASE WHEN isfinite(l.{name}) THEN l.{name} END, w.{name}) AS {name}" for name in WINDOW_MEASUREMENTS
)

# `place` is the row ID of the stored window, or NULL for a new one.
_CHANGED_WINDOWS = f"""
CREATE OR REPLACE TEMP TABLE changed AS SELECT * EXCLUDE (before) FROM (
    SELECT w.place, l."time", l.pod, l.seconds, l.workload, l.node,
        coalesce(nullif(l.node_type, ''), w.node_type, '') AS node_type,
        coalesce(nullif(l.zone, ''), w.zone, '') AS zone, {_MERGED_MEASUREMENTS},
        ({_qualify("w", _WINDOW_VALUES)}) AS before
    FROM (FROM listed WHERE rowid BETWEEN $first AND $last) AS l LEFT JOIN (
        SELECT rowid AS place, * FROM windows WHERE cluster = $cluster AND "time" BETWEEN $since AND $until
    ) AS w ON w.pod = l.pod AND w."time" = l."time"
) WHERE ({_WINDOW_VALUES}) IS DISTINCT FROM before
"""


def merge_windows(con: DuckDBPyConnection, batch: StagedBatch, part: SampleRange) -> int:
    """Insert or update one row range of the incoming windows, and return the number of changes.

    A missing measurement does not overwrite a stored one, so latency and usage may arrive in separate batches.
    """
    con.execute(
        _CHANGED_WINDOWS,
        {"cluster": batch.cluster, "first": part.first, "last": part.last, "since": part.since, "until": part.until},
    )
    is_replaced = '"time" BETWEEN $since AND $until AND rowid IN (SELECT place FROM changed)'
    period = {"since": part.since, "until": part.until}
    keep_old_versions(con, "windows", is_replaced, period)
    con.execute(f"DELETE FROM windows WHERE {is_replaced}", period)
    with single_threaded(con):
        return execute_counting(
            con,
            f"""
            INSERT INTO windows (cluster, "time", pod, {_WINDOW_VALUES}, collected)
            SELECT $cluster, "time", pod, {_WINDOW_VALUES}, $at FROM changed
            """,
            {"cluster": batch.cluster, "at": batch.at},
        )


#: Merge function for one range of rows, by `Batch.table`.
RANGE_MERGES: Mapping[str, Callable[[DuckDBPyConnection, StagedBatch, SampleRange], int]] = {
    "usage": merge_samples,
    "windows": merge_windows,
}
