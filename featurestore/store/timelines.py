"""Summarise a period of a node's or a workload's history for a chart of bounded size."""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from duckdb import DuckDBPyConnection

from pipeline.records import Period

MAX_POINTS: Final = 180
MAX_LAYERS: Final = 6
MAX_REPLICAS: Final = 20
#: The name of the layer that adds up the remaining workloads.
OTHERS: Final = ""
_PERIOD_S: Final = 86_400

_EXTENT = """
SELECT epoch(min("time")), max(epoch("time") + seconds), max(seconds)
FROM windows WHERE cluster = $cluster AND {column} = $name
"""
_USAGE = """
WITH recent AS NOT MATERIALIZED (
    SELECT workload, node, floor((epoch("time") - $since) / $step)::INTEGER AS point, cpu_cores * seconds AS cpu_s
    FROM windows WHERE cluster = $cluster AND "time" >= to_timestamp($since) AND "time" < to_timestamp($until)
), usage AS (
    SELECT workload, point, sum(cpu_s) / least($step, $until - $since - point * $step) AS cores
    FROM recent SEMI JOIN (FROM recent WHERE {column} = $name) USING (node, point)
    WHERE workload <> $excluded AND cpu_s IS NOT NULL GROUP BY workload, point
), ranks AS (
    SELECT workload, row_number() OVER (
        ORDER BY list_position($first::VARCHAR[], workload) NULLS LAST, sum(cores) DESC, workload
    ) AS rank
    FROM usage WHERE $visible::VARCHAR[] IS NULL OR list_contains($visible::VARCHAR[], workload) GROUP BY workload
)
SELECT if(rank <= $layers, workload, '') AS layer, point, sum(cores)
FROM usage LEFT JOIN ranks USING (workload) GROUP BY layer, point ORDER BY min(rank)
"""
_LATENCY = """
SELECT floor((epoch("time") - $since) / $step)::INTEGER AS point, sum(latency_sum_s) / sum(requests)
FROM (
    SELECT cluster, workload, "time", requests, latency_sum_s FROM windows
    UNION ALL SELECT cluster, function, "start", 1, latency_ms / 1000 FROM activation_usage
)
WHERE cluster = $cluster AND workload = $name AND "time" >= to_timestamp($since) AND "time" < to_timestamp($until)
    AND requests > 0 AND latency_sum_s IS NOT NULL
GROUP BY point
"""
_REPLICAS = """
WITH points AS (
    SELECT pod || ' on ' || node AS replica, floor((epoch("time") - $since) / $step)::INTEGER AS point,
        sum(latency_sum_s) AS total_s, sum(requests) AS served
    FROM windows
    WHERE cluster = $cluster AND workload = $name AND "time" >= to_timestamp($since) AND "time" < to_timestamp($until)
        AND requests > 0 AND latency_sum_s IS NOT NULL
    GROUP BY ALL
)
SELECT replica, point, total_s / served FROM points
WHERE replica IN (SELECT replica FROM points GROUP BY replica ORDER BY sum(total_s) DESC LIMIT $limit)
ORDER BY replica
"""


@dataclass(frozen=True)
class Timeline:
    """Means over equal steps of time. All lists have the same length, and None is a missing value.

    Attributes:
        times: Start of each step, in epoch seconds. There are at least two.
        cpu_cores: The usage of at most `MAX_LAYERS` workloads, followed by `OTHERS`.
        latency_s: The mean latency of the workload in question, if there is one.
        replicas: The same for its `MAX_REPLICAS` pods with the most request time.
    """

    times: list[float]
    cpu_cores: dict[str, list[float | None]]
    latency_s: list[float | None]
    replicas: dict[str, list[float | None]] = field(default_factory=dict)


def read_timeline(
    con: DuckDBPyConnection,
    cluster: str,
    *,
    node: str = "",
    workload: str = "",
    first: Sequence[str] = (),
    period: Period | None = None,
    visible: Sequence[str] | None = None,
) -> Timeline | None:
    """Read the usage on a `node`, or the latency of a `workload` and the usage of the others on its nodes.

    A workload without latency becomes the first layer, because its usage is what matters about it.
    The workloads in `first` get a layer before the busiest ones do. Returns None without two windows.
    If `visible` is given, no other workload gets a layer. The default period is the newest day.
    """
    column = "node" if node else "workload"
    subject = {"cluster": cluster, "name": node or workload}
    [(oldest, until, window_s)] = con.execute(_EXTENT.format(column=column), subject).fetchall()
    if oldest is None:
        return None
    since = max(oldest, until - _PERIOD_S)
    if period:
        since = max(oldest, oldest + (period.since.timestamp() - oldest) // window_s * window_s)
        until = min(until, since + math.ceil((period.until.timestamp() - since) / window_s) * window_s)
    if until <= since:
        return None
    step_s = window_s * math.ceil((until - since) / window_s / MAX_POINTS)
    points = range(math.ceil((until - since) / step_s))
    if len(points) < 2:
        return None
    scope = {**subject, "since": since, "until": until, "step": step_s}
    latencies = dict(con.execute(_LATENCY, scope).fetchall()) if workload else {}
    excluded = workload if latencies else ""
    layers = {"excluded": excluded, "first": [workload, *first], "layers": MAX_LAYERS, "visible": visible}
    cpu_cores = defaultdict[str, list[float | None]](lambda: [None for _ in points])
    for layer, point, cores in con.execute(_USAGE.format(column=column), scope | layers).fetchall():
        cpu_cores[layer][point] = cores
    replicas = defaultdict[str, list[float | None]](lambda: [None for _ in points])
    if latencies:
        for replica, point, latency_s in con.execute(_REPLICAS, scope | {"limit": MAX_REPLICAS}).fetchall():
            replicas[replica][point] = latency_s
    times = [since + point * step_s for point in points]
    return Timeline(times, dict(cpu_cores), [latencies.get(point) for point in points], dict(replicas))
