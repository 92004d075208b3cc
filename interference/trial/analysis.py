"""Analyse a trial from the store: score what is new, and summarise all stored measurements.

An enrolment is confirmed once its pod has been listed or has a placement. Anyone who can call the webhook can cause
an enrolment, so in a cluster with an API server only confirmed ones count. Pods with a scheduling gate never count.
"""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

import numpy as np
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.arrow_conversion import to_floats, to_mask
from featurestore.records.trials import HARMFUL_VERDICTS, ArmSummary, Trial, TrialResult
from featurestore.store.engine.database import Store
from featurestore.store.tables.queries import query_arrow
from interference.trial.confidence_sequence import POD_TUNING
from interference.trial.displacement import measure_displacement
from interference.trial.latency_queries import DataHorizon, read_coverage
from interference.trial.scoring import (
    ENROLLED_NAMES,
    NAME_PREFIX,
    NO_REFERENCE,
    PERIOD_NUMBER,
    PeriodRescorer,
    update_scores,
)
from interference.trial.verdict import Samples, TrialMeasurements, build_result

#: A pod counts as Pending if it has not started on a node this long after its admission, or within its follow-up.
PENDING_AFTER: Final = timedelta(minutes=5)
#: The entry of `TrialResult.unscored` for pods that may still get a score.
WAITING: Final = "measurement still running or not yet collected"
#: The same for pods that will not get one, because the trial was halted or their switchback period was cut short.
CUT_SHORT: Final = "trial ended first"
#: The same for pods whose data may have been imported already, but is ignored until its time has come.
FUTURE_DATA: Final = "data dated in the future is not used yet; wait, or use a shorter --follow-up or --period"
#: The same for pods whose imported placement cannot be matched with their admission.
_STARTS_EARLY: Final = "the imported placement starts before the pod's admission"
_AMBIGUOUS_NAME: Final = "generated name is ambiguous; import placements with the column trial_enrolment"

# `is_pending` is null until placements have been collected for the whole waiting time, even if the pod has started.
# It is also null if an imported placement may be the pod's. A pod with measured latency has run, even without one.
_COLLECT_PODS = f"""
CREATE OR REPLACE TEMP TABLE counted AS
WITH unclaimed AS (
    SELECT pod, if(started >= $started - INTERVAL 5 MINUTE, {NAME_PREFIX}, NULL) AS prefix
    FROM placements ANTI JOIN (FROM trial_pods WHERE trial = $trial) USING (uid)
    WHERE cluster = $cluster AND namespace = '' AND decision IS NULL AND last_seen >= $started
), unidentified AS (
    SELECT enrolment, if(bool_or(name LIKE '%-'), $ambiguous, $starts_early) AS problem FROM {ENROLLED_NAMES}
    WHERE name IN (SELECT unnest([pod, prefix]) FROM unclaimed)
        AND enrolment NOT IN (SELECT enrolment FROM trial_pods WHERE trial = $trial)
    GROUP BY enrolment
)
SELECT e.arm, e.holdout_share, e."at", e.unit, e.namespace, t.node, s.unit IS NULL AS is_waiting,
    CASE WHEN NOT is_waiting THEN coalesce(e.seen = 'crashed' OR s.stopped_early, false) END AS is_crashed,
    if(s.cause = '' OR e.unit <> e.enrolment, s.cause, coalesce(u.problem, s.cause)) AS cause,
    epoch(t.started) - epoch(least(e."at", t.started)) AS seconds_to_start,
    e.unit = e.enrolment AND coalesce(s.cause IN ('', $no_reference), false) AS has_latency,
    CASE WHEN e."at" + $timeout <= $listed AND u.problem IS NULL
        THEN coalesce(t.started > e."at" + $timeout, NOT has_latency) END AS is_pending
FROM (SELECT *, {{unit}}::VARCHAR AS unit FROM trial_enrolments WHERE trial = $trial) AS e
LEFT JOIN (FROM trial_pods WHERE trial = $trial) AS t USING (enrolment)
LEFT JOIN unidentified AS u USING (enrolment)
LEFT JOIN (FROM trial_scores WHERE trial = $trial) AS s USING (unit)
WHERE e.seen IS DISTINCT FROM 'gated' AND (NOT $confirmed_only OR e.seen IS NOT NULL OR t.uid IS NOT NULL)
"""

# The queries below read the pods of one namespace, or of all other namespaces.
_SELECT_PODS = "CREATE OR REPLACE TEMP TABLE enrolled AS FROM counted WHERE (namespace = $namespace) = $inside"

_HAS_FUTURE_DATA = """
SELECT EXISTS (FROM windows WHERE cluster = $cluster AND "time" > $now + INTERVAL 1 MINUTE)
    OR EXISTS (FROM activations WHERE cluster = $cluster AND "start" > $now + INTERVAL 1 MINUTE)
"""

_SUMMARIZE_ARMS = """
SELECT arm, count(*), count(*) FILTER (cause = ''), count(*) FILTER (is_pending), median(seconds_to_start),
    nullif(count(DISTINCT node), 0)::DOUBLE
FROM enrolled GROUP BY arm
"""

_SHARE_BY_UNIT = """
SELECT mode(arm) = 'advised' AS advised, mode(holdout_share) AS holdout_share, avg({event}::INTEGER) AS share
FROM enrolled GROUP BY unit HAVING count({event}) = count(*) ORDER BY min("at"), unit
"""

_SCORES = """
SELECT unit, arm = 'advised' AS advised, holdout_share, score, p95_score, epoch("at") AS measured_at,
    bool_or(score IS NOT NULL) OVER (PARTITION BY workload) AS has_signal
FROM trial_scores LEFT JOIN (SELECT trial, enrolment AS unit, workload FROM trial_enrolments) USING (trial, unit)
WHERE trial = ? AND unit IN (SELECT unit FROM enrolled) ORDER BY analyzed, "at", unit
"""

_LONG_LIVED_SHARE = """
SELECT avg((coalesce(p.ended, p.last_seen) > t.started + $half_period)::INTEGER)
FROM trial_pods AS t JOIN placements AS p USING (cluster, uid)
WHERE t.trial = $trial AND t.started + $half_period < $listed
"""


def analyze_trial(
    store: Store, trial: Trial, now: datetime, *, label_prefix: str, confirmed_only: bool = False
) -> TrialResult:
    """Score the pods or periods whose data has arrived since the last call, and return the trial's result.

    New scores are written to the store. Data after `now` is ignored. A stopped trial still measures the pods that it
    has enrolled, and a halted trial ignores data from after the halt. `label_prefix` is the prefix of the labels that
    the webhook sets, without the slash.

    Raises:
        TemporaryError: If the store stays locked.
    """

    def measure(con: DuckDBPyConnection) -> TrialMeasurements:
        _collect_pods(con, trial, coverage, confirmed_only)
        measurements = _read_measurements(con, trial, coverage, now)
        if trial.design == "switchback" or len(measurements.scores.drop_missing().values) < POD_TUNING.min_samples:
            return measurements
        return replace(measurements, displacement=measure_displacement(con, trial, until))

    with store.session() as session:
        until = min(now, trial.ended or now) if trial.state == "halted" else now
        coverage = session.read(lambda con: read_coverage(con, trial, until))
        update_scores(session, trial, coverage, until, label_prefix)
        measurements = session.read(measure)
    return build_result(trial, measurements, now)


def find_harmed_namespaces(
    store: Store, trial: Trial, now: datetime, *, confirmed_only: bool
) -> dict[str, TrialResult] | None:
    """Find out where a trial of a whole cluster shows harm, after `analyze_trial` has found some.

    Returns:
        None if the harm remains whichever namespace is left out. Otherwise, the result of each namespace whose own
        pods show harm.
    """

    def find(con: DuckDBPyConnection) -> dict[str, TrialResult] | None:
        def analyze(namespace: str, *, inside: bool) -> TrialResult:
            measurements = _read_measurements(con, trial, coverage, now, namespace, inside=inside)
            if rescorer is not None:
                units = query_arrow(con, _SCORES, [trial.id])["unit"].to_pylist()
                scores = np.array([rescorer.score(unit, namespace, inside=inside) for unit in units], float)
                measurements = replace(measurements, scores=replace(measurements.scores, values=scores))
            return build_result(trial, measurements, now)

        def remains_without(namespace: str) -> bool:
            return analyze(namespace, inside=False).verdict in HARMFUL_VERDICTS

        coverage = read_coverage(con, trial, now)
        _collect_pods(con, trial, coverage, confirmed_only)
        largest_first = "SELECT namespace FROM counted GROUP BY 1 ORDER BY count(*) DESC, 1"
        namespaces = [namespace for (namespace,) in con.execute(largest_first).fetchall()]
        # The stored score of a period mixes the latency of all namespaces.
        rescorer = PeriodRescorer(con, trial) if trial.design == "switchback" else None
        unenrolled = rescorer.list_namespaces().difference(namespaces) if rescorer else set()
        if all(map(remains_without, unenrolled)):
            if all(map(remains_without, namespaces)):
                return None
            if len(namespaces) == 1:  # Only its pods got advice, so the harm to the others counts against it.
                rescorer = None
        results = {namespace: analyze(namespace, inside=True) for namespace in namespaces if namespace}
        return {namespace: result for namespace, result in results.items() if result.verdict in HARMFUL_VERDICTS}

    return store.read(find)


def _collect_pods(con: DuckDBPyConnection, trial: Trial, coverage: DataHorizon, confirmed_only: bool) -> None:
    is_switchback = trial.design == "switchback"
    con.execute(
        _COLLECT_PODS.format(unit=PERIOD_NUMBER if is_switchback else "enrolment"),
        {"trial": trial.id, "listed": coverage.placements, "confirmed_only": confirmed_only}
        | {"cluster": trial.cluster, "started": trial.started}
        | {"timeout": min(PENDING_AFTER, timedelta(seconds=trial.follow_up_s))}
        | {"ambiguous": _AMBIGUOUS_NAME, "starts_early": _STARTS_EARLY, "no_reference": NO_REFERENCE}
        | ({"period_s": trial.period_s} if is_switchback else {}),
    )


def _read_measurements(
    con: DuckDBPyConnection,
    trial: Trial,
    coverage: DataHorizon,
    now: datetime,
    namespace: str = "",
    *,
    inside: bool = False,
) -> TrialMeasurements:
    """Summarise the collected pods that are inside a namespace, or outside it."""
    is_switchback = trial.design == "switchback"
    values = {"trial": trial.id, "listed": coverage.placements}
    con.execute(_SELECT_PODS, {"namespace": namespace, "inside": inside})
    period_nodes = dict(
        con.execute("SELECT arm, avg(nodes) FROM trial_scores WHERE trial = ? GROUP BY arm", [trial.id]).fetchall()
    )
    arms = {
        arm: ArmSummary(
            enrolled=enrolled,
            scored=scored,
            pending=pending,
            median_time_to_schedule_s=seconds,
            nodes_used=period_nodes.get(arm) if is_switchback else nodes,
        )
        for arm, enrolled, scored, pending, seconds, nodes in con.execute(_SUMMARIZE_ARMS).fetchall()
    }
    unscored = con.execute(
        "SELECT coalesce(cause, ?), count(*) FROM enrolled WHERE cause IS DISTINCT FROM '' GROUP BY 1 ORDER BY 1",
        [_explain_waiting(con, trial, now)],
    ).fetchall()
    [[waiting]] = con.execute("SELECT count(DISTINCT unit) FROM enrolled WHERE is_waiting").fetchall()
    long_lived_share = None
    if is_switchback:
        half_period = timedelta(seconds=trial.period_s / 2)
        [[long_lived_share]] = con.execute(_LONG_LIVED_SHARE, values | {"half_period": half_period}).fetchall()
    scores = query_arrow(con, _SCORES, [trial.id])
    return TrialMeasurements(
        scores=_to_samples(scores, "score"),
        p95_scores=_to_samples(scores, "p95_score"),
        measured_at=to_floats(scores["measured_at"]),
        pending=_to_samples(query_arrow(con, _SHARE_BY_UNIT.format(event="is_pending")), "share"),
        crashed=_to_samples(query_arrow(con, _SHARE_BY_UNIT.format(event="is_crashed")), "share"),
        waiting=waiting,
        advised=arms.get("advised", ArmSummary()),
        held_out=arms.get("held-out", ArmSummary()),
        unscored=dict(unscored),
        long_lived_share=long_lived_share or 0.0,
        has_signal=to_mask(scores["has_signal"]),
    )


def _explain_waiting(con: DuckDBPyConnection, trial: Trial, now: datetime) -> str:
    """Return why some pods have not been measured."""
    if trial.state == "halted" or (trial.design == "switchback" and trial.state == "stopped"):
        return CUT_SHORT
    [[has_future_data]] = con.execute(_HAS_FUTURE_DATA, {"cluster": trial.cluster, "now": now}).fetchall()
    return FUTURE_DATA if has_future_data else WAITING


def _to_samples(table: pa.Table, column: str) -> Samples:
    return Samples(to_floats(table[column]), to_mask(table["advised"]), to_floats(table["holdout_share"]))
