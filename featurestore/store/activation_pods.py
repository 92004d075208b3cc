"""Queries for the activations' context: their logged pods, and the pods that are not functions."""

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.schemas import OTHER_PODS
from featurestore.store.database import StagedBatch, execute_counting
from featurestore.store.queries import query_arrow
from pipeline.records import Period

#: A subquery for the logged pods between ``$since`` and ``$until``, each with its node. The node is null if no
#: recorded placement has that name at that time. The margins allow for different clocks.
LOGGED_PODS = """(
SELECT l.activation_id, l.pod, coalesce(l.node, arg_max(p.node, p.started)) AS node,
    arg_max(p.function, p.started) AS function
FROM logged_pods AS l LEFT JOIN placements AS p ON p.cluster = l.cluster AND p.pod = l.pod
    AND p.started <= l."at" + INTERVAL 5 MINUTE AND coalesce(p.ended, l."at") >= l."at" - INTERVAL 5 MINUTE
WHERE l.cluster = $cluster AND l."at" >= $since - INTERVAL 10 MINUTE AND l."at" < $until + INTERVAL 10 MINUTE
GROUP BY l.activation_id, l.pod, l.node
)"""


def read_other_pods(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    """Return the usage windows that start in a time range and belong to pods that never served a function."""
    return query_arrow(
        con,
        f"""
        SELECT {", ".join(f'"{name}"' for name in OTHER_PODS.names)} FROM windows
        WHERE cluster = $cluster AND "time" >= $since AND "time" < $until AND pod NOT IN (
            SELECT if(namespace = '', pod, namespace || '/' || pod) FROM placements
            WHERE cluster = $cluster AND function IS NOT NULL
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
