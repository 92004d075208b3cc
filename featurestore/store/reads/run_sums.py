"""Sum the runs of functions by minute, in the form in which services have their requests and their calls.

Sampled runs are scaled to all runs. Traced runs count for their workload.
"""

from collections.abc import Collection
from typing import Any, Final

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.findings import UNKNOWN_BACKEND
from featurestore.store.reads.sampling import read_samples
from featurestore.store.tables.queries import query_arrow
from featurestore.store.tables.traced_pods import MEASURED_RUNS, OWNED_RUNS
from pipeline.records import Period
from pipeline.schemas import CALLS

_MINUTE: Final = 'to_timestamp(60 * floor(epoch("start") / 60))'
_SHARES: Final = "(SELECT unnest($sampled::VARCHAR[]) AS function, unnest($shares::DOUBLE[]) AS share)"
_IS_SELECTED: Final = "($names::VARCHAR[] IS NULL OR owner IN $names::VARCHAR[])"
_RECORDS: Final = OWNED_RUNS.format(table="activations")
_BASELINES: Final = """(
SELECT function, node, baseline_ms FROM baselines JOIN (
    SELECT cluster, model, node, arg_max(node_type, activations) AS node_type FROM latencies
    WHERE cluster = $cluster AND model = (SELECT max(model) FROM latencies WHERE cluster = $cluster) GROUP BY ALL
) USING (cluster, model, node_type)
)"""

#: Spans do not time a cold start, so it is what the run took more than the function's warm ones.
_SUMS: Final = f"""
WITH runs AS NOT MATERIALIZED (FROM {MEASURED_RUNS} WHERE latency_ms IS NOT NULL AND {_IS_SELECTED}),
records AS NOT MATERIALIZED (
    SELECT *, init_ms > 0 AS is_cold, is_tail_sampled IS NOT NULL AS is_traced,
        coalesce(duration_ms, (epoch_us("end") - epoch_us("start")) / 1000) AS whole_ms
    FROM {_RECORDS} WHERE NOT composite AND "end" IS NOT NULL AND {_IS_SELECTED}
), latencies AS (
    SELECT {_MINUTE} AS "time", owner AS workload, sum(1 / coalesce(share, 1)) AS requests,
        sum(adjusted_ms / 1000 / coalesce(share, 1)) AS latency_sum_s,
        sum(latency_ms / 1000 / coalesce(share, 1)) AS unadjusted_latency_sum_s, max(is_adjusted)::DOUBLE AS is_mixed,
        sum(baseline_ms / 1000 / coalesce(share, 1)) FILTER (NOT is_adjusted) AS baseline_sum_s
    FROM runs LEFT JOIN {_SHARES} USING (function) LEFT JOIN {_BASELINES} USING (function, node)
    WHERE NOT has_metric AND ($names IS NOT NULL OR owner NOT IN (SELECT owner FROM runs WHERE has_metric))
    GROUP BY ALL
), starts AS (
    SELECT {_MINUTE} AS "time", owner AS workload, count(*)::DOUBLE AS runs,
        count(*) FILTER (is_cold)::DOUBLE AS cold_runs, max(version) AS version,
        sum(greatest(wait_ms, 0)) FILTER (wait_ms IS NOT NULL) / 1000 AS queue_s,
        sum(greatest(wait_ms, 0)) FILTER (is_cold) / 1000 AS cold_queue_s,
        sum(least(init_ms, whole_ms)) FILTER (is_cold AND NOT is_traced) / 1000 AS init_s,
        greatest(sum(whole_ms - warm_ms) FILTER (is_cold AND is_traced), 0) / 1000 AS cold_excess_s
    FROM records LEFT JOIN (
        SELECT function, avg(whole_ms) AS warm_ms FROM records WHERE is_traced AND is_cold IS NOT true GROUP BY ALL
    ) USING (function) GROUP BY ALL
)
SELECT *, 60.0::DOUBLE AS seconds FROM latencies FULL JOIN starts USING ("time", workload)
"""

#: Each callee gets its share of the time in which any call was open, so parallel calls count once. A span is only its
#: caller's word, so it confirms no call to another namespace.
_CALLS: Final = f"""
WITH items AS (
    SELECT "start", function, owner, unnest(calls) AS item,
        call_ms / nullif(list_sum(list_transform(calls, lambda item: item.wait_ms)), 0) AS scale
    FROM {_RECORDS} WHERE calls IS NOT NULL AND {_IS_SELECTED}
), named AS (
    SELECT *, coalesce(workload, nullif(replace(item.host, '/', ' '), ''), $unknown) AS name
    FROM items LEFT JOIN (
        SELECT function AS called, coalesce(min(workload), function) AS workload FROM traced_pods
        WHERE cluster = $cluster GROUP BY function
    ) ON called = item.callee
)
SELECT {_MINUTE} AS "time", 60.0::DOUBLE AS seconds, owner AS caller, name AS callee,
    coalesce(max(item.host), '') AS address, sum(item.calls / coalesce(share, 1)) AS calls,
    sum(item.wait_ms * scale / 1000 / coalesce(share, 1)) AS duration_s,
    starts_with(name, split_part(owner, '/', 1) || '/') AS is_confirmed
FROM named LEFT JOIN {_SHARES} USING (function) WHERE name <> owner GROUP BY ALL ORDER BY ALL
"""


def sum_activations(
    con: DuckDBPyConnection, cluster: str, period: Period, workloads: Collection[str] | None = None
) -> pa.Table:
    """Return the runs of some or all workloads as windows of a minute, which have no pod.

    The latency excludes the wait and the initialisation. It is null in the hours for which the workload's own windows
    have one. Without `workloads`, it is null throughout if they have one in any hour. These columns are added:

    - ``runs``, ``cold_runs``: The stored runs, of which the following are sums, and the cold ones among them.
    - ``queue_s``, ``cold_queue_s``: Their wait, and that of the cold ones. Null if no run has one.
    - ``init_s``, ``cold_excess_s``: Their cold starts. The second is a part of the latency.
    - ``baseline_sum_s``: The latency that the newest model expects of them alone, on the types of their nodes.
    - ``is_mixed``: 1 if the workload runs several functions.
    - ``version``: The highest version.
    """
    return query_arrow(con, _SUMS, _bind(con, cluster, period, workloads))


def sum_calls(
    con: DuckDBPyConnection, cluster: str, period: Period, callers: Collection[str] | None = None
) -> pa.Table:
    """Return the calls in the spans of some or all workloads, as rows of `pipeline.schemas.CALLS`."""
    values = _bind(con, cluster, period, callers) | {"unknown": UNKNOWN_BACKEND}
    return query_arrow(con, _CALLS, values).cast(CALLS)


def _bind(con: DuckDBPyConnection, cluster: str, period: Period, names: Collection[str] | None) -> dict[str, Any]:
    samples = read_samples(con, cluster, period)
    return {
        "cluster": cluster,
        "since": period.since,
        "until": period.until,
        "names": None if names is None else list(names),
        "sampled": list(samples),
        "shares": [sample.share for sample in samples.values()],
    }
