"""Measure how well the function model's probabilities are calibrated, and how it ranks pairs that never met.

Each figure is a mean over seeds that were not used for tuning. The table also shows the worst seed and the results
of the reference methods in `benchmarks.interference.methods`.
"""

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from benchmarks.interference import dominant_resource
from benchmarks.interference.methods import evaluate_methods
from benchmarks.interference.metrics import (
    Bools,
    ScoredPairs,
    auroc,
    brier_skill,
    calibration_error,
    f1,
    frequent_pairs,
    occasional_pairs,
    precision,
    recall,
    seen_pairs,
    unseen_pairs,
)
from benchmarks.reporting import Figure
from testbed.simulation import cluster

#: Seeds of the reported scenarios, which were not used for tuning.
SEEDS = tuple(range(770_001, 770_011))

SETTINGS: Mapping[str, cluster.ScenarioConfig] = {
    "20 k": cluster.ScenarioConfig(activations=20_000),
    "60 k": cluster.ScenarioConfig(activations=60_000),
    "60 k multiplicative": cluster.ScenarioConfig(activations=60_000, multiplicative=True),
    "60 k shared backend": cluster.ScenarioConfig(activations=60_000, shared=12),
}

#: The large cluster runs only at full scale, with two seeds.
LARGE = "300 functions, 100 nodes, 2 scenarios"
_LARGE = cluster.ScenarioConfig(functions=300, nodes=100, activations=100_000)


@dataclass(frozen=True, slots=True)
class Measure:
    """One row of the table: a metric, the scenario and pairs that it covers, the required value and the aim."""

    name: str
    setting: str
    metric: Callable[[ScoredPairs, Bools], float]
    select_pairs: Callable[[ScoredPairs], Bools]
    threshold: float
    aim: float
    less_is_better: bool = False


MEASURES = (
    Measure("F1, >= 100 overlaps", "20 k", f1, frequent_pairs, 0.90, 0.95),
    Measure("F1, >= 100 overlaps", "60 k", f1, frequent_pairs, 0.90, 0.95),
    Measure("F1, >= 100 overlaps", "60 k multiplicative", f1, frequent_pairs, 0.90, 0.95),
    Measure("F1, 30-100 overlaps", "20 k", f1, occasional_pairs, 0.80, 0.88),
    Measure("F1, 30-100 overlaps", "60 k", f1, occasional_pairs, 0.80, 0.88),
    Measure("precision at .9", "20 k", precision, seen_pairs, 0.97, 0.97),
    Measure("precision at .9", "60 k", precision, seen_pairs, 0.97, 0.97),
    Measure("precision at .9", "60 k shared backend", precision, seen_pairs, 0.95, 0.97),
    Measure("recall at .9", "60 k shared backend", recall, seen_pairs, 0.0, 0.55),
    Measure("AUROC unseen", "20 k", auroc, unseen_pairs, 0.87, 0.93),
    Measure("AUROC unseen", "60 k", auroc, unseen_pairs, 0.87, 0.93),
    Measure("ECE seen", "20 k", calibration_error, seen_pairs, 0.04, 0.02, True),
    Measure("ECE seen", "60 k", calibration_error, seen_pairs, 0.04, 0.02, True),
    Measure("Brier skill seen", "20 k", brier_skill, seen_pairs, 0.0, 0.0),
    Measure("Brier skill seen", "60 k", brier_skill, seen_pairs, 0.0, 0.0),
    Measure("F1, >= 100 overlaps", LARGE, f1, frequent_pairs, 0.0, 0.95),
    Measure("AUROC unseen", LARGE, auroc, unseen_pairs, 0.0, 0.93),
)


def run(scale: float = 1.0) -> list[Figure]:
    """Return the figures for ``10 * scale`` seeds, but at least two."""
    seeds = SEEDS[: max(2, min(len(SEEDS), round(10 * scale)))]
    results: dict[str, list[dict[str, ScoredPairs]]] = {}
    for name, setting in SETTINGS.items():
        results[name] = []
        for seed in seeds:
            results[name].append(evaluate_methods(cluster.draw_scenario(seed, setting)))
            print(f"{time.strftime('%H:%M:%S')} {name}: seed {seed}", file=sys.stderr, flush=True)
    if scale >= 1:
        results[LARGE] = [evaluate_methods(cluster.draw_scenario(seed, _LARGE)) for seed in seeds[:2]]
    figures = [
        summarize_measure(measure, results[measure.setting]) for measure in MEASURES if measure.setting in results
    ]
    scenarios = [cluster.draw_scenario(seed, SETTINGS["20 k"]) for seed in seeds]
    return [*figures, dominant_resource.measure_accuracy(scenarios)]


def summarize_measure(measure: Measure, results: Sequence[Mapping[str, ScoredPairs]]) -> Figure:
    """Average a measure over scenarios. The goal is to reach the threshold and match the naive estimate."""
    rows = {
        name: [measure.metric(result[name], measure.select_pairs(result[name])) for result in results]
        for name in results[0]
    }
    means = {name: float(np.nanmean(values)) if np.isfinite(values).any() else 0.0 for name, values in rows.items()}
    lower_is_better = measure.less_is_better
    worst = float(np.nanmax(rows["ours"]) if lower_is_better else np.nanmin(rows["ours"]))
    value, naive = means["ours"], means["naive"]
    met = value <= min(measure.threshold, naive) if lower_is_better else value >= max(measure.threshold, naive)
    low, high = np.nanpercentile(rows["ours"], [25, 75])
    return Figure(
        f"{measure.name}, {measure.setting}",
        value,
        "",
        naive,
        value / naive if naive else None,
        float((high - low) / value) if value else None,
        f"{'<=' if lower_is_better else '>='} {measure.threshold:.2f}, aim {measure.aim:.2f}",
        met,
        references={
            "aim": measure.aim,
            "worst seed": worst,
            **{name: mean for name, mean in means.items() if name != "ours"},
        },
    )
