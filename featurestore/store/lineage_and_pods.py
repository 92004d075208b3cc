"""Queries for the activations' context: their lineage, their logged pods, and the pods that are not functions."""

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.schemas import LINEAGE, OTHER_PODS
from featurestore.store.database import StagedBatch, execute_counting
from featurestore.store.queries import query_arrow
from pipeline.records import Period

# The newest 200,000 links are enough to know a cluster's workflows. A few stray calls do not relate two functions.
# Some tracers record a root as its own parent, which is not a call.
_LINEAGE = """
WITH children AS MATERIALIZED (
    SELECT activation_id, function, parent_id, "start" FROM activations
    WHERE cluster = $cluster AND parent_id <> activation_id ORDER BY "start" DESC, activation_id LIMIT 200000
), recent AS MATERIALIZED (
    SELECT activation_id, function, parent_id FROM activations WHERE cluster = $cluster
        AND "start" >= (SELECT min("start") - INTERVAL 1 HOUR FROM children)
        AND "start" <= (SELECT max("start") FROM children)
), branches AS (
    SELECT parent_id, function, count(*) AS n FROM children GROUP BY ALL
), calls AS (
    SELECT c.function AS callee, p.function AS caller, p.parent_id
    FROM children AS c JOIN recent AS p ON p.activation_id = c.parent_id
), links AS (
    SELECT caller AS first, callee AS second, true AS is_call FROM calls
    UNION ALL SELECT g.function, callee, true FROM calls JOIN recent AS g ON g.activation_id = calls.parent_id
    UNION ALL SELECT a.function, b.function, false FROM branches AS a JOIN branches AS b USING (parent_id)
        WHERE a.function < b.function OR (a.function = b.function AND a.n > 1)
), totals AS (
    SELECT function, count(*) AS n FROM recent GROUP BY ALL
)
SELECT first, second, is_call
FROM links JOIN totals AS a ON a.function = first JOIN totals AS b ON b.function = second
GROUP BY ALL HAVING count(*) >= greatest(3, 0.02 * min(least(a.n, b.n))) ORDER BY ALL
"""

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


def read_lineage(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Return the pairs of functions that ``parent_id`` relates: up to two calls apart, or with the same parent."""
    if not con.execute("FROM activations WHERE cluster = ? AND parent_id IS NOT NULL LIMIT 1", [cluster]).fetchall():
        return LINEAGE.empty_table()
    return query_arrow(con, _LINEAGE, {"cluster": cluster})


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
