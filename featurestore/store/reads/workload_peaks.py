"""The peak usage of each workload, with the nodes on which it ran. The plan, the risks and the outlook all read it.

A peak belongs to the workload, so it outlasts the pod that reached it. The peaks of memory are those of the working
set, by which the kubelet evicts.
"""

from datetime import UTC, datetime
from typing import Final

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import staging_connection
from featurestore.store.tables.queries import query_arrow
from pipeline.records import Period

_EARLIEST: Final = datetime.min.replace(tzinfo=UTC)
_LATEST: Final = datetime.max.replace(tzinfo=UTC)
_COLUMNS: Final = ("time", "workload", "pod", "node", "cpu_cores", "memory_bytes", "memory_request_bytes")

_PEAKS: Final = """
WITH selected AS NOT MATERIALIZED (
    FROM {windows} WHERE "time" >= $since AND "time" <= $until
), pods AS (
    SELECT cluster, workload, node, pod, min("time") AS first_seen, max("time") AS last_seen,
        max(memory_bytes) AS peak, arg_max(memory_request_bytes, "time") AS request
    FROM selected WHERE isfinite(memory_bytes) GROUP BY ALL
), nodes AS (
    SELECT cluster, workload, node, max(last_seen) AS last_seen, max(peak) AS memory_peak_bytes,
        arg_max(pod, (peak, pod)) AS pod, arg_max(request, (peak, pod)) AS request
    FROM pods GROUP BY ALL
), workloads AS (
    SELECT cluster, workload, arg_max(request, (last_seen, pod)) AS newest_request,
        max(first_seen) > min(last_seen) AS has_restarted
    FROM pods GROUP BY ALL
), cpu AS (
    SELECT cluster, workload, median(cpu_cores::FLOAT) AS cpu_usual_cores, max(cpu_cores) AS cpu_peak_cores
    FROM selected WHERE isfinite(cpu_cores) GROUP BY ALL
)
SELECT cluster, workload, node, pod, last_seen, memory_peak_bytes,
    greatest(request, newest_request) AS memory_request_bytes, cpu_usual_cores, cpu_peak_cores, has_restarted
FROM nodes JOIN workloads USING (cluster, workload) LEFT JOIN cpu USING (cluster, workload)
ORDER BY cluster, workload, node
"""


def read_peaks(con: DuckDBPyConnection, since: datetime, until: datetime) -> pa.Table:
    """Return the snapshot's table ``peaks`` for the stored windows that begin in a period, including its end."""
    return query_arrow(con, _PEAKS.format(windows="windows"), {"since": since, "until": until})


def read_memory_peaks(con: DuckDBPyConnection, cluster: str, period: Period) -> dict[str, float]:
    """Return the most memory that one pod of each workload used in a period."""
    query = """
        SELECT workload, max(memory_bytes) FROM windows
        WHERE cluster = ? AND "time" >= ? AND "time" < ? AND isfinite(memory_bytes) GROUP BY ALL
    """
    return dict(con.execute(query, [cluster, period.since, period.until]).fetchall())


def measure_peaks(windows: pa.Table, since: datetime = _EARLIEST, cluster: str = "") -> pa.Table:
    """Like `read_peaks`, for one cluster's rows of `pipeline.schemas.WINDOWS` from a time on."""
    query = _PEAKS.format(windows="(SELECT *, $cluster AS cluster FROM measured)")
    with staging_connection(threads=1) as con:
        con.register("measured", windows.select(_COLUMNS))
        return query_arrow(con, query, {"since": since, "until": _LATEST, "cluster": cluster})
