"""How rows about Kubernetes objects and profiles meet what is stored: one merge for each table (usage: `samples`).

A merge reads the temporary table ``listed`` (the batch without double keys, the last row kept) and ``spared``
(objects that the list held and nobody could read: they are not gone), and is idempotent.

Samples of usage meet what is stored, some at a time: a large cluster brings six million in a collection.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store import queries, regions
from featurestore.store.database import Merge, StagedBatch, execute_counting
from pipeline.records import Batch
from pipeline.schemas import TABLES

#: Samples that one transaction writes at most: two whole row groups of DuckDB, which are
#: compressed as they come; what is less than one is compressed again with each transaction.
SAMPLES_PER_TRANSACTION = 245_760

#: How they stand in ``listed``: by time, so that of what is stored little is looked through, else as they came.
SAMPLE_ORDER = '"at", place'

SAMPLE_KEYS = 'scope, namespace, name, metric, "at"'


@dataclass(frozen=True, slots=True)
class SampleRange:
    """Rows *first* to *last* of ``listed``, whose times are *since* to *until*, all inclusive."""

    first: int
    last: int
    since: datetime
    until: datetime


def split_samples(con: DuckDBPyConnection) -> Iterator[SampleRange]:
    """Yield the ranges of ``listed``, which is in `ORDER`, that one transaction each takes."""
    found = con.execute(
        """
        SELECT min(rowid), max(rowid), min("at"), max("at") FROM listed
        GROUP BY rowid // ? ORDER BY 1
        """,
        [SAMPLES_PER_TRANSACTION],
    ).fetchall()
    return (SampleRange(*row) for row in found)


def merge_samples(con: DuckDBPyConnection, cluster: str, part: SampleRange) -> int:
    """Write *part* of ``listed``; a sample that is known with another value takes the new one.

    Return how many are new or have another value.
    """
    rows = {"first": part.first, "last": part.last}
    con.execute(
        """
        CREATE OR REPLACE TEMP TABLE known AS
        SELECT u.rowid AS place, part.rowid AS row, part.value AS value, u.value IS DISTINCT FROM part.value AS other
        FROM usage AS u, listed AS part
        WHERE u.cluster = $cluster AND u."at" BETWEEN $since AND $until AND part.rowid BETWEEN $first AND $last
            AND u."at" = part."at" AND u.scope = part.scope AND u.metric = part.metric
            AND u.name = part.name AND u.namespace = part.namespace
        """,
        {"cluster": cluster, "since": part.since, "until": part.until, **rows},
    )
    [[others]] = con.execute("SELECT count(*) FROM known WHERE other").fetchall()
    if others:
        con.execute("UPDATE usage SET value = known.value FROM known WHERE known.other AND usage.rowid = known.place")
    return int(others) + execute_counting(
        con,
        """
        INSERT INTO usage
        SELECT $cluster, scope, namespace, name, metric, "at", value FROM listed
        WHERE rowid BETWEEN $first AND $last AND rowid NOT IN (SELECT row FROM known)
        """,
        {"cluster": cluster, **rows},
    )


#: What makes two rows of a batch the same thing, by table.
_KEYS: Mapping[str, str] = {
    "nodes": "node",
    "usage": SAMPLE_KEYS,
    "placements": "uid",
    "workflows": "namespace, workflow",
    "regions": regions.REGION_KEYS,
    "profiles": "function, node_type",
    "disks": queries.DISK_KEYS,
}


def stage_batch(con: DuckDBPyConnection, batch: Batch) -> tuple[int, int]:
    """Put *batch* into ``listed`` and ``spared``; return the number of its rows and of unusable ones.

    Unusable are usage samples that are no finite number; the others stand in `samples.ORDER`.
    """
    con.register("given", _batch_rows(batch))
    keep, order = ("WHERE isfinite(value)", SAMPLE_ORDER) if batch.table == "usage" else ("", "place")
    keys = _KEYS[batch.table]
    # Almost never is anything there twice, and hashes are compared in no time.
    [[twice]] = con.execute(f"SELECT count(*) > count(DISTINCT hash({keys})) FROM given {keep}").fetchall()
    last = f"QUALIFY row_number() OVER (PARTITION BY {keys} ORDER BY place DESC) = 1" if twice else ""
    con.execute(
        f"""
        CREATE OR REPLACE TEMP TABLE listed AS
        SELECT * EXCLUDE (place) FROM (SELECT *, row_number() OVER () AS place FROM given) {keep} {last}
        ORDER BY {order}
        """
    )
    [[usable]] = con.execute(f"SELECT count(*) FROM given {keep}").fetchall()
    con.unregister("given")
    con.register("names", _split_object_names(refusal.what for refusal in batch.rejected))
    con.execute("CREATE OR REPLACE TEMP TABLE spared AS SELECT DISTINCT * FROM names")
    con.unregister("names")
    [[listed]] = con.execute("SELECT count(*) FROM listed").fetchall()
    return listed, (batch.rows.num_rows if batch.rows is not None else 0) - usable


def _batch_rows(batch: Batch) -> pa.Table:
    schema = TABLES[batch.table]
    return schema.empty_table() if batch.rows is None else batch.rows.select(schema.names).cast(schema)


def _split_object_names(what: Iterable[str]) -> pa.Table:
    """Take apart ``plural/name`` and ``plural/namespace/name``, as collectors name what they refuse."""
    parts = [one.split("/") for one in what]
    pairs = [(part[1] if len(part) > 2 else "", part[-1]) for part in parts]
    return pa.table(
        {"namespace": [pair[0] for pair in pairs], "name": [pair[1] for pair in pairs]},
        schema=pa.schema([("namespace", pa.string()), ("name", pa.string())]),
    )


_NODE_COLUMNS = (
    "uid, node_type, ready, schedulable, cpu_cores, memory_bytes, pods, gpu_count, gpu_model, disk_type,"
    " network_bytes_per_s, labels, taints, addresses, conditions, capacity, allocatable, kernel"
)


def merge_nodes(con: DuckDBPyConnection, listed: StagedBatch) -> int:
    """Close the row of each node whose facts changed or that is gone, and open one for what it is now.

    A list that is older than what is stored changes nothing.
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
        [listed.cluster],
    )
    values: dict[str, object] = {"cluster": listed.cluster}
    con.execute(
        """
        UPDATE node_specs SET valid_to = moved."at" FROM moved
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
    if listed.complete:
        rows += execute_counting(
            con,
            """
            UPDATE node_specs SET valid_to = $at
            WHERE cluster = $cluster AND valid_to IS NULL AND valid_from < $at
                AND node NOT IN (SELECT node FROM listed) AND node NOT IN (SELECT name FROM spared)
            """,
            values | {"at": listed.at},
        )
    return rows


def _qualify(table: str, columns: str) -> str:
    return ", ".join(f"{table}.{column}" for column in columns.split(", "))


_LATEST_COLUMNS = (
    "namespace, pod, node, phase, cpu_limit_cores, memory_limit_bytes, cpu_request_cores, memory_request_bytes,"
    " other_requests, labels"
)

# A pod belongs to one function for life, and the function is remembered when a later list does not show it.
# function_from: when a watch saw its label come, its start where the name said it from the start, else the last time
# it was seen without, else its start. ended: as stated for a terminal pod, or for one whose deletion a watch saw; a
# pod that is seen alive again was not gone.
_MERGE_LIFETIMES = f"""
CREATE OR REPLACE TEMP TABLE lives AS
SELECT listed.uid, p.uid IS NULL AS fresh, coalesce(listed."at" >= p.last_seen, true) AS newer,
    {", ".join(f"CASE WHEN newer THEN listed.{c} ELSE p.{c} END AS {c}" for c in _LATEST_COLUMNS.split(", "))},
    coalesce(p.function, listed.function) AS function,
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
    (p.function, p.function_from, p.started, p.ended, {_qualify("p", _LATEST_COLUMNS)}) AS before
FROM listed LEFT JOIN (SELECT * FROM placements WHERE cluster = $cluster) AS p ON p.uid = listed.uid
"""

_LIFETIME_COLUMNS = f"function, function_from, started, ended, {_LATEST_COLUMNS}"


def merge_placements(con: DuckDBPyConnection, listed: StagedBatch) -> int:
    """Write what a list says about the lives of pods, one row a pod.

    A pod that a whole list lacks ended by then: *ended* is the time of the list, an upper bound, and *last_seen*
    keeps the last time it was confirmed.
    """
    values: dict[str, object] = {"cluster": listed.cluster}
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
    if listed.complete:
        rows += execute_counting(
            con,
            """
            UPDATE placements SET ended = greatest($at, started)
            WHERE cluster = $cluster AND ended IS NULL AND last_seen < $at AND uid NOT IN (SELECT uid FROM listed)
                AND NOT EXISTS (FROM spared AS s WHERE s.namespace = placements.namespace AND s.name = placements.pod)
            """,
            values | {"at": listed.at},
        )
    return rows


def merge_workflows(con: DuckDBPyConnection, listed: StagedBatch) -> int:
    """Keep the workflows as they were last listed; a list older than what is stored changes nothing."""
    values: dict[str, object] = {"cluster": listed.cluster, "at": listed.at}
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
        ANTI JOIN (SELECT namespace, workflow FROM workflows WHERE cluster = $cluster) AS known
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
    if listed.complete:
        rows += execute_counting(
            con,
            """
            DELETE FROM workflows WHERE cluster = $cluster AND seen <= $at
                AND NOT EXISTS (
                    FROM listed AS l WHERE l.namespace = workflows.namespace AND l.workflow = workflows.workflow
                ) AND NOT EXISTS (
                    FROM spared AS s WHERE s.namespace = workflows.namespace AND s.name = workflows.workflow
                )
            """,
            values,
        )
    return rows


def merge_profiles(con: DuckDBPyConnection, listed: StagedBatch) -> int:
    """Write declared profiles; the last one given for a function and node type stands."""
    amounts = "cpu_cores, memory_bytes, network_bytes_per_s, disk_bytes_per_s"
    con.execute(
        f"""
        CREATE OR REPLACE TEMP TABLE other AS SELECT listed.* FROM listed WHERE NOT EXISTS (
            FROM declared_profiles AS d
            WHERE d.cluster = $cluster AND d.function = listed.function AND d.node_type = listed.node_type
                AND ({_qualify("d", amounts)}) IS NOT DISTINCT FROM ({_qualify("listed", amounts)}))
        """,
        {"cluster": listed.cluster},
    )
    con.execute(
        """
        DELETE FROM declared_profiles USING other WHERE declared_profiles.cluster = $cluster
            AND declared_profiles.function = other.function AND declared_profiles.node_type = other.node_type
        """,
        {"cluster": listed.cluster},
    )
    return execute_counting(
        con,
        f"INSERT INTO declared_profiles SELECT $cluster, function, node_type, {amounts}, $at FROM other",
        {"cluster": listed.cluster, "at": listed.at},
    )


#: By the name of the batch's table; samples of usage are written in parts.
MERGES: Mapping[str, Merge] = {
    "nodes": merge_nodes,
    "placements": merge_placements,
    "workflows": merge_workflows,
    "regions": regions.merge_regions,
    "profiles": merge_profiles,
    "disks": queries.merge_disks,
}
