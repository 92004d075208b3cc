"""Connect the pods that ran traced functions with their nodes, their workloads and their usage.

Spans only suggest a pod's workload. Its placement or its windows confirm it. Those that were collected are named with
a namespace, and those that were imported may lack it.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from duckdb import DuckDBPyConnection

from featurestore.records.subjects import PLATFORM_LABELS, Subjects, Tenure, decide_subjects, map_imported_names
from pipeline.objects.workloads import KINDS

#: Replaces the relation ``a`` of activations by one in which a span's pod has the node of its placement. A name can
#: pass to a pod on another node, and the clocks of the kubelet and the API server may differ.
WITH_PLACED_NODES: Final = """
SELECT a.* REPLACE (coalesce(a.node, placed.node) AS node) FROM a LEFT JOIN (
    SELECT activation_id, arg_max(p.node, (p.started <= a."start", p.started)) AS node
    FROM a JOIN traced_pods AS t ON t.cluster = $cluster AND t.function = a.function AND t.pod = a.pod AND t.node = ''
    JOIN placements AS p ON p.cluster = $cluster AND p.pod = a.pod
    WHERE a.node IS NULL AND (t.namespace = '' OR p.namespace IN ('', t.namespace))
        AND a."start" + INTERVAL 1 MINUTE >= p.started
        AND a."start" - INTERVAL 1 MINUTE <= coalesce(p.ended, a."start")
    GROUP BY activation_id HAVING count(DISTINCT p.namespace) = 1
) AS placed USING (activation_id)
"""

#: A subquery for the workload of each function's pods. If the spans leave it open, it is the only workload that is
#: known to run the function. Without such a workload, the function stands for it.
_ALL_POD_OWNERS: Final = """(
SELECT cluster, function, pod, first_start, last_end,
    coalesce(workload, if(count(DISTINCT workload) OVER own = 1, min(workload) OVER own, function)) AS workload
FROM (
    SELECT cluster, function, pod, max(workload) AS workload, min(first_start) AS first_start,
        max(last_end) AS last_end
    FROM traced_pods GROUP BY ALL
) WINDOW own AS (PARTITION BY cluster, function)
)"""
_POD_OWNERS: Final = f"(SELECT * EXCLUDE (cluster) FROM {_ALL_POD_OWNERS} WHERE cluster = $cluster)"

#: A subquery for the workload that ran each traced function last. It is the subject of the function's latest run.
LATEST_OWNERS: Final = f"""(
SELECT cluster, function, arg_max(workload, (last_end, workload)) AS owner FROM {_ALL_POD_OWNERS} GROUP BY ALL
)"""

#: A subquery for the rows of a `table` of activations in [$since, $until). The further column ``owner`` has the
#: subject of each run.
OWNED_RUNS: Final = f"""(
SELECT a.*, coalesce(t.workload, a.function) AS owner FROM {{table}} AS a
LEFT JOIN {_POD_OWNERS} AS t ON t.function = a.function AND t.pod = coalesce(a.pod, '')
WHERE a.cluster = $cluster AND a."start" >= $since AND a."start" < $until
)"""

#: A subquery for the amount by which each function's median exceeds the mean of its workload's medians.
_EXCESS_MEDIANS: Final = f"""(
SELECT function, workload AS owner,
    p50_ms - sum(p50_ms * activations) OVER own / sum(activations) OVER own AS excess_ms
FROM (SELECT DISTINCT function, workload FROM {_POD_OWNERS}) JOIN function_profiles USING (function)
WHERE cluster = $cluster AND node_type = '' AND activations > 0 AND p50_ms IS NOT NULL
    AND model = (SELECT max(model) FROM function_profiles WHERE cluster = $cluster)
WINDOW own AS (PARTITION BY workload) QUALIFY count(*) OVER own > 1
)"""

#: Like `OWNED_RUNS` for ``activation_usage``, with further columns. A workload's hour has one source of loss, so
#: ``has_metric`` marks the traced runs in the hours for which the windows have their workload's latency.
#: ``adjusted_ms`` is the latency that a typical run of the workload would have had with the same delay, so that more
#: runs of a long task are no slowdown.
MEASURED_RUNS: Final = f"""(
SELECT r.*, m.workload IS NOT NULL AND owner <> function AS has_metric,
    if(excess_ms IS NULL OR latency_ms IS NULL, latency_ms, greatest(latency_ms - excess_ms, 0.001)) AS adjusted_ms,
    excess_ms IS NOT NULL AS is_adjusted
FROM {OWNED_RUNS.format(table="activation_usage")} AS r LEFT JOIN {_EXCESS_MEDIANS} USING (function, owner)
LEFT JOIN (
    SELECT DISTINCT workload, epoch_us("time") // 3600000000 AS hour FROM windows
    WHERE cluster = $cluster AND "time" > $since - INTERVAL 1 HOUR AND "time" < $until + INTERVAL 1 HOUR
        AND workload IN (SELECT workload FROM traced_pods WHERE cluster = $cluster)
        AND requests > 0 AND latency_sum_s IS NOT NULL
) AS m ON m.workload = owner AND m.hour = epoch_us(r."start") // 3600000000
)"""

#: A subquery for the pods whose whole usage belongs to one traced function, with the columns of placements that
#: the function model reads.
SINGLE_FUNCTION_PODS: Final = """(
SELECT 'traces:' || concat_ws('/', namespace, pod, max(t.node)) AS uid, namespace, pod, max(t.function) AS function,
    coalesce(nullif(max(t.node), ''), max(placed_node)) AS node, min(first_start) AS started, max(last_end) AS ended
FROM traced_pods AS t LEFT JOIN (
    SELECT namespace, pod, if(min(node) = max(node), min(node), NULL) AS placed_node FROM placements
    WHERE cluster = $cluster GROUP BY ALL
) USING (namespace, pod)
WHERE cluster = $cluster AND pod <> '' GROUP BY namespace, pod
HAVING min(t.function) = max(t.function) AND min(t.node) = max(t.node)
    AND coalesce(nullif(max(t.node), ''), max(placed_node)) IS NOT NULL
)"""

# A span cannot name a workload of another namespace. Without a namespace, the pod's name must be unique.
_CONFIRM: Final = """
UPDATE traced_pods AS t SET workload = known.workload, is_confirmed = true FROM (
    SELECT u.namespace, u.pod, min(k.workload) AS workload
    FROM (SELECT DISTINCT namespace, pod FROM traced_pods WHERE cluster = $cluster AND NOT is_confirmed) AS u
    JOIN ({pods}) AS k USING (pod)
    WHERE k.workload IS NOT NULL AND (u.namespace = '' OR starts_with(k.workload, u.namespace || '/'))
    GROUP BY ALL HAVING min(k.workload) = max(k.workload)
) AS known WHERE t.cluster = $cluster AND t.namespace = known.namespace AND t.pod = known.pod AND NOT is_confirmed
"""
_PLACED_PODS: Final = "SELECT pod, workload FROM placements WHERE cluster = $cluster"
_MEASURED_PODS: Final = """
SELECT split_part(pod, '/', -1) AS pod, workload FROM (
    SELECT DISTINCT pod, workload FROM windows WHERE cluster = $cluster AND "time" >= $since
)
"""
# A bare pod is no owner, and a pod whose workload is the function itself needs none.
_LINK_TABLE_RUNS: Final = f"""
MERGE INTO traced_pods AS t USING (
    SELECT $cluster AS cluster, function, pod, coalesce(node, '') AS node, namespace, workload,
        min("start") AS first_start, max(coalesce("end", "start")) AS last_end, count(*) AS runs,
        max(collected) AS collected, true AS is_confirmed
    FROM activations JOIN (
        SELECT pod, min(namespace) AS namespace, min(workload) AS workload FROM placements WHERE cluster = $cluster
        GROUP BY pod HAVING count(DISTINCT workload) = 1 AND count(function) = 0
    ) USING (pod)
    WHERE cluster = $cluster AND is_tail_sampled IS NULL AND NOT composite AND workload <> function
        AND workload LIKE '%/%/%' AND split_part(workload, '/', 2) IN {sorted(KINDS.keys() - {"pod"})}
    GROUP BY ALL
) AS n USING (cluster, function, pod, node)
WHEN MATCHED THEN UPDATE SET workload = n.workload, first_start = least(t.first_start, n.first_start),
    last_end = greatest(t.last_end, n.last_end), collected = greatest(t.collected, n.collected)
WHEN NOT MATCHED THEN INSERT BY NAME
"""
_TENURES: Final = f"""
SELECT function, workload, min(first_start), max(last_end) FROM (
    FROM {_POD_OWNERS} UNION ALL BY NAME
    SELECT function, function AS workload, started AS first_start, greatest(started, ended, last_seen) AS last_end
    FROM placements WHERE cluster = $cluster AND function IS NOT NULL AND pod NOT IN (
        SELECT pod FROM traced_pods WHERE cluster = $cluster AND function = placements.function
    )
) GROUP BY ALL
"""
_WORKLOADS: Final = f"""
SELECT workload, bool_or(list_has_any(json_keys(labels), {list(PLATFORM_LABELS)})) FROM (
    SELECT DISTINCT workload, labels FROM placements WHERE cluster = $cluster AND function IS NULL
    UNION ALL SELECT workload, NULL FROM workloads WHERE cluster = $cluster
    UNION ALL SELECT workload, NULL FROM workload_profiles WHERE cluster = $cluster
) WHERE workload LIKE '%/%/%' GROUP BY workload
"""
_DECLARED: Final = """
SELECT function FROM declared_profiles WHERE cluster = $cluster
EXCEPT SELECT function FROM placements WHERE cluster = $cluster
EXCEPT SELECT function FROM function_profiles WHERE cluster = $cluster AND activations > 0
EXCEPT SELECT DISTINCT function FROM activations WHERE cluster = $cluster
"""


def confirm_workloads(con: DuckDBPyConnection, cluster: str) -> None:
    """Give the traced pods the workload of their placements or windows. Call it whenever any of the three arrive."""
    query = "SELECT min(first_start) FROM traced_pods WHERE cluster = ? AND pod <> '' AND NOT is_confirmed"
    [[first]] = con.execute(query, [cluster]).fetchall()
    if first is not None:
        con.execute(_CONFIRM.format(pods=_PLACED_PODS), {"cluster": cluster})
        con.execute(_CONFIRM.format(pods=_MEASURED_PODS), {"cluster": cluster, "since": first - timedelta(hours=1)})


def link_table_runs(con: DuckDBPyConnection, cluster: str) -> None:
    """Record the pods of the runs that came from a table, if their placements name a workload.

    Their functions then belong to that workload, as traced ones do. Call it after every import.
    """
    con.execute(_LINK_TABLE_RUNS, {"cluster": cluster})


def load_subjects(con: DuckDBPyConnection, cluster: str) -> Subjects:
    """Apply `decide_subjects` to a cluster's stored pods and profiles."""
    values = {"cluster": cluster}
    tenures = [Tenure(*row) for row in con.execute(_TENURES, values).fetchall()]
    is_labelled = dict(con.execute(_WORKLOADS, values).fetchall())
    labelled = [workload for workload, has_label in is_labelled.items() if has_label]
    return decide_subjects(tenures, labelled, _list_declared(con, cluster), is_labelled)


def find_imported_functions(con: DuckDBPyConnection, cluster: str) -> Mapping[str, str]:
    """Apply `map_imported_names` to a cluster's imported profiles."""
    if not has_traced_pods(con, cluster) or not (declared := _list_declared(con, cluster)):
        return {}
    query = "SELECT function FROM declared_profiles WHERE cluster = ?"
    imported_names = {name for (name,) in con.execute(query, [cluster]).fetchall()}
    workloads = [workload for workload, _ in con.execute(_WORKLOADS, {"cluster": cluster}).fetchall()]
    return map_imported_names(declared, load_subjects(con, cluster), workloads, imported_names)


def _list_declared(con: DuckDBPyConnection, cluster: str) -> list[str]:
    if not con.execute("FROM declared_profiles WHERE cluster = ? LIMIT 1", [cluster]).fetchall():
        return []
    return [name for (name,) in con.execute(_DECLARED, {"cluster": cluster}).fetchall()]


def has_traced_pods(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether any function of a cluster is known from traces."""
    return bool(con.execute("FROM traced_pods WHERE cluster = ? LIMIT 1", [cluster]).fetchall())
