"""Summarise a period of a node's or a workload's history for a chart of bounded size."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from duckdb import DuckDBPyConnection

from featurestore.records.incidents import SharedResource
from pipeline.objects.revisions import Rollout, list_rollouts
from pipeline.records import Period

MAX_POINTS: Final = 180
MAX_LAYERS: Final = 5
MAX_REPLICAS: Final = 20
#: The name of the layer that adds up the remaining workloads.
OTHERS: Final = ""
_PERIOD_S: Final = 86_400
#: The columns of the windows for each resource.
USAGE_COLUMNS: Final = {
    SharedResource.CPU: {
        "usage": "cpu_cores",
        "request": "cpu_request_cores",
        "limit": "cpu_limit_cores",
        "capacity": "node_cpu_cores",
    },
    SharedResource.MEMORY: {
        "usage": "memory_bytes",
        "request": "memory_request_bytes",
        "limit": "memory_limit_bytes",
        "capacity": "NULL",
    },
}
#: The SQL condition for the workloads in the parameter ``visible``, or for all if that is null.
IS_VISIBLE: Final = "($visible::VARCHAR[] IS NULL OR list_contains($visible::VARCHAR[], workload))"

_EXTENT = f"""
SELECT epoch(min("time")), max(epoch("time") + seconds), max(seconds)
FROM windows WHERE cluster = $cluster AND {{column}} = $name AND {IS_VISIBLE}
"""
_NEIGHBOURS = f"""
WITH recent AS NOT MATERIALIZED (
    SELECT workload, node, floor((epoch("time") - $since) / $step)::INTEGER AS point, cpu_cores * seconds AS cpu_s
    FROM windows WHERE cluster = $cluster AND "time" >= to_timestamp($since) AND "time" < to_timestamp($until)
), usage AS (
    SELECT workload, point, sum(cpu_s) / least($step, $until - $since - point * $step) AS cores
    FROM recent SEMI JOIN (FROM recent WHERE workload = $name) USING (node, point)
    WHERE workload <> $name AND cpu_s IS NOT NULL GROUP BY workload, point
), ranks AS (
    SELECT workload, row_number() OVER (
        ORDER BY list_position($first::VARCHAR[], workload) NULLS LAST, sum(cores) DESC, workload
    ) AS rank
    FROM usage WHERE {IS_VISIBLE} GROUP BY workload
)
SELECT if(rank <= $layers, workload, '') AS layer, point, sum(cores)
FROM usage LEFT JOIN ranks USING (workload) GROUP BY layer, point ORDER BY min(rank)
"""
_PODS = f"""
WITH pods AS (
    SELECT workload, floor((epoch("time") - $since) / $step)::INTEGER AS point,
        seconds / least($step, $until - $since - point * $step) AS weight,
        {{usage}} AS amount, {{request}} AS request, {{limit}} AS ceiling, {{capacity}} AS capacity
    FROM windows
    WHERE cluster = $cluster AND {{column}} = $name AND "time" >= to_timestamp($since)
        AND "time" < to_timestamp($until) AND isfinite({{usage}}) AND {IS_VISIBLE}
)
"""
_BUSIEST_POD = """
SELECT DISTINCT ON (point) point, amount, request, nullif(ceiling, 0) FROM pods ORDER BY amount DESC
"""
_NODE_TOTALS = "SELECT point, sum(request * weight), max(capacity) FROM pods GROUP BY point"
_NODE_LAYERS = """
SELECT if(rank <= $layers, workload, '') AS layer, point, sum(amount * weight)
FROM pods JOIN (
    SELECT workload, row_number() OVER (ORDER BY max(amount) DESC, workload) AS rank FROM pods GROUP BY workload
) USING (workload)
GROUP BY layer, point ORDER BY min(rank)
"""
_EXCESSES = """
SELECT DISTINCT ON (workload) workload, amount, request FROM pods WHERE amount > request
ORDER BY amount - request DESC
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
_THROTTLING = """
SELECT floor((epoch("time") - $since) / $step)::INTEGER AS point, avg(throttled_ratio) FROM windows
WHERE cluster = $cluster AND workload = $name AND "time" >= to_timestamp($since) AND "time" < to_timestamp($until)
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
_OF_WORKLOAD = """
cluster = $cluster AND workload = $name AND "time" >= to_timestamp($since) AND "time" < to_timestamp($until)
"""
_LIFETIMES = f"""
SELECT pod, epoch(min("time")), max(epoch("time") + seconds) FROM windows WHERE {_OF_WORKLOAD} GROUP BY pod
"""


@dataclass(frozen=True)
class Timeline:
    """Means over equal steps of time. All lists have the same length, and None is a missing value.

    Attributes:
        times: Start of each step, in epoch seconds. There are at least two.
        cpu_cores: The usage of at most `MAX_LAYERS` workloads, followed by `OTHERS`.
        latency_s: The mean latency of the workload in question, if there is one.
        replicas: The same for its `MAX_REPLICAS` pods with the most request time.
        throttled: The mean share of CPU periods in which its pods were throttled.
        rollouts: Its rollouts.
    """

    times: list[float]
    cpu_cores: dict[str, list[float | None]]
    latency_s: list[float | None]
    replicas: dict[str, list[float | None]] = field(default_factory=dict)
    throttled: list[float | None] = field(default_factory=list)
    rollouts: list[Rollout] = field(default_factory=list)


@dataclass(frozen=True)
class Usage:
    """One resource of a node or a workload over time, in cores or bytes. None is a missing value.

    Attributes:
        times: As in a `Timeline`.
        layers: A node's mean usage by workload, or the peak usage of a workload's busiest pod. Empty if unmeasured.
        request: The request of all the node's pods, or of that pod.
        ceiling: The node's capacity, or that pod's limit.
        excesses: The workloads whose pods exceeded their requests on a node, with that usage and request, most first.
        rollouts: A workload's rollouts.
    """

    times: list[float]
    layers: dict[str, list[float | None]]
    request: list[float | None]
    ceiling: list[float | None]
    excesses: list[tuple[str, float, float]] = field(default_factory=list)
    rollouts: list[Rollout] = field(default_factory=list)


def read_timeline(
    con: DuckDBPyConnection,
    cluster: str,
    *,
    workload: str,
    first: Sequence[str] = (),
    period: Period | None = None,
    visible: Sequence[str] | None = None,
) -> Timeline | None:
    """Read the latency and the throttling of a workload, and the CPU usage of the others on its nodes.

    The workloads in `first` get a layer before the busiest ones do. Returns None without two windows.
    If `visible` is given, no other workload gets a layer. The default period is the newest day.
    """
    subject = {"cluster": cluster, "name": workload}
    times, steps = _choose_steps(con, "workload", {**subject, "visible": visible}, period)
    if len(times) < 2:
        return None
    scope = {**subject, **steps}
    layers = {"first": list(first), "layers": MAX_LAYERS, "visible": visible}
    cpu_cores = _spread(con.execute(_NEIGHBOURS, scope | layers).fetchall(), times)
    replicas = _spread(con.execute(_REPLICAS, scope | {"limit": MAX_REPLICAS}).fetchall(), times)
    [latency_s] = _split_columns(con.execute(_LATENCY, scope).fetchall(), times, 1)
    [throttled] = _split_columns(con.execute(_THROTTLING, scope).fetchall(), times, 1)
    rollouts = read_rollouts(con, cluster, workload, steps["since"], steps["until"])
    return Timeline(times, cpu_cores, latency_s, replicas, throttled, rollouts)


def read_rollouts(
    con: DuckDBPyConnection, cluster: str, workload: str, since_s: float, until_s: float
) -> list[Rollout]:
    """Read a workload's rollouts between two times in epoch seconds."""
    scope = {"cluster": cluster, "name": workload, "since": since_s - _PERIOD_S, "until": until_s}
    return [each for each in list_rollouts(con.execute(_LIFETIMES, scope).fetchall()) if each.start_s >= since_s]


def read_usage(
    con: DuckDBPyConnection,
    cluster: str,
    *,
    node: str = "",
    workload: str = "",
    period: Period | None = None,
    visible: Sequence[str] | None = None,
) -> dict[SharedResource, Usage] | None:
    """Read the CPU and the memory of a `node` or a `workload`, or return None without two windows.

    If `visible` is given, the windows of other workloads have no effect on the result.
    """
    column = "node" if node else "workload"
    subject = {"cluster": cluster, "name": node or workload, "visible": visible}
    times, steps = _choose_steps(con, column, subject, period)
    if len(times) < 2:
        return None
    scope = {**subject, **steps}
    rollouts = [] if node else read_rollouts(con, cluster, workload, steps["since"], steps["until"])
    result = {}
    for resource, columns in USAGE_COLUMNS.items():
        pods = _PODS.format(column=column, **columns)
        if node:
            largest = scope | {"layers": MAX_LAYERS}
            request, capacity = _split_columns(con.execute(pods + _NODE_TOTALS, scope).fetchall(), times, 2)
            layers = _spread(con.execute(pods + _NODE_LAYERS, largest).fetchall(), times)
            excesses = con.execute(pods + _EXCESSES, scope).fetchall()
            result[resource] = Usage(times, layers, request, capacity, excesses)
        else:
            rows = con.execute(pods + _BUSIEST_POD, scope).fetchall()
            used, request, limit = _split_columns(rows, times, 3)
            result[resource] = Usage(times, {workload: used} if rows else {}, request, limit, rollouts=rollouts)
    return result


def _choose_steps(
    con: DuckDBPyConnection, column: str, subject: Mapping[str, object], period: Period | None
) -> tuple[list[float], dict[str, float]]:
    """Return the start of each step, and the query parameters that describe the steps."""
    [(oldest, until, window_s)] = con.execute(_EXTENT.format(column=column), subject).fetchall()
    if oldest is None:
        return [], {}
    since = max(oldest, until - _PERIOD_S)
    if period:
        since = max(oldest, oldest + (period.since.timestamp() - oldest) // window_s * window_s)
        until = min(until, since + math.ceil((period.until.timestamp() - since) / window_s) * window_s)
    if until <= since:
        return [], {}
    step_s = window_s * math.ceil((until - since) / window_s / MAX_POINTS)
    times = [since + point * step_s for point in range(math.ceil((until - since) / step_s))]
    return times, {"since": since, "until": until, "step": step_s}


def _spread(rows: Sequence[tuple[str, int, float]], times: Sequence[float]) -> dict[str, list[float | None]]:
    """Turn rows of a name, a step and a value into a series for each name."""
    series = defaultdict[str, list[float | None]](lambda: [None for _ in times])
    for name, point, value in rows:
        series[name][point] = value
    return dict(series)


def _split_columns(rows: Sequence[tuple[Any, ...]], times: Sequence[float], count: int) -> list[list[float | None]]:
    """Turn rows of a step and `count` values into as many series."""
    series: list[list[float | None]] = [[None for _ in times] for _ in range(count)]
    for point, *values in rows:
        for line, value in zip(series, values, strict=True):
            line[point] = value
    return series
