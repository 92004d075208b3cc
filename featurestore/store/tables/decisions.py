"""Records of the webhook's placement decisions, and their outcomes: where each pod ran, and how fast.

A decision is matched to a pod in its namespace that started within `MAX_SCHEDULING_DELAY` after it:

1. A patched pod has the decision ID in an annotation.
2. Otherwise, the first pod with the decision's pod name is used, unless it started after the next decision for that
   name.
3. A pod that is named after admission (generateName) gets the closest unmatched decision for its name prefix.
   Replicas that are created together may get each other's decisions, which are almost the same.

An activation without a known pod counts for the most recently started pod of its function on its node.
For a service, the latency is the median of the mean latencies of the pod's windows, and the usual latency is the same
for all pods of its workload in the last day.
"""

from bisect import bisect_left
from collections import defaultdict
from datetime import datetime, timedelta
from typing import Annotated

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.trials import Enrolment
from featurestore.store.engine.database import execute_counting
from featurestore.store.tables.queries import query_arrow


class Decision(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The record of what the admission webhook decided for one pod.

    `document` is the full recommendation, as any value that msgspec can encode. `trial` is set if this decision
    enrolled the pod in a trial.
    """

    decision: str
    at: Annotated[datetime, msgspec.Meta(tz=True)]
    cluster: str
    namespace: str
    pod: str
    function: str
    mode: str
    snapshot: str
    satisfiable: bool
    outcome: str
    document: object
    trial: Enrolment | None = None


class RawDecision(Decision, frozen=True, gc=False):
    """A decision read from a spool file, whose document is left as raw JSON."""

    document: msgspec.Raw


#: Maximum time between a decision and the start of its pod.
MAX_SCHEDULING_DELAY = timedelta(days=1)
#: Time after a pod's end during which its activations may still arrive.
LATE_DATA_WINDOW = timedelta(hours=1)
#: Tolerance for pod timestamps, which are rounded to seconds and come from another clock.
CLOCK_TOLERANCE = timedelta(seconds=2)

_SELECT_PENDING = """
CREATE OR REPLACE TEMP TABLE pending AS
SELECT d.cluster, d.decision, d."at", d.namespace, d.pod, d.function, d.document, o.uid
FROM decisions AS d LEFT JOIN decision_outcomes AS o ON o.cluster = d.cluster AND o.decision = d.decision
WHERE (o.decision IS NULL AND d."at" >= $now - $waits)
    OR (o.decision IS NOT NULL AND (o.ended IS NULL OR o.ended >= o.updated - $late))
"""

# Pods are matched against all decisions for their name, including those whose outcome is already final.
_MATCH_PODS = """
CREATE OR REPLACE TEMP TABLE matched AS
WITH about AS (
    SELECT cluster, namespace, pod, decision, "at", "at" - $slack AS since FROM decisions
    SEMI JOIN pending USING (cluster, namespace, pod)
), unannotated AS (
    SELECT cluster, namespace, pod, uid, started FROM placements ANTI JOIN decisions USING (cluster, decision)
), candidates AS (
    SELECT p.cluster, d.decision, p.uid, p.started, 1 AS priority
    FROM placements AS p JOIN pending AS d USING (cluster, namespace, decision)
    WHERE p.started <= d."at" + $waits
    UNION ALL
    SELECT p.cluster, about.decision, p.uid, p.started, 2
    FROM unannotated AS p ASOF JOIN about ON about.cluster = p.cluster AND about.namespace = p.namespace
        AND about.pod = p.pod AND p.started >= about.since
    WHERE p.started <= about."at" + $waits AND p.pod <> ''
    UNION ALL
    SELECT cluster, decision, uid, "at", 3 FROM pending WHERE uid IS NOT NULL AND pod LIKE '%-'
)
SELECT cluster, decision, uid FROM candidates
QUALIFY row_number() OVER (PARTITION BY cluster, decision ORDER BY priority, started, uid) = 1
"""

# Only a prefix can end with a hyphen. The API server cuts it to 58 characters and appends five random ones.
_UNMATCHED_DECISIONS = """
SELECT cluster, namespace, left(pod, 58) AS prefix, epoch("at") AS "at", decision
FROM pending ANTI JOIN matched USING (cluster, decision) WHERE pod LIKE '%-'
"""
_UNMATCHED_PODS = f"""
SELECT cluster, namespace, prefix, epoch(started), uid
FROM (SELECT *, left(pod, -5) AS prefix FROM placements WHERE decision IS NULL)
SEMI JOIN ({_UNMATCHED_DECISIONS}) USING (cluster, namespace, prefix)
ANTI JOIN matched USING (cluster, uid) ANTI JOIN decision_outcomes USING (cluster, uid)
ORDER BY started, uid
"""

_SELECT_PLACED = """
CREATE OR REPLACE TEMP TABLE placed AS
SELECT m.cluster, m.decision, m.uid, p.namespace, p.pod, p.node, p.started, p.ended, d."at",
    coalesce(p.function, d.function) AS function,
    from_json(json_extract(d.document, '$.nodes'), '[{"name": "VARCHAR", "score": "DOUBLE"}]') AS ranked,
    from_json(json_extract(d.document, '$.expected'), '["VARCHAR"]') AS expected,
    try_cast(json_extract(d.document, '$.n_expected') AS INTEGER) AS n_expected,
    try_cast(json_extract(d.document, '/harm/nodes/' || p.node) AS DOUBLE) AS listed_harm,
    try_cast(json_extract(d.document, '/harm/baseline') AS DOUBLE) AS baseline_harm,
    try_cast(json_extract(d.document, '/harm/sampling_interval') AS INTEGER) AS harm_weight
FROM (FROM matched UNION ALL FROM by_prefix) AS m
    JOIN pending AS d ON d.cluster = m.cluster AND d.decision = m.decision
    JOIN placements AS p ON p.cluster = m.cluster AND p.uid = m.uid
"""

_INSERT_OUTCOMES = """
INSERT INTO decision_outcomes (
    cluster, decision, "at", uid, node, started, ended, compliant, activations, p50_ms, usual_ms, updated,
    harm, baseline_harm, harm_weight
)
WITH runs AS (
    SELECT p.cluster, p.decision, u.function, u.latency_ms FROM activation_usage AS u ASOF JOIN placed AS p
        ON p.cluster = u.cluster AND p.node = u.node AND p.pod = u.pod AND u."start" >= p.started
    WHERE u."start" >= (SELECT min(started) FROM placed) AND u."start" <= coalesce(p.ended, $now)
    UNION ALL
    SELECT p.cluster, p.decision, u.function, u.latency_ms FROM activation_usage AS u ASOF JOIN placed AS p
        ON p.cluster = u.cluster AND p.node = u.node AND p.function = u.function AND u."start" >= p.started
    WHERE u.pod IS NULL AND u."start" >= (SELECT min(started) FROM placed) AND u."start" <= coalesce(p.ended, $now)
), usual AS (
    SELECT f.cluster, f.function, f.p50_ms AS usual_ms FROM function_profiles AS f
    JOIN models AS m ON m.cluster = f.cluster AND m.model = f.model AND m.active WHERE f.node_type = ''
), latency AS (  -- A workload's pod may run several functions, none of which has its name.
    SELECT cluster, decision, count(*) AS activations, median(latency_ms) AS p50_ms, median(usual_ms) AS of_runs_ms
    FROM runs LEFT JOIN usual USING (cluster, function) GROUP BY ALL
), served AS (
    SELECT cluster, workload, pod, node, "time", 1000 * latency_sum_s / requests AS latency_ms FROM windows
    WHERE requests > 0 AND isfinite(latency_sum_s) AND "time" >= $now - INTERVAL 1 DAY
        AND workload IN (SELECT function FROM placed)
), service_latency AS (
    SELECT p.cluster, p.decision, median(latency_ms) AS service_ms FROM served AS s JOIN placed AS p
        ON p.cluster = s.cluster AND p.node = s.node AND s.pod IN (p.pod, p.namespace || '/' || p.pod)
    WHERE s."time" BETWEEN p.started AND coalesce(p.ended, $now) GROUP BY ALL
), service_usual AS (
    SELECT cluster, workload, median(latency_ms) AS service_usual_ms FROM served GROUP BY ALL
), seen AS (
    SELECT *, list_position(list_transform(ranked, lambda entry: entry.name), node) AS place,
        coalesce(listed_harm, CASE WHEN harm_weight = 1 THEN 0 END) AS harm
    FROM placed
)
SELECT seen.cluster, seen.decision, seen."at", uid, node, started, ended,
    CASE WHEN coalesce(len(ranked), 0) = 0 THEN NULL
        WHEN list_contains(expected, node) OR ranked[place].score = ranked[1].score THEN true
        WHEN n_expected > len(expected) THEN NULL
        WHEN place > 0 THEN false
        WHEN ranked[-1].score = ranked[1].score THEN NULL  -- the ranking was truncated within a tie for first place
        ELSE false END,
    coalesce(activations, 0), coalesce(p50_ms, service_ms), coalesce(of_runs_ms, usual_ms, service_usual_ms), $now,
    harm, baseline_harm, harm_weight
FROM seen LEFT JOIN latency ON latency.cluster = seen.cluster AND latency.decision = seen.decision
    LEFT JOIN usual ON usual.cluster = seen.cluster AND usual.function = seen.function
    LEFT JOIN service_latency AS own ON own.cluster = seen.cluster AND own.decision = seen.decision
    LEFT JOIN service_usual AS all_pods ON all_pods.cluster = seen.cluster AND all_pods.workload = seen.function
"""


_SUMMARIZE_OUTCOMES = """
SELECT o.cluster, d.mode,
    CASE WHEN o.compliant THEN 'yes' WHEN NOT o.compliant THEN 'no' ELSE 'unknown' END AS compliant,
    count(*) AS pods, median(o.p50_ms / o.usual_ms) FILTER (o.usual_ms > 0) AS latency_ratio,
    coalesce(sum(o.harm_weight) FILTER (o.harm IS NOT NULL), 0)::BIGINT AS estimated_pods,
    coalesce(sum(o.harm_weight * o.baseline_harm) FILTER (o.harm IS NOT NULL), 0) AS baseline_harm,
    coalesce(sum(o.harm_weight * (o.baseline_harm - o.harm)), 0) AS avoided_harm
FROM decision_outcomes AS o JOIN decisions AS d ON d.cluster = o.cluster AND d.decision = o.decision
GROUP BY ALL ORDER BY ALL
"""


def summarize_outcomes(con: DuckDBPyConnection) -> pa.Table:
    """Summarise the outcomes of the stored decisions.

    Returns:
        One row per cluster, mode and `compliant` (yes, no or unknown), with the number of `pods` and the
        `latency_ratio`. The ratio is the median over pods of the pod's median latency divided by its
        workload's usual latency. It is null if no latency was measured. `baseline_harm` and `avoided_harm` are sums
        over the `estimated_pods` for which the model estimated the harm. If a decision lists the harm of only every
        n-th node, a pod on one of these nodes counts n times.
    """
    return query_arrow(con, _SUMMARIZE_OUTCOMES)


def update_outcomes(con: DuckDBPyConnection, now: datetime) -> int:
    """Match decisions to their pods, update the outcomes, and return the number of outcomes written.

    Only recent decisions without a pod, and decisions whose pod is running or ended recently, are processed.
    """
    con.execute(_SELECT_PENDING, {"now": now, "waits": MAX_SCHEDULING_DELAY, "late": LATE_DATA_WINDOW})
    if con.execute("SELECT count(*) FROM pending").fetchall() == [(0,)]:
        con.execute("DROP TABLE pending")
        return 0
    con.execute(_MATCH_PODS, {"slack": CLOCK_TOLERANCE, "waits": MAX_SCHEDULING_DELAY})
    con.register("by_prefix", _match_generated_names(con))
    con.execute(_SELECT_PLACED)
    con.unregister("by_prefix")
    con.execute(
        "DELETE FROM decision_outcomes USING placed WHERE decision_outcomes.cluster = placed.cluster"
        " AND decision_outcomes.decision = placed.decision"
    )
    written = execute_counting(con, _INSERT_OUTCOMES, {"now": now})
    con.execute("DROP TABLE pending; DROP TABLE matched; DROP TABLE placed")
    return written


def _match_generated_names(con: DuckDBPyConnection) -> pa.Table:
    """Give each unmatched pod, in order of start, the closest unmatched decision for its name prefix."""
    unmatched: dict[tuple[str, ...], list[tuple[float, str]]] = defaultdict(list)
    for *key, at, decision in con.execute(f'{_UNMATCHED_DECISIONS} ORDER BY "at", decision').fetchall():
        unmatched[tuple(key)].append((at, decision))
    matches = []
    for cluster, namespace, prefix, started, uid in con.execute(_UNMATCHED_PODS).fetchall():
        decisions = unmatched[cluster, namespace, prefix]
        position = bisect_left(decisions, (started,))
        delays = {
            index: started - decisions[index][0] for index in (position - 1, position) if 0 <= index < len(decisions)
        }
        possible = [
            (abs(delay), index)
            for index, delay in delays.items()
            if -CLOCK_TOLERANCE.total_seconds() <= delay <= MAX_SCHEDULING_DELAY.total_seconds()
        ]
        if possible:
            matches.append({"cluster": cluster, "decision": decisions.pop(min(possible)[1])[1], "uid": uid})
    return pa.Table.from_pylist(matches, pa.schema(dict.fromkeys(("cluster", "decision", "uid"), pa.string())))
