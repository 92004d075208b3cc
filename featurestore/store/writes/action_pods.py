"""Combine what the sources say about OpenWhisk's action pods, so that all readers of the store agree.

Pod lists, usage, activations and the invoker's log arrive separately and in any order. `reconcile` adds the pods that
lived between two lists, and writes each pod's function to ``placements`` and ``windows``.
"""

import json
from collections.abc import Collection
from datetime import UTC, datetime
from typing import Any, Final

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.tables import queries
from featurestore.store.tables.activation_pods import LOGGED_PODS
from featurestore.store.tables.arrivals import keep_old_versions
from pipeline.function_names import ACTION_POD_PATTERN, FunctionIndex, is_prewarm_pod, name_unidentified
from pipeline.schemas import TIME, make_schema

#: The prefix of the UID of a pod that is only known from its usage.
_RECOVERED: Final = "usage:"
#: cAdvisor reports a pod about this long after it has started or ended.
_DELAY: Final = "INTERVAL 30 SECOND"
_UNIDENTIFIED: Final = f"namespace || '{name_unidentified('')}'"
_END_OF_TIME: Final = datetime(9000, 1, 1, tzinfo=UTC)
_IDENTITIES: Final = make_schema(uid=pa.string(), function=pa.string(), since=TIME)

# The margin covers what a pod did before its first activation.
_FIRST_CHANGE: Final = """
SELECT least(
    (SELECT min("time") FROM windows WHERE cluster = $cluster AND collected >= $collected),
    (SELECT min("start") FROM activations WHERE cluster = $cluster AND collected >= $collected),
    (SELECT min("at") FROM logged_pods WHERE cluster = $cluster AND collected >= $collected)
) - INTERVAL 10 MINUTE
"""

# The collector has given the windows of an action pod a function, or marked them as unidentified.
_READ_WINDOWS: Final = f"""
CREATE OR REPLACE TEMP TABLE action_windows AS
SELECT rowid AS place, split_part(pod, '/', 1) AS namespace, split_part(pod, '/', 2) AS name, node, workload,
    "time" AS since, "time" + to_seconds(seconds) AS until
FROM windows WHERE cluster = $cluster AND "time" >= $since AND regexp_full_match(name, '{ACTION_POD_PATTERN}')
    AND (namespace IN $namespaces OR '*' IN $namespaces) AND NOT starts_with(workload, namespace || '/deployment/')
"""
_SAME_POD: Final = "p.cluster = $cluster AND p.namespace = w.namespace AND p.pod = w.name AND p.node = w.node"

# Groups windows into lifetimes. After a minute without usage, the name may belong to another pod.
_LIFETIMES: Final = """(
SELECT namespace, name, node, min(since) AS since, max(until) AS until FROM (
    SELECT *, count(*) FILTER (since >= previous + INTERVAL 1 MINUTE)
        OVER (PARTITION BY namespace, name, node ORDER BY since) AS life
    FROM (SELECT *, lag(until) OVER (PARTITION BY namespace, name, node ORDER BY since) AS previous FROM {windows})
) GROUP BY namespace, name, node, life
)"""

# A pod that a list no longer shows has the time of that list as its end, which is only an upper bound.
_CORRECT_ENDS: Final = f"""
UPDATE placements AS p SET ended = w.until + {_DELAY} FROM {_LIFETIMES.format(windows="action_windows")} AS w
WHERE {_SAME_POD} AND p.last_seen BETWEEN w.since - {_DELAY} AND w.until + {_DELAY} AND p.ended > w.until + {_DELAY}
    AND w.until + INTERVAL 1 MINUTE <= (SELECT max("time") FROM windows WHERE cluster = $cluster)
"""

_RECOVER_PODS: Final = f"""
INSERT INTO placements BY NAME
WITH unlisted AS (
    FROM action_windows AS w ANTI JOIN placements AS p
        ON {_SAME_POD} AND w.until > p.started - {_DELAY} AND w.since < coalesce(p.ended, w.until) + {_DELAY}
)
SELECT $cluster AS cluster, '{_RECOVERED}' || concat_ws('/', namespace, name, node, epoch(since)) AS uid, namespace,
    name AS pod, node, since - {_DELAY} AS started, started AS last_seen, until + {_DELAY} AS ended,
    'Unknown' AS phase, '{{}}' AS labels, {_UNIDENTIFIED} AS workload
FROM {_LIFETIMES.format(windows="unlisted")}
"""

_PODS: Final = f"""
FROM placements WHERE cluster = $cluster AND coalesce(ended, $since) >= $since AND namespace <> ''
    AND regexp_full_match(pod, '{ACTION_POD_PATTERN}') AND (function IS NOT NULL OR workload = {_UNIDENTIFIED})
"""

# `list_distinct` drops nulls, so the list is empty if none of the activations was collected.
_LOGGED_FUNCTIONS: Final = f"""
SELECT l.uid, list_distinct(list(DISTINCT a.function)), min(a."start")
FROM (FROM {LOGGED_PODS} WHERE pod IN (SELECT unnest($pods))) AS l LEFT JOIN (
    FROM activations WHERE cluster = $cluster AND "start" >= $since - INTERVAL 10 MINUTE AND NOT composite
) AS a USING (activation_id) GROUP BY l.uid
"""

_SAVE_FUNCTIONS: Final = f"""
UPDATE placements AS p SET function = i.function, function_from = i.since,
    workload = if(i.function IS NULL, {_UNIDENTIFIED}, workload)
FROM identities AS i WHERE p.cluster = $cluster AND p.uid = i.uid
"""

_FIND_RENAMED_WINDOWS: Final = f"""
CREATE OR REPLACE TEMP TABLE renamed AS
SELECT place, arg_max(coalesce(p.function, p.workload), (p.started < w.until, p.started)) AS new_workload
FROM action_windows AS w JOIN placements AS p
    ON {_SAME_POD} AND w.until > p.started - {_DELAY} AND w.since < coalesce(p.ended, w.until) + {_DELAY}
GROUP BY place, w.workload HAVING w.workload <> new_workload
"""


def read_function_index(con: DuckDBPyConnection, cluster: str, namespaces: Collection[str]) -> FunctionIndex:
    """Index the functions that ran in a cluster whose action pods are in the given Kubernetes namespaces."""
    query = "SELECT DISTINCT function, caller FROM activations WHERE cluster = ? AND caller IS NOT NULL"
    callers = con.execute(query, [cluster]).fetchall()
    return FunctionIndex(queries.list_functions(con, cluster), callers, namespaces)


def reconcile(
    con: DuckDBPyConnection,
    cluster: str,
    collected: datetime,
    namespaces: Collection[str],
    label_keys: tuple[str, str],
) -> None:
    """Update the action pods of the period that new data describes. Repeating this changes nothing.

    Args:
        con: A connection that can write.
        cluster: The cluster.
        collected: Data is new if it was collected or imported at or after this time.
        namespaces: The Kubernetes namespaces of OpenWhisk.
        label_keys: The keys of OpenWhisk's namespace and action labels.
    """
    [[since]] = con.execute(_FIRST_CHANGE, {"cluster": cluster, "collected": collected}).fetchall()
    if since is None:
        return
    recent = {"cluster": cluster, "since": since}
    [[first_start]] = con.execute(f"SELECT least(min(started), $since) {_PODS}", recent).fetchall()
    con.execute(_READ_WINDOWS, {"cluster": cluster, "since": first_start, "namespaces": list(namespaces)})
    con.execute(f"DELETE {_PODS} AND starts_with(uid, '{_RECOVERED}')", recent)
    for statement in (_CORRECT_ENDS, _RECOVER_PODS):
        con.execute(statement, {"cluster": cluster})

    query = f"SELECT uid, namespace, pod, labels, function, started {_PODS}"
    pods = queries.query_arrow(con, query, {"cluster": cluster, "since": first_start}).to_pylist()
    unlabelled = [pod for pod in pods if label_keys[1] not in json.loads(pod["labels"])]
    if unlabelled:
        _identify_pods(con, cluster, unlabelled, read_function_index(con, cluster, namespaces))
    con.execute(_FIND_RENAMED_WINDOWS, {"cluster": cluster})
    keep_old_versions(
        con, "windows", '"time" >= $since AND rowid IN (SELECT place FROM renamed)', {"since": first_start}
    )
    con.execute(
        "UPDATE windows SET workload = new_workload, arrived = now() FROM renamed WHERE windows.rowid = place"
    )
    con.execute("DROP TABLE action_windows; DROP TABLE renamed")


def _identify_pods(con: DuckDBPyConnection, cluster: str, pods: list[dict[str, Any]], index: FunctionIndex) -> None:
    since = min(pod["started"] for pod in pods)
    values = {"cluster": cluster, "since": since, "until": _END_OF_TIME, "pods": [pod["pod"] for pod in pods]}
    logged = {uid: rest for uid, *rest in con.execute(_LOGGED_FUNCTIONS, values).fetchall()}
    changes = []
    for pod in pods:
        functions, first_use = logged.get(pod["uid"], (None, None))
        function = index.identify(pod["namespace"], pod["pod"], {}, logged=functions)
        has_evidence = functions or index.candidates(pod["pod"])
        if has_evidence and function != pod["function"]:
            serves_from = first_use if is_prewarm_pod(pod["pod"]) else pod["started"]
            changes.append({"uid": pod["uid"], "function": function, "since": serves_from if function else None})
    if changes:
        con.register("identities", pa.Table.from_pylist(changes, _IDENTITIES))
        con.execute(_SAVE_FUNCTIONS, {"cluster": cluster})
        con.unregister("identities")
