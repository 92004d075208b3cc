"""Error rates and speed of a trial's verdicts, in simulated clusters that are read after every pod.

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
from benchmarks.trial.readings import Readings, read_from_store, read_in_memory, write_cluster
from benchmarks.trial.simulator import Scenario, simulate_cluster
from featurestore.store.database import Store

#: Lower seeds were used for tuning.
_FIRST_SEED: Final = 100_000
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
    """Simulate 500 clusters per scenario, times `scale`."""
    n_clusters = max(10, round(500 * scale))
    return [
        *_measure_false_claims(n_clusters),
        *_measure_speed(n_clusters),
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


def _measure_speed(n_clusters: int) -> Iterator[Figure]:
    cases = (
        ("proof of a 10 % gain", Scenario(gain=0.1), 2),
        ("halt of advice that is 10 % slower", Scenario(gain=-0.1), 2),
        ("halt when 20 % of advised and 3 % of held-out pods stay Pending", Scenario(pending_rates=(0.2, 0.03)), 0),
        ("halt when all advised pods stay Pending", Scenario(pending_rates=(1, 0.03), days=2), 0),
        ("proof of a 10 % gain, one or two replicas", Scenario(gain=0.1, n_workloads=107, days=10), 0),
        ("proof of a 10 % gain, heavy tails and outliers", Scenario(gain=0.1, heavy_tails=True, days=12), 0),
        ("proof of a 10 % gain, switchback with 6 h periods", replace(_SWITCHBACK, gain=0.1, days=10), 0),
    )
    for series, (name, scenario, limit) in enumerate(cases, 20):
        results = _simulate(scenario, n_clusters if limit else max(10, n_clusters // 5), series)
        days = [r.days_to_faster if scenario.gain > 0 else min(r.days_to_slower, r.days_to_pending) for r in results]
        median, slow = np.quantile(days, [0.5, 0.9], method="higher").tolist()
        yield Figure(
            f"median time to the {name}",
            median,
            "days",
            goal=f"at most {limit} days" if limit else "",
            met=median <= limit if limit else None,
            note=f"{len(days)} clusters; 90 % " + (f"within {slow:.2g} days" if np.isfinite(slow) else "take longer"),
        )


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
