"""Find the functions that slow each other down within one pod, which no placement can change.

The model compares runs by node. For a pair within one workload, it cannot tell that from harm between replicas.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.records.finding_parts import PodConflict
from featurestore.records.verdicts import Verdict
from featurestore.snapshot import Snapshot, iter_rows, read_subjects
from featurestore.store.tables.traced_pods import OWNED_RUNS
from pipeline.records import Period

#: Only this many of the newest runs are compared.
_MAX_RUNS: Final = 200_000
#: A smaller group of runs has no usable mean.
_MIN_RUNS: Final = 10

# A run meets those of the culprit that began before its end, and ended after its start. To leave itself out, a run of
# the culprit meets only those that began before it.
_MEETINGS: Final = f"""
WITH runs AS (
    SELECT function, pod, node, "start", "end", latency_ms FROM {OWNED_RUNS.format(table="activation_usage")}
    WHERE owner = $workload AND function IN ($victim, $culprit) AND pod IS NOT NULL AND "end" IS NOT NULL
    ORDER BY "start" DESC LIMIT {_MAX_RUNS}
), culprits AS (
    SELECT pod, node, "start", max("end") OVER (PARTITION BY pod ORDER BY "start") AS pod_end,
        max("end") OVER (PARTITION BY node ORDER BY "start") AS node_end
    FROM runs WHERE function = $culprit
), victims AS (
    SELECT *, if(function = $culprit, "start", "end") AS reach FROM runs WHERE function = $victim AND latency_ms > 0
)
SELECT CASE WHEN p.pod_end > v."start" THEN 'pod' WHEN n.node_end > v."start" THEN 'node' ELSE 'none' END AS met,
    avg(ln(latency_ms)), sum(latency_ms) / 1000, count(*)
FROM victims AS v ASOF LEFT JOIN culprits AS p ON p.pod = v.pod AND v.reach > p."start"
ASOF LEFT JOIN culprits AS n ON n.node = v.node AND v.reach > n."start"
GROUP BY met HAVING count(*) >= {_MIN_RUNS}
"""


class _Runs(NamedTuple):
    mean_log_latency: float
    total_s: float
    size: int


def find_pod_conflicts(con: DuckDBPyConnection, snapshot: Snapshot, cluster: str) -> dict[str, PodConflict]:
    """Return the conflict of each workload whose most harmful pair of own functions is one within its pods."""
    subjects = read_subjects(snapshot, cluster)
    is_found = (pc.field("cluster") == cluster) & (pc.field("verdict") == Verdict.FOUND.value)
    is_found &= pc.field("signal").is_null() & (pc.field("node_type") == "")
    own_pairs = defaultdict[str, list[dict[str, Any]]](list)
    for table in ("operation_pairs", "pairs"):
        for pair in iter_rows(snapshot[table].filter(is_found)) if subjects.workloads else ():
            pair |= {role: subjects.to_function(pair[role]) for role in ("victim", "aggressor")}
            for workload in subjects.workloads.intersection(subjects.list_owners(pair["victim"])):
                if {pair["victim"], pair["aggressor"]} <= set(subjects.list_functions(workload)):
                    own_pairs[workload].append(pair)
    conflicts = {}
    for workload, pairs in own_pairs.items():
        pairs.sort(key=lambda pair: -(pair["slowdown"] or 0.0) * (pair["effective_overlaps"] or 0.0))
        worst = pairs[0]
        culprit = worst["aggressor"]
        period = Period(worst["period_start"], worst["period_end"])
        scope = {"cluster": cluster, "since": period.since, "until": period.until, "workload": workload}
        meetings = _read_meetings(con, scope, worst["victim"], culprit)
        if not _is_within_pods(meetings):
            continue
        victims = list(
            dict.fromkeys(pair["victim"] for pair in pairs if pair["aggressor"] == culprit != pair["victim"])
        )
        if victims and victims[0] != worst["victim"]:
            meetings = _read_meetings(con, scope, victims[0], culprit)
        conflicts[workload] = PodConflict(culprit, victims, _compare_latencies(meetings) if victims else None)
    return conflicts


def _read_meetings(
    con: DuckDBPyConnection, scope: Mapping[str, object], victim: str, culprit: str
) -> dict[str, _Runs]:
    """Return the victim's runs by where they met the culprit: in their ``pod``, on their ``node``, or ``none``."""
    rows = con.execute(_MEETINGS, {**scope, "victim": victim, "culprit": culprit}).fetchall()
    return {place: _Runs(*sums) for place, *sums in rows}


def _is_within_pods(meetings: Mapping[str, _Runs]) -> bool:
    """Return whether a found slowdown between a workload's functions needs both runs to be in the same pod.

    That holds if runs that met the culprit only in another replica lost less than half as much, or if there are none.
    """
    log_latency = {place: runs.mean_log_latency for place, runs in meetings.items()}
    if "pod" not in log_latency or "node" not in log_latency:
        return "pod" in log_latency
    usual = log_latency.get("none", log_latency["node"])
    return log_latency["pod"] - usual > 2 * max(log_latency["node"] - usual, 0.0)


def _compare_latencies(meetings: Mapping[str, _Runs]) -> tuple[float, float] | None:
    alone = meetings.get("none") or meetings.get("node")
    together = meetings.get("pod")
    return (alone.total_s / alone.size, together.total_s / together.size) if alone and together else None
