"""Read the latency of pods and workloads for a trial, from windows and from activations."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Final, Literal

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.trials import Trial
from featurestore.store.engine.database import Store
from featurestore.store.reads.training_data import split_period
from featurestore.store.tables.activation_pods import LOGGED_PODS
from featurestore.store.tables.queries import query_arrow
from pipeline.records import Period
from pipeline.schemas import IMPORTED_UID_PREFIX

Source = Literal["windows", "activations"]

#: The name of a placement's pod in the table ``windows``. Imported placements have no namespace.
QUALIFIED_POD: Final = "if(namespace = '', pod, namespace || '/' || pod)"
#: A slot has a 95th percentile if it has at least this many activations.
_MIN_ACTIVATIONS_FOR_P95: Final = 20

_HAS_LATENCY = "requests > 0 AND latency_sum_s > 0"
_WINDOW_END = '"time" + to_microseconds(round(seconds * 1e6)::BIGINT)'
#: Imported activations need not have a duration.
_WARM_MS = 'coalesce(duration_ms, (epoch_us("end") - epoch_us("start")) / 1000) - coalesce(init_ms, 0)'
_USABLE_ACTIVATIONS = f"""
activations WHERE cluster = $cluster AND "start" >= $since AND "start" < $until AND status_code = 0 AND NOT composite
    AND {_WARM_MS} > 0
"""
_PLACEMENTS = "placements WHERE cluster = $cluster AND started < $until AND coalesce(ended, $until) > $since"


@dataclass(frozen=True, slots=True)
class DataHorizon:
    """The times up to which a cluster's data is complete. A value is None if there is no such data."""

    windows: datetime | None
    activations: datetime | None
    placements: datetime | None


# A namespace whose watermark is a day behind the others is no longer collected. Imported data has no watermark, so it
# counts as complete up to its newest row.
_COVERAGE = f"""
WITH marks AS (
    SELECT source, min("at") AS "at" FROM (
        FROM watermarks WHERE cluster = $cluster QUALIFY "at" > max("at") OVER (PARTITION BY source) - INTERVAL 1 DAY
    ) GROUP BY source
)
SELECT (
    SELECT max({_WINDOW_END}) FROM windows WHERE cluster = $cluster AND "time" >= $since
        AND {_WINDOW_END} <= least($now, (SELECT "at" FROM marks WHERE source = 'windows'))
) AS windows, coalesce(
    (SELECT "at" FROM marks WHERE source = 'activations'),
    (SELECT max("start") FROM activations WHERE cluster = $cluster AND "start" BETWEEN $since AND $now)
) AS activations, (SELECT "at" FROM marks WHERE source = 'placements'), max(last_seen), max(greatest(started, ended))
FROM placements WHERE cluster = $cluster AND starts_with(uid, '{IMPORTED_UID_PREFIX}')
"""


def read_coverage(con: DuckDBPyConnection, trial: Trial, now: datetime) -> DataHorizon:
    """Return how far each kind of data of a trial's cluster has been collected or imported, at most until `now`."""
    values = {"cluster": trial.cluster, "since": trial.started, "now": now}
    [[windows, activations, listed, imported, newest_pod]] = con.execute(_COVERAGE, values).fetchall()
    if imported is not None:  # a file may be older than its import
        imported = min(imported, max(filter(None, (newest_pod, windows, activations))))
    placements = max(filter(None, (listed, imported)), default=None)
    return DataHorizon(windows, activations and min(activations, now), placements and min(placements, now))


def find_late_data(con: DuckDBPyConnection, trial: Trial, written_since: datetime) -> datetime | None:
    """Return the earliest time in a trial about which latency or imported placements were written since a time."""
    query = f"""
    SELECT least(
        (SELECT min("time") FROM windows WHERE cluster = $cluster AND "time" >= $since AND collected >= $written),
        (SELECT min("start") FROM activations
            WHERE cluster = $cluster AND "start" >= $since AND collected >= $written),
        (SELECT min(started) FROM placements WHERE cluster = $cluster AND started >= $since
            AND last_seen >= $written AND starts_with(uid, '{IMPORTED_UID_PREFIX}'))
    )
    """
    values = {"cluster": trial.cluster, "since": trial.started, "written": written_since}
    earliest: datetime | None = con.execute(query, values).fetchall()[0][0]
    return earliest


_WINDOW_SERIES = f"""
WITH versions AS (
    SELECT {QUALIFIED_POD} AS pod, started, coalesce(
        labels ->> 'pod-template-hash', labels ->> 'controller-revision-hash', labels ->> 'rollouts-pod-template-hash'
    ) AS version
    FROM {_PLACEMENTS} AND workload IN (SELECT unnest($workloads))
), measured AS (
    SELECT workload, pod, "time", seconds, {_WINDOW_END} AS "end", ln(latency_sum_s / requests) AS log_latency
    FROM windows WHERE cluster = $cluster AND "time" >= $since AND "time" < $until AND {_HAS_LATENCY}
        AND workload IN (SELECT unnest($workloads))
)
SELECT workload, coalesce(version, '') AS version, m.pod, epoch_ms("time") AS "start", epoch_ms("end") AS "end",
    floor(epoch("time") / seconds)::BIGINT AS slot, log_latency, NULL::DOUBLE AS log_p95
FROM measured AS m ASOF LEFT JOIN versions AS v ON v.pod = m.pod AND m."end" > v.started WHERE isfinite(log_latency)
"""

# An activation without a known pod belongs to its function's only pod on its node, or in the cluster (node '') if the
# node is unknown too. While exactly one pod runs, the running sum of the pods' numbers is that pod's number. Other
# activations are left out, because a guess would mix the arms.
_ACTIVATION_SERIES = f"""
WITH pods AS (
    SELECT row_number() OVER (ORDER BY uid) AS number, coalesce(function, workload) AS function, pod, node,
        coalesce(function_from, started) AS started, coalesce(ended, $until) AS ended
    FROM {_PLACEMENTS} AND coalesce(function, workload) IN (SELECT unnest($workloads))
), changes AS (
    SELECT function, place, "at", sum(step) AS step, sum(step * number) AS number
    FROM pods, unnest([node, '']) AS places(place), (VALUES (started, 1), (ended, -1)) AS steps("at", step)
    GROUP BY ALL
), only_pods AS (
    SELECT function, place, "at", if(sum(step) OVER so_far = 1, sum(number) OVER so_far, NULL) AS number
    FROM changes WINDOW so_far AS (PARTITION BY function, place ORDER BY "at")
), located AS (
    SELECT a.function, a.version, a."start", a.warm_ms, coalesce(a.pod, l.pod, u.pod) AS pod,
        coalesce(a.node, l.node, u.node, '') AS place
    FROM (SELECT *, {_WARM_MS} AS warm_ms FROM {_USABLE_ACTIVATIONS} AND function IN (SELECT unnest($workloads))) AS a
    LEFT JOIN {LOGGED_PODS} AS l USING (activation_id)
    LEFT JOIN (
        FROM activation_usage WHERE cluster = $cluster AND "start" >= $since AND "start" < $until
    ) AS u USING (activation_id)
), attributed AS (
    SELECT a.function, a.version, epoch_ms(a."start") AS ms, a.warm_ms, coalesce(a.pod, pods.pod) AS pod
    FROM located AS a
    ASOF LEFT JOIN only_pods AS o ON o.function = a.function AND o.place = a.place AND a."start" >= o."at"
    LEFT JOIN pods ON pods.number = o.number
)
SELECT function AS workload, max(version) AS version, pod, min(ms) AS "start", max(ms) + 1 AS "end",
    ms // $slot_ms AS slot, avg(ln(warm_ms)) AS log_latency,
    if(count(*) >= {_MIN_ACTIVATIONS_FOR_P95}, ln(quantile_cont(warm_ms, 0.95)), NULL) AS log_p95
FROM attributed WHERE pod IS NOT NULL GROUP BY function, pod, slot
"""


def read_series(store: Store, trial: Trial, source: Source, workloads: Sequence[str], span: Period) -> pa.Table:
    """Read the latency of all pods of some workloads, in short transactions.

    Activations count if they succeeded, without their initialisation time. They are averaged over slots of a sixth of
    the follow-up, and at most ten minutes.

    Returns:
        One row per pod and window or slot, with the columns workload, version, pod, start and end (in epoch
        milliseconds), slot, log_latency and log_p95. The last is null for windows and for slots with few activations.
    """
    slot = timedelta(seconds=max(1, min(trial.follow_up_s // 6, 600)))

    def read_part(con: DuckDBPyConnection, part: Period) -> pa.Table:
        values = {"cluster": trial.cluster, "since": part.since, "until": part.until, "workloads": list(workloads)}
        if source == "windows":
            return query_arrow(con, _WINDOW_SERIES, values)
        return query_arrow(con, _ACTIVATION_SERIES, values | {"slot_ms": slot // timedelta(milliseconds=1)})

    parts = store.read(lambda con: split_period(con, source, trial.cluster, span))
    # A slot must not be split between two transactions.
    cuts = {part.since - timedelta(seconds=part.since.timestamp() % slot.seconds) for part in parts}
    starts = sorted(cuts)
    spans = map(Period, starts, [*starts[1:], span.until], strict=False)
    return pa.concat_tables([store.read(partial(read_part, part=part)) for part in spans])


# Latency from activations takes precedence over latency from windows.
_WORKLOAD_LATENCY = f"""
WITH pods AS (
    SELECT coalesce(function, workload) AS workload, bool_or(namespace = $namespace) AS in_namespace,
        sum(epoch(least(ended, $until)) - epoch(greatest(started, $since))) AS pod_seconds
    FROM {_PLACEMENTS} GROUP BY 1
), measured AS (
    SELECT function AS workload, avg(ln({_WARM_MS})) - ln(1000) AS log_latency, NULL AS pod_seconds, 1 AS preference
    FROM {_USABLE_ACTIVATIONS} GROUP BY 1
    UNION ALL
    SELECT workload, avg(ln(latency_sum_s / requests)), sum(seconds), 2 FROM windows
    WHERE cluster = $cluster AND "time" >= $since AND "time" < $until AND {_WINDOW_END} <= $until AND {_HAS_LATENCY}
    GROUP BY 1
)
SELECT workload, log_latency, greatest(coalesce(m.pod_seconds, p.pod_seconds) / (epoch($until) - epoch($since)), 1)
FROM measured AS m LEFT JOIN pods AS p USING (workload)
WHERE isfinite(log_latency) AND (
    $namespace = '' OR in_namespace OR starts_with(workload, $namespace || '/')
    OR workload IN (SELECT workload FROM trial_enrolments WHERE trial = $trial)
)
QUALIFY preference = min(preference) OVER (PARTITION BY workload)
"""


def read_workload_latency(
    con: DuckDBPyConnection, trial: Trial, span: Period
) -> tuple[dict[str, float], dict[str, float]]:
    """Return the mean log latency and the mean number of pods of each workload in a trial's scope during a time."""
    values = {"cluster": trial.cluster, "namespace": trial.namespace, "trial": trial.id}
    rows = con.execute(_WORKLOAD_LATENCY, values | {"since": span.since, "until": span.until}).fetchall()
    return {workload: value for workload, value, _ in rows}, {workload: pods for workload, _, pods in rows}


def count_nodes_in_use(con: DuckDBPyConnection, trial: Trial, span: Period) -> float | None:
    """Return the mean number of nodes with a pod of a trial's scope, or None if no such pod is known.

    The mean is taken over six instants. DaemonSet pods do not count, because they run on every node.
    """
    query = f"""
    SELECT nullif(count(DISTINCT (node, instant)), 0) / len($instants)
    FROM unnest($instants) AS instants(instant), {_PLACEMENTS} AND started <= instant
        AND coalesce(ended, $until) > instant AND NOT contains(coalesce(workload, ''), '/daemonset/')
        AND ($namespace IN ('', namespace) OR starts_with(workload, $namespace || '/'))
    """
    instants = [span.since + (span.until - span.since) * (index + 0.5) / 6 for index in range(6)]
    values = {"cluster": trial.cluster, "namespace": trial.namespace, "since": span.since, "until": span.until}
    nodes: float | None = con.execute(query, values | {"instants": instants}).fetchall()[0][0]
    return nodes
