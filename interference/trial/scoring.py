"""Find the pods of a trial's enrolments, and score the pods or periods whose data has been collected.

A stored score never changes. A pod or period without a score is examined again if data about it arrives later.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from functools import partial
from math import inf, isnan
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import from_floats, to_codes, to_floats, to_ints, to_micros, unique_strings
from featurestore.records.trials import ENROLMENT_LABEL, Trial
from featurestore.store.engine.database import Store
from featurestore.store.tables.decisions import CLOCK_TOLERANCE, LATE_DATA_WINDOW, MAX_SCHEDULING_DELAY
from featurestore.store.tables.queries import query_arrow
from interference.trial import latency_queries
from interference.trial.latency_queries import DataHorizon, Source
from interference.trial.scores import LatencySeries, list_reference_lags, score_period, score_pods
from pipeline.records import Period
from pipeline.workload_names import WorkloadName

NOT_STARTED: Final = "not seen on a node"
NO_SIGNAL: Final = "no latency signal"
NO_REFERENCE: Final = "no other replica or earlier latency to compare with"

#: Pods are scored in batches of admission times, which limits the memory that a backlog needs.
_BATCH_SECONDS: Final = 6 * 3600

#: The switchback period of an enrolment. It needs the parameters ``$started`` and ``$period_s``.
PERIOD_NUMBER: Final = 'floor((epoch_us("at") - epoch_us($started)) / 1e6 / $period_s)::BIGINT'

#: The ``generateName`` prefix of a pod's name.
NAME_PREFIX: Final = "regexp_replace(pod, '[^-]+$', '')"

#: The name or ``generateName`` prefix of each enrolled pod, with and without its namespace. It needs the parameters
#: ``$trial``, ``$cluster`` and ``$started``.
ENROLLED_NAMES: Final = """(
    SELECT DISTINCT enrolment, e."at", unnest([pod, e.namespace || '/' || pod]) AS name
    FROM trial_enrolments AS e JOIN decisions AS d ON d.decision = e.enrolment
    WHERE trial = $trial AND d.cluster = $cluster AND d."at" >= $started AND pod <> ''
)"""

# Only the first pod with an enrolment's label counts, because labels can be copied. An imported placement has no
# labels. Unless it names its enrolment, it belongs to the last one with its name, or to the only one with its name
# prefix in the five minutes before. A named pod may seem to start early, because files often round times.
_MATCH_PODS = f"""
WITH unmatched AS (
    FROM trial_enrolments ANTI JOIN trial_pods USING (trial, enrolment) WHERE trial = $trial
), candidates AS (
    FROM placements ANTI JOIN (FROM trial_pods WHERE trial = $trial) USING (uid)
    WHERE cluster = $cluster AND started >= (SELECT min("at") FROM unmatched) - INTERVAL 5 MINUTE
), imported AS (
    SELECT *, {NAME_PREFIX} AS prefix FROM candidates WHERE namespace = '' AND decision IS NULL
), names AS (
    SELECT *, count(*) OVER (PARTITION BY name ORDER BY "at" RANGE INTERVAL 5 MINUTE PRECEDING) = 1 AS is_alone,
        "at" - if(is_alone AND name NOT LIKE '%-', INTERVAL 5 MINUTE, $tolerance) AS since
    FROM {ENROLLED_NAMES} WHERE EXISTS (FROM imported)
), claims AS (
    SELECT if(namespace = '', decision, labels ->> $label) AS enrolment, uid, namespace, pod, node, started
    FROM candidates
    UNION ALL
    SELECT enrolment, uid, namespace, pod, node, started
    FROM imported AS c ASOF JOIN names ON names.name = c.pod AND c.started >= names.since
    WHERE c.started >= names."at" - $tolerance OR least(c.ended, c.last_seen) > names."at"
    UNION ALL
    SELECT enrolment, uid, namespace, pod, node, started
    FROM imported AS c ASOF JOIN names ON names.name = c.prefix AND c.started >= names.since
    WHERE is_alone
)
SELECT trial, enrolment, cluster, uid, pod, node, started FROM unmatched AS e JOIN claims AS c USING (enrolment)
WHERE c.namespace IN ('', e.namespace) AND started <= "at" + $max_delay
QUALIFY row_number() OVER (PARTITION BY enrolment ORDER BY started < "at" - $tolerance, started, uid) = 1
"""

# A unit is open until it has a score, or has no score and no new data.
_CLOSED_UNITS = 'SELECT unit FROM trial_scores WHERE trial = $trial AND (score IS NOT NULL OR "at" < $retry_since)'

# If a source has no data at all, its pods do not wait for it.
_DUE_PODS = f"""
WITH open AS (
    SELECT *, "at" + $follow_up AS deadline FROM trial_enrolments
    WHERE trial = $trial AND enrolment NOT IN ({_CLOSED_UNITS})
), due AS (
    SELECT *, workload IN (
        SELECT DISTINCT function FROM activations
        WHERE cluster = $cluster AND "start" >= (SELECT min("at") FROM open) - $follow_up
    ) AS is_function
    FROM open WHERE deadline <= least(if(is_function, $activations, $windows)::TIMESTAMPTZ, $now)
)
SELECT enrolment AS unit, deadline AS "at", arm, holdout_share, workload, is_function, due.namespace,
    coalesce(t.pod, d.pod, '') AS pod, t.pod IS NOT NULL AS has_started, greatest(t.started, due."at") AS since,
    p.phase IS NOT DISTINCT FROM 'Succeeded' AS completed,
    least(deadline, p.ended) AS until, epoch(due."at")::BIGINT // {_BATCH_SECONDS} AS batch
FROM due LEFT JOIN (FROM trial_pods WHERE trial = $trial) AS t USING (enrolment)
LEFT JOIN (SELECT uid, ended, phase FROM placements WHERE cluster = $cluster) AS p USING (uid)
LEFT JOIN (
    SELECT decision, pod FROM decisions WHERE cluster = $cluster AND "at" >= (SELECT min("at") FROM due)
) AS d ON d.decision = enrolment
QUALIFY row_number() OVER (PARTITION BY enrolment) = 1 ORDER BY deadline, enrolment
"""

# A period without enrolments is skipped. This adds no bias, because its arm has no effect before its first enrolment.
_DUE_PERIODS = f"""
SELECT {PERIOD_NUMBER} AS number, mode(arm), mode(holdout_share) FROM trial_enrolments
WHERE trial = $trial AND number >= 0 AND number < $n_complete AND number::VARCHAR NOT IN ({_CLOSED_UNITS})
GROUP BY number ORDER BY number
"""


def update_scores(store: Store, trial: Trial, coverage: DataHorizon, now: datetime, label_prefix: str) -> None:
    """Store the pods of new enrolments, and the scores of the pods or periods that `coverage` now includes."""
    values = {
        "trial": trial.id,
        "cluster": trial.cluster,
        "started": trial.started,
        "label": f"/{label_prefix}~1{ENROLMENT_LABEL}",  # a JSON pointer
        "tolerance": CLOCK_TOLERANCE,
        "max_delay": MAX_SCHEDULING_DELAY,
    }
    pods, retry_since = store.read(
        lambda con: (query_arrow(con, _MATCH_PODS, values), _choose_retry_time(con, trial, coverage, now))
    )
    if pods.num_rows:
        store.write(partial(_save_pods, pods=pods))
    score_due_units = _score_due_pods if trial.design == "holdout" else _score_due_periods
    for scores in score_due_units(store, trial, coverage, now, retry_since):
        store.write(partial(_save_scores, trial=trial, scores=scores, now=now))


def _choose_retry_time(con: DuckDBPyConnection, trial: Trial, coverage: DataHorizon, now: datetime) -> datetime:
    """Return the time from which measurements that gave no score are repeated."""
    [[last_run]] = con.execute("SELECT max(analyzed) FROM trial_scores WHERE trial = ?", [trial.id]).fetchall()
    late_data = None if last_run is None else latency_queries.find_late_data(con, trial, last_run)
    # Training assigns activations to pods some time after they have been collected.
    default = now if coverage.activations is None else now - LATE_DATA_WINDOW
    return min(late_data or default, default)


def _score_due_pods(
    store: Store, trial: Trial, coverage: DataHorizon, now: datetime, retry_since: datetime
) -> Iterator[pa.Table]:
    values = {
        "trial": trial.id,
        "cluster": trial.cluster,
        "follow_up": timedelta(seconds=trial.follow_up_s),
        "retry_since": retry_since,
        "windows": coverage.windows,
        "activations": coverage.activations,
        "now": now,
    }
    due = store.read(lambda con: query_arrow(con, _DUE_PODS, values))
    for batch in pc.unique(due["batch"]):
        for source in ("windows", "activations"):
            pods = due.filter((pc.field("batch") == batch) & (pc.field("is_function") == (source == "activations")))
            if pods.num_rows:
                yield _score_batch(store, trial, source, pods)


def _score_batch(store: Store, trial: Trial, source: Source, pods: pa.Table) -> pa.Table:
    follow_up = timedelta(seconds=trial.follow_up_s)
    span = Period(pc.min(pods["at"]).as_py() - 2 * follow_up, pc.max(pods["at"]).as_py())
    rows = latency_queries.read_series(store, trial, source, unique_strings(pods["workload"]).to_pylist(), span)
    scores, is_measured = _score_column(rows, "log_latency", pods, trial)
    causes = np.where(is_measured, NO_REFERENCE, np.where(pods["has_started"].to_numpy(), NO_SIGNAL, NOT_STARTED))
    return (
        pods.select(["unit", "at", "arm", "holdout_share"])
        .append_column("score", from_floats(scores))
        .append_column("p95_score", from_floats(_score_column(rows, "log_p95", pods, trial)[0]))
        .append_column("cause", pa.array(np.where(np.isnan(scores), causes, "")))
        .append_column("stopped_early", pa.array(_find_stopped_early(rows, pods, follow_up), pa.bool_()))
    )


def _find_stopped_early(rows: pa.Table, pods: pa.Table, follow_up: timedelta) -> list[bool]:
    """Return for each pod whether its latency ends before the last quarter of its follow-up, unless it completed."""
    latest = rows.group_by("pod").aggregate([("end", "max")])
    last_ms = dict(zip(latest["pod"].to_pylist(), latest["end_max"].to_pylist(), strict=True))
    return [
        not pod["completed"]
        and last_ms.get(f"{pod['namespace']}/{pod['pod']}", last_ms.get(pod["pod"], inf))
        < (pod["at"] - follow_up / 4).timestamp() * 1000
        for pod in pods.select(["namespace", "pod", "at", "completed"]).to_pylist()
    ]


def _score_column(rows: pa.Table, column: str, pods: pa.Table, trial: Trial) -> tuple[Floats, Mask]:
    """Call `score_pods` on one column of the rows from `read_series`."""
    rows = rows.filter(pc.is_valid(rows[column]))
    names = {key: unique_strings(rows[key]) for key in ("workload", "version", "pod")}
    series = LatencySeries(
        **{key: to_codes(rows[key], values).astype(np.int64) for key, values in names.items()},
        **{key: to_ints(rows[key], 0) for key in ("slot", "start", "end")},
        log_latency=to_floats(rows[column]),
    )
    # Collected windows name a pod with its namespace, activations without it, and imported files either way.
    qualified = to_codes(pc.binary_join_element_wise(pods["namespace"], pods["pod"], "/"), names["pod"])
    pod = np.where(qualified >= 0, qualified, to_codes(pods["pod"], names["pod"])).astype(np.int64)
    since, until = (to_micros(pods[key]) // 1000 for key in ("since", "until"))
    return score_pods(series, pod, since, until, round(trial.follow_up_s * 1000))


def _score_due_periods(
    store: Store, trial: Trial, coverage: DataHorizon, now: datetime, retry_since: datetime
) -> Iterator[pa.Table]:
    period = timedelta(seconds=trial.period_s)
    complete_until = min(filter(None, (coverage.windows, coverage.activations, trial.ended, now)))
    values = {
        "trial": trial.id,
        "started": trial.started,
        "period_s": trial.period_s,
        "n_complete": (complete_until - trial.started) // period,
        "retry_since": retry_since,
    }
    rows = []
    for number, arm, share in store.read(lambda con: con.execute(_DUE_PERIODS, values).fetchall()):
        end = trial.started + (number + 1) * period
        measurement = store.read(partial(_measure_period, trial=trial, span=Period(end - period / 2, end)))
        rows.append({"unit": str(number), "at": end, "arm": arm, "holdout_share": share} | measurement)
    if rows:
        yield pa.Table.from_pylist(rows)


def _read_period(
    con: DuckDBPyConnection, trial: Trial, span: Period
) -> tuple[dict[str, float], dict[str, float], list[dict[str, float]]]:
    """Read the arguments of `score_period`."""
    references = [
        latency_queries.read_workload_latency(con, trial, Period(span.since - lag, span.until - lag))[0]
        for lag in list_reference_lags(timedelta(seconds=trial.period_s))
    ]
    return *latency_queries.read_workload_latency(con, trial, span), references


class PeriodRescorer:
    """Scores the measured periods of a switchback again, for the workloads inside or outside one namespace."""

    def __init__(self, con: DuckDBPyConnection, trial: Trial) -> None:
        half = timedelta(seconds=trial.period_s / 2)
        ends = con.execute('SELECT unit, "at" FROM trial_scores WHERE trial = ?', [trial.id]).fetchall()
        self._periods = {unit: _read_period(con, trial, Period(end - half, end)) for unit, end in ends}
        enrolled = """
            SELECT workload, min(namespace) FROM trial_enrolments WHERE trial = ?
            GROUP BY 1 HAVING count(DISTINCT namespace) = 1
        """
        self._namespaces: dict[str, str] = dict(con.execute(enrolled, [trial.id]).fetchall())

    def list_namespaces(self) -> set[str]:
        """Return the namespaces whose latency is part of a score, even if they have enrolled no pod."""
        workloads = {workload for log_latency, _, _ in self._periods.values() for workload in log_latency}
        return set(map(self._find_namespace, workloads))

    def score(self, unit: str, namespace: str, *, inside: bool) -> float:
        """Return the score of a period, or NaN if the selected workloads have no latency or no reference."""
        log_latency, pods, references = self._periods[unit]
        selected = {
            workload: value
            for workload, value in log_latency.items()
            if (self._find_namespace(workload) == namespace) == inside
        }
        return score_period(selected, pods, references)

    def _find_namespace(self, workload: str) -> str:
        return self._namespaces.get(workload, WorkloadName.parse(workload).namespace)


def _measure_period(con: DuckDBPyConnection, trial: Trial, span: Period) -> dict[str, object]:
    log_latency, pods, references = _read_period(con, trial, span)
    score = score_period(log_latency, pods, references)
    nodes = latency_queries.count_nodes_in_use(con, trial, span)
    if isnan(score):
        return {"score": None, "cause": NO_REFERENCE if log_latency else NO_SIGNAL, "nodes": nodes}
    return {"score": round(score, 6), "cause": "", "nodes": nodes}


def _save_pods(con: DuckDBPyConnection, pods: pa.Table) -> None:
    """Store the pods of enrolments, and repeat the measurements that failed while the pod was unknown."""
    con.register("new_pods", pods)
    con.execute("INSERT INTO trial_pods BY NAME FROM new_pods ANTI JOIN trial_pods USING (trial, enrolment)")
    con.execute(
        "DELETE FROM trial_scores WHERE score IS NULL AND (trial, unit) IN (SELECT trial, enrolment FROM new_pods)"
    )
    con.unregister("new_pods")


def _save_scores(con: DuckDBPyConnection, trial: Trial, scores: pa.Table, now: datetime) -> None:
    """Store new scores, unless a concurrent analysis has already stored one for the same unit."""
    con.register("new_scores", scores)
    con.execute(
        "DELETE FROM trial_scores WHERE trial = ? AND score IS NULL AND unit IN (SELECT unit FROM new_scores)",
        [trial.id],
    )
    con.execute(
        """
        INSERT INTO trial_scores BY NAME SELECT $trial AS trial, $cluster AS cluster, $now AS analyzed, *
        FROM new_scores ANTI JOIN (FROM trial_scores WHERE trial = $trial) USING (unit)
        """,
        {"trial": trial.id, "cluster": trial.cluster, "now": now},
    )
    con.unregister("new_scores")
