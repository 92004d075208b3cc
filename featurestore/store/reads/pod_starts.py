"""Measure how functions get their pods: created for them, or prewarmed before any webhook could know the function."""

from datetime import datetime

import pandas as pd
from duckdb import DuckDBPyConnection

from featurestore.records.finding_parts import PodStarts
from pipeline.function_names import is_prewarm_pod
from pipeline.records import Period

# The wait of a cold start includes the creation of its pod.
_PODS = """
SELECT a.function, kind, coalesce(memory_mb, 0) AS memory_mb, coalesce(u.pod, '') AS pod, count(*) AS activations,
    count(init_ms) AS starts, avg(wait_ms + init_ms) / 1000 AS start_s,
    epoch(min("start")) AS first, epoch(max("start")) AS last
FROM activations AS a JOIN activation_usage AS u USING (cluster, activation_id, "start")
WHERE cluster = ? AND "start" >= ? AND "start" < ? AND (u.pod IS NOT NULL OR u.method = 'none') GROUP BY ALL
"""
# A pod's name has a meaning only in a namespace where functions run.
_SIZES = """
SELECT DISTINCT pod, (memory_limit_bytes / 1048576)::BIGINT FROM placements
WHERE cluster = $cluster AND contains(pod, '-prewarm') AND memory_limit_bytes > 0
    AND coalesce(ended, $since) >= $since
    AND namespace IN (SELECT namespace FROM placements WHERE cluster = $cluster AND function IS NOT NULL)
"""
#: OpenWhisk's default for the largest memory size.
_DEFAULT_MAX_MB = 512
_STEP_MB = 16


def read_pod_starts(con: DuckDBPyConnection, cluster: str, period: Period) -> dict[str, PodStarts]:
    """Describe each function whose pods are known, from its activations with its latest memory size."""
    pods = con.execute(_PODS, [cluster, period.since, period.until]).df()
    return summarize_pods(pods, read_prewarmed_sizes(con, cluster, period.since)) if len(pods) else {}


def read_prewarmed_sizes(con: DuckDBPyConnection, cluster: str, since: datetime) -> set[int]:
    """Return the memory limits, in MiB, of the prewarmed pods that have existed since a time."""
    rows = con.execute(_SIZES, {"cluster": cluster, "since": since}).fetchall()
    return {size for pod, size in rows if is_prewarm_pod(pod)}


def summarize_pods(pods: pd.DataFrame, prewarmed_mb: set[int]) -> dict[str, PodStarts]:
    """Summarise one row for each function and pod. `prewarmed_mb` adds the sizes of unused prewarmed pods."""
    pods = pods.assign(is_prewarmed=pods["pod"].map(is_prewarm_pod))
    pods["is_own"] = ~pods["is_prewarmed"] & (pods["pod"] != "")
    prewarmed_mb = prewarmed_mb | set(pods.loc[pods["is_prewarmed"], "memory_mb"])
    max_mb = max(_DEFAULT_MAX_MB, int(pods["memory_mb"].max()))
    days = max(pods["last"].max() - pods["first"].min(), 1.0) / 86_400
    own_start_s, prewarmed_start_s = (
        pods[pods[column]].groupby("kind")["start_s"].mean() for column in ("is_own", "is_prewarmed")
    )
    delay_s = (own_start_s - prewarmed_start_s).clip(lower=0).dropna()

    summaries = {}
    for function, rows in pods.sort_values("last").groupby("function"):
        kind = rows["kind"].iloc[-1]
        memory_mb = int(rows["memory_mb"].iloc[-1])
        current = rows[rows["memory_mb"] == memory_mb]
        if (current["pod"] == "").all():
            continue
        shares = current["activations"] / current["activations"].sum()
        starts_per_day = current.loc[current["is_prewarmed"], "starts"].sum() / days
        larger = (size for size in range(memory_mb + _STEP_MB, max_mb + 1, _STEP_MB) if size not in prewarmed_mb)
        summaries[str(function)] = PodStarts(
            own_share=float(shares[current["is_own"]].sum()),
            prewarmed_share=float(shares[current["is_prewarmed"]].sum()),
            memory_mb=memory_mb,
            unshared_memory_mb=next(larger, None) if memory_mb else None,
            saved_s_per_day=float(starts_per_day * delay_s[kind]) if kind in delay_s else None,
        )
    return summaries
