"""Make imported pod placements and windows usable for attributing activations to nodes.

Collected pods carry their function in labels, and their usage comes as samples. Imported pods only name a workload,
and their usage comes as windows. This module translates both.
"""

from datetime import datetime, timedelta

import pyarrow as pa
from duckdb import DuckDBPyConnection

from pipeline.schemas import IMPORTED_UID_PREFIX

_IMPORTED = f"cluster = $cluster AND starts_with(uid, '{IMPORTED_UID_PREFIX}')"
_FUNCTION_POD_WINDOWS = f"""
FROM windows WHERE cluster = $cluster
    AND pod IN (SELECT pod FROM placements WHERE {_IMPORTED} AND function IS NOT NULL)
"""

#: A subquery for the usage samples of a cluster's pods, including those derived from the windows of imported function
#: pods. It has the columns namespace, name, metric, at and value, and the parameter ``$cluster``. A sample's time is
#: the end of its window. Windows do not separate directions, so all traffic counts as received or read.
POD_USAGE = f"""(
SELECT namespace, name, metric, "at", value FROM usage WHERE cluster = $cluster AND scope = 'pod'
UNION ALL BY NAME
UNPIVOT (
    SELECT '' AS namespace, pod AS name, "time" + to_microseconds(round(seconds * 1e6)::BIGINT) AS "at",
        cpu_cores, memory_bytes, throttled_ratio AS cpu_throttled,
        network_bytes_per_s AS network_receive_bytes_per_s, disk_bytes_per_s AS disk_read_bytes_per_s
    {_FUNCTION_POD_WINDOWS}
) ON COLUMNS(* EXCLUDE (namespace, name, "at")) INTO NAME metric VALUE value
)"""


def link_functions(con: DuckDBPyConnection, cluster: str) -> None:
    """Assign each imported pod to a function if its workload is the function of stored activations.

    Call this after every import, because activations and placements can be imported in either order.
    """
    values = {"cluster": cluster}
    con.execute(  # a corrected file may have changed the workload
        f"UPDATE placements SET function = NULL, function_from = NULL WHERE {_IMPORTED} AND function <> workload",
        values,
    )
    con.execute(
        f"""
        UPDATE placements SET function = workload, function_from = started WHERE {_IMPORTED} AND function IS NULL
            AND workload IN (SELECT DISTINCT function FROM activations WHERE cluster = $cluster)
        """,
        values,
    )


def add_node_types(con: DuckDBPyConnection, cluster: str, node_types: pa.Table, at: datetime) -> None:
    """Record the types of nodes that are only known from imported placements.

    `node_types` has the columns node, node_type and started, with one row per node. Each node gets a specification
    that ends at `at`, the time of the import. It gives past activations their node type, but the node is never
    recommended.
    """
    values = {"cluster": cluster, "at": at}
    con.register("typed", node_types)
    con.execute(
        f"""
        UPDATE node_specs AS s SET node_type = t.node_type, valid_from = least(valid_from, t.started), valid_to = $at
        FROM typed AS t WHERE {_IMPORTED} AND s.node = t.node
        """,
        values,
    )
    con.execute(
        f"""
        INSERT INTO node_specs BY NAME
        SELECT $cluster AS cluster, node, '{IMPORTED_UID_PREFIX}' || node AS uid, node_type,
            started AS valid_from, $at AS valid_to, true AS ready, true AS schedulable,
            0 AS gpu_count, '' AS gpu_model, '' AS disk_type, '[]' AS taints,
            '{{}}' AS labels, '{{}}' AS addresses, '{{}}' AS conditions, '{{}}' AS capacity, '{{}}' AS allocatable
        FROM typed WHERE node NOT IN (SELECT node FROM node_specs WHERE cluster = $cluster)
        """,
        values,
    )
    con.unregister("typed")


def read_usage_step(con: DuckDBPyConnection, cluster: str) -> timedelta | None:
    """Return the most common length of the windows of imported function pods, or None if there are none."""
    query = f"SELECT seconds {_FUNCTION_POD_WINDOWS} GROUP BY seconds ORDER BY count(*) DESC, seconds LIMIT 1"
    row = con.execute(query, {"cluster": cluster}).fetchone()
    return None if row is None else timedelta(seconds=row[0])


def has_changed_since(con: DuckDBPyConnection, cluster: str, since: datetime) -> bool:
    """Return whether placements, or windows of the pods in them, were imported after a given time."""
    query = f"""
    SELECT EXISTS (FROM placements WHERE {_IMPORTED} AND last_seen > $since) OR EXISTS (
        FROM windows WHERE cluster = $cluster AND collected > $since
            AND pod IN (SELECT pod FROM placements WHERE {_IMPORTED})
    )
    """
    [[changed]] = con.execute(query, {"cluster": cluster, "since": since}).fetchall()
    return bool(changed)
