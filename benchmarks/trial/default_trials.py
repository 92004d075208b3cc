"""Run a trial with the default options in a crowded cluster, and read it as it goes.

The choice of the design and the check for displacement query a database, as in the product. The latency passes
through the product's scores and verdict in memory, because the store would take ten times as long.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Final

import duckdb
import numpy as np
from duckdb import DuckDBPyConnection

from featurestore.array_types import Floats, Ints
from featurestore.records.trials import Trial, TrialResult
from featurestore.store.engine.migrations import migrate
from interference.trial.design import choose_design
from interference.trial.displacement import measure_displacement
from interference.trial.scores import LatencySeries, list_reference_lags, score_period, score_pods
from interference.trial.verdict import Samples, TrialMeasurements, build_result
from testbed.simulation.crowded_cluster import START, Crowd, Run, simulate, write_run

_HOLDOUT: Final = Trial(id="t", cluster="c", namespace="ns", started=START)
#: Each reading is this many times as late as the one before.
_READING_GROWTH: Final = 1.15
_DAY_S: Final = 86400

CROWDS: Final = {
    "24 pods that live 5 minutes": Crowd(300, 24, 100),
    "24 pods that live an hour": Crowd(3600, 24, 30),
    "24 pods that live a day": Crowd(_DAY_S, 24, 20),
    "24 pods that live a day, and a culprit that moves": Crowd(_DAY_S, 24, 20, culprit_lifetimes=2),
    "6 pods that live 5 minutes": Crowd(300, 6, 300),
    "6 pods that live a day": Crowd(_DAY_S, 6, 60),
    "80 pods of 10 services that live a day": Crowd(_DAY_S, 80, 8, nodes=24, victims=10, node_bias=0.5),
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """The readings of one trial that claim a gain, oldest first.

    Attributes:
        trial: The trial with the default design.
        claims: The claims of that trial.
        plain_claims: Those of a hold-out that does not look for displacement.
    """

    trial: Trial
    claims: list[TrialResult]
    plain_claims: list[TrialResult]


def run_default_trials(crowd: Crowd, seeds: range) -> Iterator[Outcome]:
    """Simulate one trial for each seed."""
    with duckdb.connect(config={"threads": 1}) as con:
        migrate(con, Path("memory"))
        for seed in seeds:
            run = simulate(crowd, seed, _HOLDOUT.holdout_share)
            write_run(con, crowd, run, _HOLDOUT)
            trial = choose_design(con, _HOLDOUT)
            plain = list(_find_claims(crowd, run, _HOLDOUT))
            if trial.design == "switchback":
                switched = simulate(crowd, seed, trial.holdout_share, trial.period_s)
                claims = [result for result, _ in _find_claims(crowd, switched, trial)]
            else:
                claims = list(_check_displacement(con, plain))
            yield Outcome(trial, claims, [result for result, _ in plain])


def count_days(claims: list[TrialResult]) -> float:
    """Return the days until the first claim, or infinity."""
    return (claims[0].at - START) / timedelta(days=1) if claims else np.inf


def _check_displacement(
    con: DuckDBPyConnection, plain: list[tuple[TrialResult, TrialMeasurements]]
) -> Iterator[TrialResult]:
    con.execute(
        """
        INSERT INTO trial_pods SELECT trial, enrolment, e.cluster, uid, pod, node, started
        FROM trial_enrolments AS e JOIN placements ON uid = enrolment;
        INSERT INTO trial_scores BY NAME SELECT trial, enrolment AS unit, cluster, arm, holdout_share, score,
            "at" + to_seconds($follow_up_s) AS "at", "at" AS analyzed, '' AS cause
        FROM (FROM trial_enrolments ORDER BY enrolment) POSITIONAL JOIN (SELECT unnest($scores) AS score)
        WHERE isfinite(score)
        """,
        {"follow_up_s": _HOLDOUT.follow_up_s, "scores": plain[-1][1].scores.values.tolist() if plain else [np.nan]},
    )
    for result, measurements in plain:
        displacement = measure_displacement(con, _HOLDOUT, result.at)
        checked = build_result(_HOLDOUT, replace(measurements, displacement=displacement), result.at)
        if checked.verdict == "faster":
            yield checked


def _find_claims(crowd: Crowd, run: Run, trial: Trial) -> Iterator[tuple[TrialResult, TrialMeasurements]]:
    scores, pods, ends = (_score_periods if trial.period_s else _score_pods)(crowd, run, trial)
    seconds = (ends - run.first_window) * crowd.step_s
    samples = Samples(scores, run.advised[pods], np.full(len(pods), trial.holdout_share))
    n_readings = int(np.log(len(pods)) / np.log(_READING_GROWTH)) + 1
    for last in np.unique(seconds[np.geomspace(1, len(pods), n_readings).astype(int) - 1]):
        known = samples.select(seconds <= last)
        measurements = TrialMeasurements(
            scores=known,
            p95_scores=known,
            measured_at=np.zeros(len(known.values)),
            pending=replace(known, values=np.zeros(len(known.values))),
        )
        result = build_result(trial, measurements, START + timedelta(seconds=int(last)))
        if result.verdict == "faster":
            yield result, measurements


def _score_pods(crowd: Crowd, run: Run, trial: Trial) -> tuple[Floats, Ints, Ints]:
    """Return the scores, their pods, and the windows at which their measurements end."""
    follow_up = int(trial.follow_up_s // crowd.step_s)
    step_ms = 1000 * crowd.step_s
    pod = run.pod.ravel()
    slot = np.arange(len(pod)) // crowd.replicas
    series = LatencySeries(
        run.workload[pod], 0 * pod, pod, slot, slot * step_ms, (slot + 1) * step_ms, run.log_latency.ravel()
    )
    pods = np.flatnonzero((run.start >= run.first_window) & (run.start + follow_up <= len(run.pod)))
    ends = run.start[pods] + follow_up
    return score_pods(series, pods, run.start[pods] * step_ms, ends * step_ms, follow_up * step_ms)[0], pods, ends


def _score_periods(crowd: Crowd, run: Run, trial: Trial) -> tuple[Floats, Ints, Ints]:
    """Return the scores, the first pod of each period, and the windows at which the periods end."""
    length = trial.period_s / crowd.step_s
    lags = [lag.total_seconds() / crowd.step_s for lag in list_reference_lags(timedelta(seconds=trial.period_s))]
    ends = np.arange(run.first_window + length, len(run.pod), length)

    def average(end: float) -> dict[str, float]:
        windows = run.log_latency[max(int(np.ceil(end - length / 2)), 0) : max(int(end), 0)]
        return {"all": float(windows.mean())} if windows.size else {}

    scores = [score_period(average(end), {"all": 1.0}, [average(end - lag) for lag in lags]) for end in ends]
    return np.array(scores), np.searchsorted(run.start, ends - length), np.ceil(ends).astype(np.int64)
