"""Compute the plot data of findings from the stored history."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.findings.pair_plots import PairPlot, PlottedRuns, build_activation_plot, build_plot
from featurestore.arrow_conversion import to_floats, to_ints, to_mask
from featurestore.records.findings import NoisyNeighbour
from featurestore.store.engine.database import Store
from featurestore.store.tables.queries import query_arrow
from featurestore.store.tables.traced_pods import OWNED_RUNS
from pipeline.records import Period

#: Runs a query on the model's cluster and period, with further parameters.
_Read = Callable[[str, Mapping[str, object]], pa.Table]

#: Number of findings, from the top, that get a plot in a scan's report.
MAX_PLOTS: Final = 100
_VICTIMS_PER_QUERY: Final = 50
#: Functions are plotted only from the latest activations, to keep training fast.
_MAX_ACTIVATIONS: Final = 50_000

_WINDOW_SERIES = """
WITH pairs AS (
    SELECT unnest(range(len($victims))) AS pair, unnest($victims) AS victim, unnest($aggressors) AS aggressor,
        unnest($signals) AS signal, unnest($resources) AS resource
), nodes AS (
    SELECT workload, node, floor(epoch("time") / seconds) * seconds AS start, count(*) AS pods,
        sum(requests) FILTER (latency_sum_s IS NOT NULL) AS requests,
        sum(latency_sum_s) FILTER (requests > 0) AS latency_sum_s,
        sum(slow_requests) AS slow_requests, sum(cpu_cores) FILTER (cpu_pressure > 0) AS running,
        sum(if(cpu_full_pressure > 0, cpu_full_pressure, cpu_pressure)) AS cpu_wait, sum(io_pressure) AS io_wait,
        sum(cpu_cores) AS cpu, sum(network_bytes_per_s) AS network, sum(disk_bytes_per_s) AS disk
    FROM windows
    WHERE cluster = $cluster AND "time" >= $since AND "time" < $until AND workload IN (
        SELECT victim FROM pairs UNION SELECT aggressor FROM pairs
    )
    GROUP BY ALL
), activity AS (
    SELECT pair, victim, node, start, pods > (victim = aggressor)::INTEGER AS together,
        CASE resource WHEN 'network' THEN network WHEN 'disk' THEN disk ELSE cpu END AS usage,
        together AND usage > quantile_cont(usage, 0.99) OVER (PARTITION BY pair) / 5 AS is_busy
    FROM pairs JOIN nodes ON workload = aggressor
), busy AS (
    SELECT victim, node, start, count(*) AS aggressors FROM activity WHERE is_busy GROUP BY ALL
), joined AS (
    SELECT p.pair, v.start, coalesce(a.together, false) AS together, a.usage,
        coalesce(bool_or(a.is_busy) OVER (PARTITION BY p.pair, v.start), false) AS in_burst,
        coalesce(aggressors, 0) = coalesce(a.is_busy, false)::INTEGER AS undisturbed,
        CASE signal WHEN 'latency' THEN v.latency_sum_s WHEN 'slow_requests' THEN v.slow_requests
            WHEN 'io_pressure' THEN v.io_wait ELSE v.cpu_wait END AS total,
        if(signal LIKE '%pressure', v.running, v.requests) AS weight
    FROM pairs AS p JOIN nodes AS v ON v.workload = p.victim
    LEFT JOIN activity AS a ON a.pair = p.pair AND a.node = v.node AND a.start = v.start
    LEFT JOIN busy AS b ON b.victim = p.victim AND b.node = v.node AND b.start = v.start
), marked AS (
    -- Leave out the nodes on which another of the victim's aggressors is busy. They stay only if they also run this
    -- aggressor and too little would remain, so "elsewhere" always shows quiet times.
    SELECT *, undisturbed OR (
        together AND avg(undisturbed::INTEGER) OVER (PARTITION BY pair, together, in_burst) < 0.25
    ) AS kept
    FROM joined
)
SELECT pair, start,
    sum(total) FILTER (kept AND together) / nullif(sum(weight) FILTER (kept AND together), 0) AS together,
    sum(total) FILTER (kept AND NOT together) / nullif(sum(weight) FILTER (kept AND NOT together), 0) AS elsewhere,
    coalesce(avg(usage) FILTER (kept AND together), avg(usage) FILTER (together)) AS usage
FROM marked GROUP BY pair, start ORDER BY pair, start
"""

#: The minute from which there are enough runs. A search for the newest among millions takes much time and memory.
_FIRST_MINUTE = """
SELECT coalesce(greatest(to_timestamp(60 * max(minute)), $since), $since) AS since FROM (
    SELECT floor(epoch("start") / 60) AS minute, sum(count(*)) OVER (ORDER BY minute DESC) AS n_runs
    FROM activation_usage WHERE cluster = $cluster AND "start" >= $since AND "start" < $until
        AND node IS NOT NULL AND latency_ms IS NOT NULL AND "end" IS NOT NULL
    GROUP BY minute
) WHERE n_runs >= $limit
"""
_ACTIVATIONS = f"""
SELECT function, owner, (hash(node) >> 1)::BIGINT AS node, (hash(pod) >> 1)::BIGINT AS pod, epoch("start") AS "start",
    epoch("end") AS "end", latency_ms / 1000 AS latency_s
FROM (
    FROM {OWNED_RUNS.format(table="activation_usage")}
    WHERE node IS NOT NULL AND "end" IS NOT NULL AND latency_ms IS NOT NULL ORDER BY "start" DESC LIMIT $limit
) WHERE owner IN $subjects
"""


def build_plots(
    store: Store,
    cluster: str,
    period: Period,
    workloads: Sequence[NoisyNeighbour],
    functions: Sequence[NoisyNeighbour] = (),
) -> dict[tuple[str, str], PairPlot]:
    """Return the plots of findings by victim and aggressor. Findings with too little stored history get none.

    Args:
        store: Holds the history.
        cluster: The cluster of the findings.
        period: The period to plot.
        workloads: Findings that were estimated from windows.
        functions: Findings that were estimated from activations.
    """

    def read(query: str, values: Mapping[str, object]) -> pa.Table:
        scope = {"cluster": cluster, "since": period.since, "until": period.until}
        return store.read(lambda con: query_arrow(con, query, {**scope, **values}))

    plots = list(_plot_functions(read, functions))
    victims = sorted({finding.victim for finding in workloads})
    for first in range(0, len(victims), _VICTIMS_PER_QUERY):
        batch = victims[first : first + _VICTIMS_PER_QUERY]
        plots += _plot_windows(read, [finding for finding in workloads if finding.victim in batch])
    return {(finding.victim, finding.aggressor): plot for finding, plot in plots if plot is not None}


def _plot_windows(
    read: _Read, findings: Sequence[NoisyNeighbour]
) -> Iterator[tuple[NoisyNeighbour, PairPlot | None]]:
    findings = [
        msgspec.structs.replace(each, signal="slow_requests") if each.is_tail_only else each for each in findings
    ]
    fields = ("victim", "aggressor", "signal", "resource")
    table = read(_WINDOW_SERIES, {f"{name}s": [getattr(finding, name) for finding in findings] for name in fields})
    bounds = np.searchsorted(to_ints(table["pair"], -1), np.arange(len(findings) + 1))
    columns = [to_floats(table[name]) for name in ("start", "together", "elsewhere", "usage")]
    for finding, first, last in zip(findings, bounds, bounds[1:], strict=False):
        yield finding, build_plot(finding.signal, finding.resource or "cpu", *(each[first:last] for each in columns))


def _plot_functions(
    read: _Read, findings: Sequence[NoisyNeighbour]
) -> Iterator[tuple[NoisyNeighbour, PairPlot | None]]:
    if not findings:
        return
    names = sorted({name for finding in findings for name in (finding.victim, finding.aggressor)})
    since = read(_FIRST_MINUTE, {"limit": _MAX_ACTIVATIONS})["since"][0].as_py()
    table = read(_ACTIVATIONS, {"subjects": names, "since": since, "limit": _MAX_ACTIVATIONS})
    start, end, latency_s = (to_floats(table[name]) for name in ("start", "end", "latency_s"))

    @cache
    def select(subject: str, function: str = "", place: str = "node") -> PlottedRuns:
        is_selected = pc.equal(table["owner"], subject)
        if function:
            is_selected = pc.and_(is_selected, pc.equal(table["function"], function))
        rows = np.flatnonzero(to_mask(is_selected))
        return PlottedRuns(start[rows], end[rows], to_ints(table[place], 0)[rows], latency_s[rows])

    for finding in findings:
        if conflict := finding.within_pod:
            victim = select(finding.victim, next(iter(conflict.victims), conflict.culprit), "pod")
            aggressor = select(finding.aggressor, conflict.culprit, "pod")
        else:
            victim = select(finding.victim)
            aggressor = select(finding.aggressor)
        yield finding, build_activation_plot(victim, aggressor, same=victim is aggressor)
