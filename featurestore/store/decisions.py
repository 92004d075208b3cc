"""Records of the webhook's placement decisions, and their outcomes: where each pod ran, and how fast.

A decision is matched to the first pod with the same name that started after it, before the next decision for that
name, and within `MAX_SCHEDULING_DELAY`. Pods that are named after admission (generateName) or never created have no
outcome. An activation without a known pod counts for the most recently started pod of its function on its node.
"""

from datetime import datetime, timedelta
from typing import Annotated

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.queries import query_arrow
from featurestore.trial_records import Enrolment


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
SELECT d.cluster, d.decision, d."at", d.namespace, d.pod, d.function, d.document
FROM decisions AS d LEFT JOIN decision_outcomes AS o ON o.cluster = d.cluster AND o.decision = d.decision
WHERE d.pod <> '' AND (
    (o.decision IS NULL AND d."at" >= $now - $waits)
    OR (o.decision IS NOT NULL AND (o.ended IS NULL OR o.ended >= o.updated - $late))
)
"""

# Pods are matched against all decisions for their name, including those whose outcome is already final.
_MATCH_PODS = """
CREATE OR REPLACE TEMP TABLE placed AS
WITH about AS (
    SELECT cluster, namespace, pod, decision, "at", "at" - $slack AS since FROM decisions
    SEMI JOIN pending USING (cluster, namespace, pod)
), pods AS (
    SELECT p.cluster, p.uid, p.pod, p.node, p.function, p.started, p.ended, about.decision
    FROM placements AS p ASOF JOIN about ON about.cluster = p.cluster AND about.namespace = p.namespace
        AND about.pod = p.pod AND p.started >= about.since
    WHERE p.started <= about."at" + $waits
    QUALIFY row_number() OVER (PARTITION BY p.cluster, about.decision ORDER BY p.started, p.uid) = 1
)
SELECT pods.* EXCLUDE (function), coalesce(pods.function, pending.function) AS function, pending."at",
    from_json(json_extract(pending.document, '$.nodes'), '[{"name": "VARCHAR", "score": "DOUBLE"}]') AS ranked
FROM pods JOIN pending ON pending.cluster = pods.cluster AND pending.decision = pods.decision
"""

_INSERT_OUTCOMES = """
INSERT INTO decision_outcomes
WITH runs AS (
    SELECT p.cluster, p.decision, u.latency_ms FROM activation_use AS u ASOF JOIN placed AS p
        ON p.cluster = u.cluster AND p.node = u.node AND p.pod = u.pod AND u."start" >= p.started
    WHERE u."start" >= (SELECT min(started) FROM placed) AND u."start" <= coalesce(p.ended, $now)
    UNION ALL
    SELECT p.cluster, p.decision, u.latency_ms FROM activation_use AS u ASOF JOIN placed AS p
        ON p.cluster = u.cluster AND p.node = u.node AND p.function = u.function AND u."start" >= p.started
    WHERE u.pod IS NULL AND u."start" >= (SELECT min(started) FROM placed) AND u."start" <= coalesce(p.ended, $now)
), latency AS (
    SELECT cluster, decision, count(*) AS activations, median(latency_ms) AS p50_ms FROM runs GROUP BY ALL
), usual AS (
    SELECT f.cluster, f.function, f.p50_ms AS usual_ms FROM function_profiles AS f
    JOIN models AS m ON m.cluster = f.cluster AND m.model = f.model AND m.promoted WHERE f.node_type = ''
), seen AS (
    SELECT *, list_position(list_transform(ranked, lambda entry: entry.name), node) AS place FROM placed
)
SELECT seen.cluster, seen.decision, seen."at", uid, node, started, ended,
    CASE WHEN coalesce(len(ranked), 0) = 0 THEN NULL
        WHEN place IS NOT NULL AND place > 0 THEN ranked[place].score = ranked[1].score
        WHEN ranked[-1].score = ranked[1].score THEN NULL  -- the ranking was truncated within a tie for first place
        ELSE false END,
    coalesce(activations, 0), p50_ms, usual_ms, $now
FROM seen LEFT JOIN latency ON latency.cluster = seen.cluster AND latency.decision = seen.decision
    LEFT JOIN usual ON usual.cluster = seen.cluster AND usual.function = seen.function
"""


_SUMMARIZE_OUTCOMES = """
SELECT o.cluster, d.mode,
    CASE WHEN o.followed THEN 'yes' WHEN NOT o.followed THEN 'no' ELSE 'unknown' END AS followed,
    count(*) AS pods, median(o.p50_ms / o.usual_ms) FILTER (o.usual_ms > 0) AS latency_ratio
FROM decision_outcomes AS o JOIN decisions AS d ON d.cluster = o.cluster AND d.decision = o.decision
WHERE $until::TIMESTAMPTZ IS NULL OR o."at" <= $until
GROUP BY ALL ORDER BY ALL
"""


def summarize_outcomes(con: DuckDBPyConnection, until: datetime | None = None) -> pa.Table:
    """Summarise the outcomes of the stored decisions, optionally only of those made up to `until`.

    Returns:
        One row per cluster, mode and `followed` (yes, no or unknown), with the number of `pods` and the
        `latency_ratio`. The ratio is the median over pods of the pod's median latency divided by its
        function's usual latency. It is null if no pod ran an activation.
    """
    return query_arrow(con, _SUMMARIZE_OUTCOMES, {"until": until})


def update_outcomes(con: DuckDBPyConnection, now: datetime) -> int:
    """Match decisions to their pods, update the outcomes, and return the number of outcomes written.

    Only recent decisions without a pod, and decisions whose pod is running or ended recently, are processed.
    """
    con.execute(_SELECT_PENDING, {"now": now, "waits": MAX_SCHEDULING_DELAY, "late": LATE_DATA_WINDOW})
    con.execute(_MATCH_PODS, {"slack": CLOCK_TOLERANCE, "waits": MAX_SCHEDULING_DELAY})
    con.execute(
        "DELETE FROM decision_outcomes USING placed WHERE decision_outcomes.cluster = placed.cluster"
        " AND decision_outcomes.decision = placed.decision"
    )
    row = con.execute(_INSERT_OUTCOMES, {"now": now}).fetchone()
    con.execute("DROP TABLE pending; DROP TABLE placed")
    return int(row[0]) if row is not None else 0
