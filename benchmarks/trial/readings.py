"""Analyse a simulated cluster with the product's code, either in memory or through a store."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

import numpy as np
import pyarrow as pa
from duckdb import DuckDBPyConnection

from benchmarks.trial.simulator import (
    FOLLOW_UP_WINDOWS,
    HISTORY_WINDOWS,
    N_REPLICAS,
    WINDOW_S,
    WINDOWS_PER_DAY,
    Cluster,
    Scenario,
)
from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import TIME
from featurestore.records.trials import ENROLMENT_LABEL, Trial, TrialResult
from featurestore.store.engine.database import Store
from interference.trial.analysis import analyze_trial
from interference.trial.confidence_sequence import PERIOD_TUNING, POD_TUNING, ArmDifference, compare_arms
from interference.trial.event_excess import compute_log_evidence
from interference.trial.scores import LatencySeries, list_reference_lags, score_period, score_pods
from interference.trial.verdict import FALSE_PENDING_RATE

_ORIGIN: Final = datetime(2026, 1, 5, tzinfo=UTC)
_WINDOW: Final = timedelta(seconds=WINDOW_S)
_PREFIX: Final = "example.org"


@dataclass(frozen=True, slots=True)
class Readings:
    """The result of a trial that is read after every pod or period.

    Attributes:
        latency: The confidence sequence.
        days_to_faster: Days until the first verdict ``faster``, or infinity.
        days_to_slower: The same for ``slower``.
        days_to_pending: The same for ``pending``. It is not computed for a switchback.
    """

    latency: ArmDifference
    days_to_faster: float
    days_to_slower: float
    days_to_pending: float


def read_in_memory(scenario: Scenario, cluster: Cluster) -> Readings:
    """Score a cluster's pods or periods, and find the first time of each verdict."""
    days_to_pending = np.inf
    if scenario.design == "holdout":
        pods = np.flatnonzero(
            (cluster.start >= HISTORY_WINDOWS) & (cluster.start + FOLLOW_UP_WINDOWS <= len(cluster.pod))
        )
        scores, ends, tuning = _score_pods(cluster, pods), cluster.start[pods] + FOLLOW_UP_WINDOWS, POD_TUNING
        evidence = compute_log_evidence(cluster.pending[pods], cluster.advised[pods], cluster.holdout_share[pods])
        days_to_pending = _first_day(evidence > -np.log(FALSE_PENDING_RATE), cluster.start[pods] + 1)
    else:
        length, tuning = scenario.period_windows, PERIOD_TUNING
        ends = np.arange(HISTORY_WINDOWS + length, len(cluster.pod) + 1, length)
        scores, pods = _score_periods(scenario, cluster, ends), np.searchsorted(cluster.start, ends - length)
    scored = ~np.isnan(scores)
    latency = compare_arms(scores[scored], cluster.advised[pods[scored]], cluster.holdout_share[pods[scored]], tuning)
    faster, slower = (_first_day(excluded, ends[scored]) for excluded in (latency.high < 0, latency.low > 0))
    return Readings(latency, faster, slower, days_to_pending)


def write_cluster(store: Store, scenario: Scenario, cluster: Cluster) -> Trial:
    """Store a cluster's windows, placements and enrolments, and return its trial. All pods start at once."""
    names = np.char.mod("pod-%07d", np.arange(len(cluster.start)))
    workloads, nodes = np.char.mod("ns/deployment/w%d", cluster.workload), np.char.mod("node-%d", cluster.node)
    labels = [
        json.dumps({f"{_PREFIX}/{ENROLMENT_LABEL}": name, "pod-template-hash": str(version)})
        for name, version in zip(names, cluster.version, strict=True)
    ]
    pods = {"pod": names, "workload": workloads, "node": nodes, "labels": labels, "advised": cluster.advised}
    times = {"started": _to_times(cluster.start), "ended": _to_times(cluster.end)}
    windows = {
        "pod": pa.array(names).take(cluster.pod.ravel()),
        "time": _to_times(np.arange(cluster.pod.size) // N_REPLICAS),
        "latency_sum_s": np.exp(cluster.log_latency.ravel()),
    }
    started = _ORIGIN + HISTORY_WINDOWS * _WINDOW

    def insert(con: DuckDBPyConnection) -> None:
        con.register("pods", pa.table(pods | times | {"holdout_share": cluster.holdout_share}))
        con.register("measured", pa.table(windows))
        con.execute(
            f"""
            INSERT INTO placements BY NAME SELECT 'c' AS cluster, 'ns' AS namespace, pod AS uid, ended AS last_seen,
                'Running' AS phase, * EXCLUDE (advised, holdout_share) FROM pods;
            INSERT INTO windows BY NAME SELECT 'c' AS cluster, "time", {WINDOW_S} AS seconds, workload, node,
                'ns/' || pod AS pod, '' AS node_type, 1 AS requests, latency_sum_s, "time" AS collected
                FROM measured JOIN pods USING (pod) ORDER BY "time";
            INSERT INTO watermarks SELECT 'c', 'placements', '', max(ended) FROM pods;
            INSERT INTO trial_enrolments BY NAME SELECT 't' AS trial, pod AS enrolment, started AS "at", workload,
                'c' AS cluster, 'ns' AS namespace, if(advised, 'advised', 'held-out') AS arm, holdout_share
                FROM pods WHERE started >= ?
            """,
            [started],
        )

    store.write(insert)
    return Trial(
        id="t",
        cluster="c",
        design=scenario.design,
        holdout_share=scenario.shares[-1],
        period_s=scenario.period_windows * WINDOW_S,
        follow_up_s=FOLLOW_UP_WINDOWS * WINDOW_S,
        started=started,
    )


def read_from_store(store: Store, trial: Trial, day: float) -> TrialResult:
    """Analyse a stored trial as it was some days after its start."""
    return analyze_trial(store, trial, trial.started + timedelta(days=day), label_prefix=_PREFIX)


def _score_pods(cluster: Cluster, pods: Ints) -> Floats:
    pod, window_ms = cluster.pod.ravel(), WINDOW_S * 1000
    slot = np.arange(len(pod)) // N_REPLICAS
    start = slot * window_ms
    series = LatencySeries(
        cluster.workload[pod], cluster.version[pod], pod, slot, start, start + window_ms, cluster.log_latency.ravel()
    )
    since, until = cluster.start[pods], np.minimum(cluster.start + FOLLOW_UP_WINDOWS, cluster.end)[pods]
    return score_pods(series, pods, since * window_ms, until * window_ms, FOLLOW_UP_WINDOWS * window_ms)[0]


def _score_periods(scenario: Scenario, cluster: Cluster, ends: Ints) -> Floats:
    workload, half = cluster.workload[cluster.pod[0]], scenario.period_windows // 2
    replicas = np.bincount(workload)
    names = [str(index) for index in range(len(replicas))]

    def average(end: int) -> dict[str, float]:
        if end <= 0:
            return {}
        means = np.bincount(workload, cluster.log_latency[max(end - half, 0) : end].mean(axis=0)) / replicas
        return dict(zip(names, means.tolist(), strict=True))

    lags = [lag // _WINDOW for lag in list_reference_lags(scenario.period_windows * _WINDOW)]
    pods = dict(zip(names, replicas.tolist(), strict=True))
    return np.array([score_period(average(end), pods, [average(end - lag) for lag in lags]) for end in ends])


def _first_day(is_reached: Mask, windows: Ints) -> float:
    return float(windows[is_reached][0] - HISTORY_WINDOWS) / WINDOWS_PER_DAY if is_reached.any() else np.inf


def _to_times(windows: Ints) -> pa.Array:
    return pa.array((int(_ORIGIN.timestamp()) + windows * WINDOW_S) * 1_000_000, TIME)
