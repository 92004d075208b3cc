"""Error rates of a trial's verdicts, in simulated clusters that are read after every pod.

The clusters are analysed in memory with the product's scoring and test functions. A few also go through a store and
`analyze_trial`, to show that both paths agree.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from benchmarks.reporting import Figure
from benchmarks.trial.default_trials import CROWDS, run_default_trials
from benchmarks.trial.readings import Readings, read_from_store, read_in_memory, write_cluster
from benchmarks.trial.simulator import Scenario, simulate_cluster
from featurestore.records.trials import TrialResult
from featurestore.store.engine.database import Store
from testbed.simulation.crowded_cluster import compute_true_gain

#: Lower seeds were used for tuning.
_FIRST_SEED: Final = 100_000
#: With the first, advising all pods wins about two thirds of the harm back, and with the second a fifth.
_BALANCES: Final = (1.0, 4.0)
_TRUTH_RUNS: Final = 5
_SWITCHBACK: Final = Scenario(design="switchback", lifetime_h=3, days=15, shares=(0.5, 0.5))

_WITHOUT_GAIN: Final = {
    "default cluster": Scenario(),
    "a new version of every workload": Scenario(rollout=True),
    "new versions without labels": Scenario(rollout=True, version_labels=False),
    "hold-out share changed from 50 to 10 %, and new versions": Scenario(shares=(0.5, 0.1), rollout=True),
    "3 % held out": Scenario(shares=(0.03, 0.03)),
    "heavy tails and outliers": Scenario(heavy_tails=True),
    "workloads of very different noise": Scenario(uneven_noise=True),
    "one or two replicas": Scenario(n_workloads=107),
    "switchback with 6 h periods": _SWITCHBACK,
    "switchback with 20 % held out and new versions": replace(_SWITCHBACK, shares=(0.2, 0.2), rollout=True),
}


def run(scale: float) -> list[Figure]:
    """Simulate 500 clusters per scenario, or 20 with displacement, times `scale`."""
    n_clusters = max(10, round(500 * scale))
    return [
        *_measure_false_claims(n_clusters),
        *_measure_false_sizes(max(4, round(20 * scale))),
        *_measure_false_halts(n_clusters),
        _compare_with_store(),
        _time_large_trial(scale),
    ]


def _simulate(scenario: Scenario, n_clusters: int, series: int) -> list[Readings]:
    """Simulate clusters. Each `series` has its own seeds."""
    seeds = range(_FIRST_SEED * series, _FIRST_SEED * series + n_clusters)
    return [read_in_memory(scenario, simulate_cluster(scenario, seed)) for seed in seeds]


def _report_share(name: str, days: Sequence[float], limit_percent: float, scenario: Scenario) -> Figure:
    percent = 100 * float(np.isfinite(days).mean())
    note = f"{len(days)} clusters, {scenario.days} days"
    return Figure(name, percent, "%", goal=f"at most {limit_percent} %", met=percent <= limit_percent, note=note)


def _measure_false_claims(n_clusters: int) -> Iterator[Figure]:
    for series, (name, scenario) in enumerate(_WITHOUT_GAIN.items(), 1):
        days = [readings.days_to_faster for readings in _simulate(scenario, n_clusters, series)]
        yield _report_share(f"clusters without a gain that ever claim one: {name}", days, 5, scenario)


def _measure_false_sizes(n_clusters: int) -> Iterator[Figure]:
    """Count the trials with displacement whose claim ever exceeds what advising all pods wins."""
    seeds = range(_FIRST_SEED, _FIRST_SEED + n_clusters)
    for name, crowd in CROWDS.items():
        for balance in _BALANCES:
            balanced = replace(crowd, balance=balance)
            gain = float(np.mean([compute_true_gain(balanced, seed) for seed in seeds[:_TRUTH_RUNS]]))
            outcomes = list(run_default_trials(balanced, seeds))
            percent = 100 * float(np.mean([_claims_more(each.claims, gain) for each in outcomes]))
            plain = np.mean([_claims_more(each.plain_claims, gain) for each in outcomes])
            claimed = np.mean([bool(each.claims) for each in outcomes])
            yield Figure(
                f"default trials that ever claim more than the true {gain:.1%}: {name}, balance {balance:g}",
                percent,
                "%",
                goal="at most 10 %",
                met=percent <= 10,
                note=f"{n_clusters} clusters; with a plain hold-out {plain:.0%}; {claimed:.0%} prove a gain",
            )


def _claims_more(claims: Sequence[TrialResult], gain: float) -> bool:
    return any(claim.gain is not None and claim.gain.low > gain for claim in claims)


def _measure_false_halts(n_clusters: int) -> Iterator[Figure]:
    for series, scenario in enumerate((Scenario(gain=0.1), Scenario(gain=0.01, days=20)), 40):
        days = [min(r.days_to_slower, r.days_to_pending) for r in _simulate(scenario, n_clusters, series)]
        yield _report_share(f"clusters that halt advice with a gain of {100 * scenario.gain:g} %", days, 1, scenario)


def _compare_with_store() -> Figure:
    scenarios = (
        Scenario(gain=0.1, days=3, rollout=True, shares=(0.5, 0.1)),
        Scenario(gain=-0.1, days=3, n_workloads=107, heavy_tails=True),
        replace(_SWITCHBACK, gain=0.1, days=8),
    )
    largest = 0.0
    for scenario in scenarios:
        cluster = simulate_cluster(scenario, _FIRST_SEED - 1)
        with tempfile.TemporaryDirectory() as directory:
            store = Store(Path(directory) / "store.duckdb")
            trial = write_cluster(store, scenario, cluster)
            results = [read_from_store(store, trial, day) for day in range(1, scenario.days + 1)]
        latency = read_in_memory(scenario, cluster).latency
        if results[-1].samples != len(latency.low) or not results[-1].history:
            raise RuntimeError(f"the store scored {results[-1].samples} samples instead of {len(latency.low)}")
        for point in results[-1].history:
            expected = -np.expm1([latency.high[point.samples - 1], latency.low[point.samples - 1]])
            largest = max(largest, np.abs(expected - [point.gain.low, point.gain.high]).max())
    name = "largest difference between the limits of the gain from a store and from memory"
    return Figure(name, largest, "", goal="at most 0.0001", met=bool(largest <= 1e-4), note="3 clusters")


def _time_large_trial(scale: float) -> Figure:
    scenario = Scenario(gain=0.1, lifetime_h=1, days=max(2, round(27 * scale)))
    with tempfile.TemporaryDirectory() as directory:
        store = Store(Path(directory) / "store.duckdb")
        trial = write_cluster(store, scenario, simulate_cluster(scenario, _FIRST_SEED - 1))
        started = time.process_time()
        read_from_store(store, trial, scenario.days - 1 / 48)
        caught_up = time.process_time()
        result = read_from_store(store, trial, scenario.days)
        seconds = time.process_time() - caught_up
    backlog = caught_up - started
    note = "baseline: scoring all of them at once"
    name = f"CPU time of one analysis with {result.samples:,} scored pods"
    return Figure(name, seconds, "s", baseline=backlog, ratio=seconds / backlog, note=note)
