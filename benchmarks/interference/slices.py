"""What cutting a history into slices costs in accuracy: ``python -m benchmarks slices``.

The same simulated history is trained as one slice (the baseline) and as about five. Recall at probability 0.9 and the
coverage of the 90 % intervals refer to the pairs with a true slowdown of at least 10 % and 30 effective overlaps.
"""

import tempfile
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa

from benchmarks.reporting import Figure
from benchmarks.simulation import cluster
from benchmarks.training.refit import END, to_activation_table
from featurestore.arrow_conversion import to_codes, to_floats
from featurestore.registry.snapshot_file import load_snapshot
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history.learn import run_training
from pipeline.records import Batch

#: Tuning used the seeds 11 and 12.
SEEDS = (201, 202)
SCENARIOS = {
    "40 functions": cluster.ScenarioConfig(activations=60_000),
    "1,000 functions, most of them rare": cluster.ScenarioConfig(
        functions=1_000, nodes=100, activations=300_000, zipf=1.0
    ),
}
N_SLICES, MAX_LOSS = 5, 0.03
_METRICS = ("precision", "recall", "coverage of 90 % intervals")


def run(scale: float = 1.0) -> list[Figure]:
    """Return the figures as means over the seeds. The numbers of activations, functions and nodes are scaled."""
    figures = []
    for name, config in SCENARIOS.items():
        setting = replace(
            config,
            functions=max(20, round(config.functions * scale)),
            nodes=max(4, round(config.nodes * scale)),
            activations=max(3_000, round(config.activations * scale)),
        )
        whole, sliced = np.mean([_measure(cluster.draw_scenario(seed, setting)) for seed in SEEDS], axis=0).tolist()
        for metric, value, baseline in zip(_METRICS, sliced, whole, strict=True):
            goal, met = f">= baseline - {MAX_LOSS}", value >= baseline - MAX_LOSS
            figures.append(
                Figure(f"{name}: {metric}", value, "", baseline, goal=goal, met=met if scale >= 1 else None)
            )
    return figures


def _measure(scenario: cluster.Scenario) -> list[list[float]]:
    """Return the metrics for one slice and for several."""
    rows, results = to_activation_table(cluster.run(scenario), scenario, days=2.5), []
    with tempfile.TemporaryDirectory(prefix="slices-") as directory:
        paths = StoreSettings(path=Path(directory, "history.duckdb"))
        ingest(Store(paths.path), "bench", Batch("activations", rows), collected=END, overlap=timedelta(0))
        for limit in (len(rows), round(1.1 * len(rows) / N_SLICES)):
            run_training(Settings(store=paths, learn=LearnSettings(activations=limit)), "bench", now=lambda: END)
            results.append(_score(load_snapshot(paths.snapshot)["pairs"], scenario))
    return results


def _score(pairs: pa.Table, scenario: cluster.Scenario) -> list[float]:
    names = pa.array([f"guest/f{code}" for code in range(scenario.setting.functions)])
    truth = scenario.slowdown[to_codes(pairs["victim"], names), to_codes(pairs["aggressor"], names)]
    flagged = to_floats(pairs["probability"]) >= 0.9
    findable = (truth >= 0.1) & (to_floats(pairs["effective_overlaps"]) >= 30)
    covered = (to_floats(pairs["low"]) <= truth) & (truth <= to_floats(pairs["high"]))
    shares = ((truth >= 0.05)[flagged], flagged[findable], covered[findable])
    return [float(values.mean()) if len(values) else np.nan for values in shares]
