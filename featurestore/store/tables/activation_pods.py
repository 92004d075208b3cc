"""Queries for the activations' context: their logged pods, and the pods that are not functions."""

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.schemas import OTHER_PODS
from featurestore.store.engine.database import StagedBatch, execute_counting
from featurestore.store.tables.queries import query_arrow
from pipeline.function_names import name_unidentified
from pipeline.records import Period

#: A subquery for the logged pods between ``$since`` and ``$until``, each with the node, UID and function of its
#: placement, or nulls. Names repeat after an invoker restarts, so the placement that is nearest in time counts. A pod
#: that the API server has listed before and after the time is certain. Otherwise, the lifetimes are estimates, and no
#: namesake on another node may be near. Namesakes with an ordinary workload are imitations.
LOGGED_PODS = f"""(
SELECT activation_id, pod, coalesce(invoker_node, placement.node) AS node, placement.uid, placement.function FROM (
    SELECT activation_id, pod, invoker_node, CASE
        WHEN bool_or(is_certain)
            OR min(node) FILTER (distance_s < 30) IS NOT DISTINCT FROM max(node) FILTER (distance_s < 30)
        THEN arg_min(struct_pack(node, uid, function), (NOT is_certain, distance_s, -epoch(started)))
    END AS placement
    FROM (
        SELECT l.activation_id, l.pod, l.node AS invoker_node, p.node, p.uid, p.function, p.started,
            greatest(0, epoch(p.started) - epoch(l."at"), epoch(l."at") - epoch(p.ended)) AS distance_s,
            distance_s = 0 AND (l."at" < p.last_seen OR p.ended IS NULL) AS is_certain
        FROM logged_pods AS l LEFT JOIN (
            FROM placements WHERE cluster = $cluster AND (
                function IS NOT NULL OR workload = namespace || '{name_unidentified("")}'
                OR NOT starts_with(coalesce(workload, ''), namespace || '/')
            )
        ) AS p ON p.pod = l.pod AND p.started <= l."at" + INTERVAL 5 MINUTE
            AND coalesce(p.ended, l."at") >= l."at" - INTERVAL 5 MINUTE
        WHERE l.cluster = $cluster AND l."at" >= $since - INTERVAL 10 MINUTE AND l."at" < $until + INTERVAL 10 MINUTE
    ) GROUP BY activation_id, pod, invoker_node
))"""


def read_other_pods(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    """Return the usage windows that start in a time range and belong to pods that never served a function."""
    return query_arrow(
        con,
        f"""
        SELECT {", ".join(f'"{name}"' for name in OTHER_PODS.names)} FROM windows
        WHERE cluster = $cluster AND "time" >= $since AND "time" < $until AND pod NOT IN (
            SELECT if(namespace = '', pod, namespace || '/' || pod) FROM placements
            WHERE cluster = $cluster AND function IS NOT NULL
        ) AND workload NOT IN (
            SELECT workload FROM traced_pods
            WHERE cluster = $cluster AND workload IS NOT NULL AND first_start < $until AND last_end >= $since
        )
        """,
        {"cluster": cluster, "since": span.since, "until": span.until},
    )


def has_logged_pods(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether any invoker logs were collected or imported for a cluster."""
    return bool(con.execute("FROM logged_pods WHERE cluster = ? LIMIT 1", [cluster]).fetchall())


def count_unmatched_pods(con: DuckDBPyConnection, cluster: str, span: Period) -> int:
    """Count the logged activations in a time range whose pod matches no recorded placement."""
    values = {"cluster": cluster, "since": span.since, "until": span.until}
    [[count]] = con.execute(f"SELECT count(*) FROM {LOGGED_PODS} WHERE node IS NULL", values).fetchall()
    return int(count)


def count_cold_starts_and_pods(con: DuckDBPyConnection, cluster: str, span: Period) -> tuple[int, int]:
    """Count the cold starts without a recorded node in a time range, and the recorded pods of their functions."""
    query = """
    WITH cold AS (
        SELECT function FROM activations WHERE cluster = $cluster AND "start" >= $since AND "start" < $until
            AND init_ms > 0 AND node IS NULL AND NOT composite
    )
    SELECT (SELECT count(*) FROM cold), count(*) FROM placements WHERE cluster = $cluster AND function IN (FROM cold)
        AND started < $until AND coalesce(ended, $since) >= $since
    """
    [[cold_starts, pods]] = con.execute(
        query, {"cluster": cluster, "since": span.since, "until": span.until}
    ).fetchall()
    return int(cold_starts), int(pods)


def merge_logged_pods(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Insert the logged pods of the table ``listed`` that are not stored yet, and return their number."""
    return execute_counting(
        con,
        """
        INSERT INTO logged_pods BY NAME SELECT $cluster AS cluster, $at AS collected, * FROM listed ANTI JOIN (
            SELECT activation_id FROM logged_pods
            WHERE cluster = $cluster AND "at" >= (SELECT min("at") - INTERVAL 1 HOUR FROM listed)
        ) USING (activation_id)
        """,
        {"cluster": batch.cluster, "at": batch.at},
    )
