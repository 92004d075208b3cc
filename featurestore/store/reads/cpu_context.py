"""Read the CPU requests of functions, and the size and load of their nodes, from which a function's prior starts."""

from datetime import timedelta
from typing import Final

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.reads.imported_pods import FUNCTION_POD_WINDOWS
from featurestore.store.tables.queries import query_arrow
from pipeline.records import Period

#: The usual load is the mean of the last windows of this length.
_RECENT: Final = timedelta(days=1)

# Imported placements have no requests, but their windows may.
_REQUESTS: Final = """
WITH pods AS (
    FROM placements WHERE cluster = $cluster AND function IS NOT NULL AND coalesce(ended, $until) > $since
), settings AS (
    SELECT function, started AS "time", cpu_request_cores, cpu_limit_cores FROM pods
    UNION ALL SELECT workload, "time", cpu_request_cores, cpu_limit_cores FROM windows
    WHERE cluster = $cluster AND "time" >= $since AND "time" < $until AND workload IN (SELECT function FROM pods)
)
SELECT function, arg_max(cpu_request_cores, "time") FILTER (cpu_request_cores > 0) AS request,
    arg_max(cpu_limit_cores, "time") FILTER (cpu_limit_cores > 0) AS "limit"
FROM settings GROUP BY function ORDER BY function
"""

_NODES: Final = f"""
WITH recent AS (
    FROM windows WHERE cluster = $cluster AND "time" < $until AND "time" >= (
        SELECT max("time") - $recent FROM windows WHERE cluster = $cluster AND "time" >= $since AND "time" < $until
    )
), loads AS (
    SELECT node, max(node_cpu_cores) AS cores, epoch(max("time") - min("time")) + max(seconds) AS span,
        sum(cpu_cores * seconds) / span AS busy,
        sum(cpu_cores * seconds) FILTER (pod NOT IN (SELECT pod FROM {FUNCTION_POD_WINDOWS})) / span AS by_others
    FROM recent GROUP BY node
), specs AS (
    SELECT node, arg_max(cpu_cores, valid_from) AS cores FROM node_specs
    WHERE cluster = $cluster AND coalesce(valid_to, $until) > $since GROUP BY node
)
SELECT node, coalesce(specs.cores, loads.cores) AS capacity, coalesce(busy, 0) AS busy,
    coalesce(by_others, 0) AS busy_with_others
FROM specs FULL JOIN loads USING (node) WHERE capacity > 0 ORDER BY node
"""


def read_cpu_requests(con: DuckDBPyConnection, cluster: str, period: Period) -> pa.Table:
    """Return each ``function``'s latest CPU ``request`` and ``limit`` in cores, or null."""
    return query_arrow(con, _REQUESTS, {"cluster": cluster, "since": period.since, "until": period.until})


def read_node_loads(con: DuckDBPyConnection, cluster: str, period: Period) -> pa.Table:
    """Return each ``node`` of known size, with the fields of `featurestore.numeric.queueing.NodeLoad`."""
    values = {"cluster": cluster, "since": period.since, "until": period.until, "recent": _RECENT}
    return query_arrow(con, _NODES, values)
