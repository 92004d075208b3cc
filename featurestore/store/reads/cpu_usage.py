"""The CPU usage by which new pods are placed: that of each workload, that on each node, and the node types' pace.

A node type's *pace* is the CPU time that a request takes there, relative to the other types. The *inflation* is the
rise in the logarithm of that time from an idle node to a full one, which comes from shared cores and caches.
"""

from datetime import datetime, timedelta
from typing import Final

import numpy as np
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import to_codes, to_floats, to_ints, unique_strings
from featurestore.snapshot import TABLES
from featurestore.store.tables.queries import query_arrow

_HISTORY: Final = timedelta(days=1)
#: The inflation that is assumed until replicas on differently loaded nodes show it.
_PRIOR_INFLATION: Final = 0.4
#: The weight of the assumption that all types are equal, in windows.
_PRIOR_WINDOWS: Final = 10.0

#: From this coefficient of variation, usage is bursty. A daily wave from 0 to twice the mean has 0.7.
_BURSTY: Final = 0.7

_SELECTED: Final = """
WITH selected AS NOT MATERIALIZED (
    FROM windows WHERE "time" >= $since AND "time" <= $until AND isfinite(cpu_cores) AND node <> ''
)
"""

# A pod whose first window is the cluster's first one has probably started earlier.
_WORKLOADS: Final = f"""{_SELECTED}, pods AS (
    SELECT cluster, pod, min("time") AS began FROM selected GROUP BY cluster, pod
    QUALIFY began > min(began) OVER (PARTITION BY cluster)
), starts AS (
    SELECT cluster, workload, round(median(peak), 6) AS start_cores FROM (
        SELECT cluster, workload, max(cpu_cores) AS peak FROM selected JOIN pods USING (cluster, pod)
        WHERE "time" <= began + INTERVAL 5 MINUTES GROUP BY cluster, workload, pod
    ) GROUP BY ALL
)
SELECT * FROM (
    SELECT cluster, workload, avg(cpu_cores) AS cpu_cores, count(*) AS windows,
        coalesce(max(requests) > 0, false) AS has_requests,
        stddev_pop(cpu_cores) > {_BURSTY} * avg(cpu_cores) AS is_bursty
    FROM selected GROUP BY ALL
) LEFT JOIN starts USING (cluster, workload) ORDER BY cluster, workload
"""

_NODES: Final = f"""{_SELECTED}, recent AS (
    FROM selected JOIN (SELECT cluster, max("time") AS newest FROM selected GROUP BY ALL) USING (cluster)
    WHERE "time" > newest - INTERVAL 5 MINUTES
), steps AS (
    SELECT cluster, node, "time", max("time" + to_seconds(seconds)) AS ended,
        greatest(max(node_busy_ratio * node_cpu_cores) - sum(cpu_cores), 0) AS outside_cores
    FROM recent GROUP BY ALL
), nodes AS (
    SELECT cluster, node, count(*) AS steps, max(ended) AS measured_at, avg(outside_cores) AS outside_cores
    FROM steps GROUP BY ALL
)
SELECT cluster, node, workload, count(*) / steps AS pods, sum(cpu_cores) / steps AS cpu_cores, measured_at
FROM recent JOIN nodes USING (cluster, node) GROUP BY cluster, node, workload, steps, measured_at
UNION ALL SELECT cluster, node, '', 0, outside_cores, measured_at FROM nodes WHERE outside_cores > 0
ORDER BY cluster, node, workload
"""

# One window in each hour is enough. A pod that uses little CPU mostly shows its overhead.
_REQUEST_COSTS: Final = f"""{_SELECTED}, sampled AS (
    SELECT *, sum(cpu_cores) OVER (PARTITION BY node, "time") / node_cpu_cores AS load
    FROM selected WHERE cluster = $cluster AND epoch("time") % 3600 < seconds
)
SELECT dense_rank() OVER (ORDER BY workload, "time") - 1 AS comparison, node_type, least(load, 1) AS load,
    ln(cpu_cores * seconds / requests) AS log_cost
FROM sampled WHERE requests > 0 AND cpu_cores > 0.1 AND node_cpu_cores > 0 ORDER BY comparison, pod
"""


def read_cpu_usage(con: DuckDBPyConnection, at: datetime) -> dict[str, pa.Table]:
    """Return the snapshot's tables ``workload_cpu``, ``node_cpu`` and ``node_paces`` for the day before a time."""
    period = {"since": at - _HISTORY, "until": at}
    workloads = _round(query_arrow(con, _WORKLOADS, period))
    paces = []
    for cluster in unique_strings(workloads["cluster"]).to_pylist():
        costs = query_arrow(con, _REQUEST_COSTS, {**period, "cluster": cluster})
        types = unique_strings(costs["node_type"])
        type_of = to_codes(costs["node_type"], types).astype(np.int64)
        load = to_floats(costs["load"])
        inflation, by_type = _fit_paces(to_ints(costs["comparison"], 0), type_of, load, to_floats(costs["log_cost"]))
        for node_type, pace in ({"": 1.0} | dict(zip(types.to_pylist(), by_type.tolist(), strict=True))).items():
            paces.append({"cluster": cluster, "node_type": node_type, "pace": pace, "inflation": inflation})
    return {
        "workload_cpu": workloads,
        "node_cpu": _round(query_arrow(con, _NODES, period)),
        "node_paces": pa.Table.from_pylist(paces, TABLES["node_paces"]),
    }


def _round(usage: pa.Table) -> pa.Table:
    """Round the cores, because the order of a parallel sum must not change the snapshot's version."""
    cores = pa.array(to_floats(usage["cpu_cores"]).round(6))
    return usage.set_column(usage.column_names.index("cpu_cores"), "cpu_cores", cores)


def _fit_paces(comparison: Ints, type_of: Ints, load: Floats, log_cost: Floats) -> tuple[float, Floats]:
    """Return the inflation and each type's pace, from a ridge regression with one intercept per comparison.

    A comparison holds the replicas of one workload at one time, so releases and the mix of requests cancel.
    """
    if not len(comparison):
        return _PRIOR_INFLATION, np.zeros(0)
    n_types = int(type_of.max()) + 1
    sizes = np.bincount(comparison)

    def centre(values: Floats) -> Floats:
        return np.asarray(values - (np.bincount(comparison, values) / sizes)[comparison])

    def multiply(centred: Floats) -> Floats:
        """Multiply by the transposed design matrix, without building it."""
        return np.append(np.bincount(type_of, centred, n_types), load @ centred)

    type_rows = [multiply(centre((type_of == code).astype(np.float64))) for code in range(n_types)]
    gram = np.array([*type_rows, multiply(centre(load))])
    penalty = np.diag([*[_PRIOR_WINDOWS] * n_types, 1.0])
    *log_paces, excess = np.linalg.solve(gram + penalty, multiply(centre(log_cost - _PRIOR_INFLATION * load)))
    return round(float(np.clip(_PRIOR_INFLATION + excess, 0.0, 1.0)), 4), np.exp(log_paces).round(4)
