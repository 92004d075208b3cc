"""Make windows and imported placements usable for attributing activations to nodes.

Imported pods only name a workload, which is matched to a function. The windows of function pods become usage samples
with one common step: the longest window length. Collected windows are merged to at least a minute, because cAdvisor's
irregular samples blur shorter ones.
"""

from datetime import datetime, timedelta

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.tables.arrivals import keep_old_versions
from featurestore.store.tables.traced_pods import SINGLE_FUNCTION_PODS, link_table_runs
from pipeline.objects.workloads import group_run_names
from pipeline.schemas import IMPORTED_UID_PREFIX

_IMPORTED = f"cluster = $cluster AND starts_with(uid, '{IMPORTED_UID_PREFIX}')"
#: A subquery for the windows of a cluster's function pods, with the pod's `namespace` and `name`.
FUNCTION_POD_WINDOWS = f"""(
FROM windows JOIN (
    SELECT DISTINCT namespace, pod AS name, if(namespace = '', pod, namespace || '/' || pod) AS pod
    FROM placements WHERE cluster = $cluster AND function IS NOT NULL
    UNION SELECT namespace, pod, unnest([pod, namespace || '/' || pod]) FROM {SINGLE_FUNCTION_PODS}
) USING (pod) WHERE cluster = $cluster
)"""
_STEP = f"SELECT max(if(namespace = '', seconds, seconds * ceil(60 / seconds))) AS step FROM {FUNCTION_POD_WINDOWS}"

#: A subquery for the usage samples of a cluster's function pods in [$since, $until). It has the columns namespace,
#: name, metric, at and value. A sample is the mean over the step that ends at its time, so a pod that ran for half of
#: the step has half of its rates. Windows do not separate directions, so all traffic counts as received or read.
POD_USAGE = f"""(
SELECT namespace, name, metric, "at", avg(value) * if(
    metric IN ('memory_bytes', 'cpu_throttled', 'memory_pressure'), 1,
    least(1, (epoch(max("time") - min("time")) + max(seconds)) / step)
) AS value
FROM (
    UNPIVOT (
        SELECT namespace, name, "time", seconds, step,
            if(seconds = step, "time" + to_seconds(step), to_timestamp((floor(epoch("time") / step) + 1) * step))
                AS "at",
            cpu_cores, memory_bytes, throttled_ratio AS cpu_throttled, memory_pressure,
            network_bytes_per_s AS network_receive_bytes_per_s, disk_bytes_per_s AS disk_read_bytes_per_s
        FROM {FUNCTION_POD_WINDOWS}, ({_STEP})
        WHERE "at" >= $since AND "at" < $until
            AND "at" <= (SELECT max("time" + to_seconds(seconds)) FROM windows WHERE cluster = $cluster)
    ) ON COLUMNS(* EXCLUDE (namespace, name, "time", seconds, step, "at")) INTO NAME metric VALUE value
) GROUP BY namespace, name, metric, "at", step
)"""

_IS_MISNAMED = """
cluster = $cluster AND workload = $imported
    AND NOT EXISTS (FROM activations WHERE cluster = $cluster AND function = $imported)
"""


def link_functions(con: DuckDBPyConnection, cluster: str) -> None:
    """Assign each imported pod to a function if its workload is the function of stored activations.

    Call this after every import, because activations and placements can be imported in either order.
    """
    values = {"cluster": cluster}
    # An import cannot tell an OpenWhisk package from a kind, and has respelled both.
    query = "SELECT DISTINCT function FROM activations WHERE cluster = $cluster AND function LIKE '%/%/%'"
    for [function] in con.execute(query, values).fetchall():
        if group_run_names(function) == function:
            continue
        imported = values | {"imported": group_run_names(function)}
        names = imported | {"function": function}
        keep_old_versions(con, "windows", _IS_MISNAMED, imported)
        con.execute(f"UPDATE windows SET workload = $function, arrived = now() WHERE {_IS_MISNAMED}", names)
        con.execute(f"UPDATE placements SET workload = $function WHERE {_IS_MISNAMED}", names)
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
    link_table_runs(con, cluster)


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
    """Return the step of the samples in `POD_USAGE`, or None if no function pod has windows."""
    [[step]] = con.execute(_STEP, {"cluster": cluster}).fetchall()
    return None if step is None else timedelta(seconds=step)
