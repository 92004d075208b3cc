"""What cutting a history into slices costs in accuracy: ``python -m benchmarks slices``.

The same simulated history is trained as one slice (the baseline) and as about five. Recall of found pairs and the
coverage of the 90 % intervals refer to the pairs with a true slowdown of at least 10 % and 30 effective overlaps.
"""

import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pyarrow as pa

from benchmarks.reporting import Figure
from benchmarks.training.activations import END, to_activation_table
from featurestore.array_types import Floats
from featurestore.arrow_conversion import to_codes, to_floats
from featurestore.records.verdicts import Verdict
from featurestore.store.engine.database import Store
from featurestore.store.reads.training_data import Histogram
from featurestore.store.writes.ingest import ingest
from interference.registry.snapshot_file import load_snapshot
from interference.training import slicing
from jobs.config import Settings, StoreSettings
from jobs.history.learn import run_training
from pipeline.records import Batch
from testbed.simulation import cluster, openwhisk

#: Tuning used the seeds 11 and 12.
SEEDS = (201, 202)
N_SLICES, MAX_LOSS = 5, 0.03
_METRICS = ("precision", "recall", "coverage of 90 % intervals")
_DAYS = 2.5

#: The activations, the names of the functions, and the true slowdowns by victim and aggressor.
History = tuple[pa.Table, Sequence[str], Floats]


def _simulate_cluster(config: cluster.ScenarioConfig, seed: int, scale: float) -> History:
    setting = replace(
        config,
        functions=max(20, round(config.functions * scale)),
        nodes=max(4, round(config.nodes * scale)),
        activations=max(3_000, round(config.activations * scale)),
    )
    scenario = cluster.draw_scenario(seed, setting)
    names = [f"guest/f{code}" for code in range(setting.functions)]
    return to_activation_table(cluster.run(scenario), scenario.node_type, _DAYS), names, scenario.slowdown


def _simulate_openwhisk(conditions: openwhisk.Conditions, seed: int, scale: float) -> History:
    history = openwhisk.simulate(seed, replace(conditions, activations=max(3_000, round(20_000 * scale))))
    rows, n = history.activations, history.activations.num_rows
    start, end = ((rows[name].to_numpy() - 1000 * openwhisk.EPOCH_S) / 1000 for name in ("start", "end"))
    init = np.nan_to_num(to_floats(rows["init_ms"])) / 1000
    node = to_codes(rows["node"], pa.array([f"node{code}" for code in range(openwhisk.N_NODES)])).astype(np.int64)
    records = cluster.Records(
        function=to_codes(rows["function"], pa.array(history.names)).astype(np.int64),
        node=node,
        start=start,
        end=end,
        initialisation=init,
        wait=np.zeros(n),
        cold=init > 0,
        version=np.zeros(n, np.int64),
        throttled=np.zeros(n),
        work=end - start,
        true_node=node,
    )
    names = [f"guest/f{code}" for code in range(conditions.functions)]
    return to_activation_table(records, np.arange(openwhisk.N_NODES) % 2, _DAYS), names, history.slowdown


#: Each scenario's simulator and seeds.
SCENARIOS: Mapping[str, tuple[Callable[[int, float], History], Sequence[int]]] = {
    "40 functions": (partial(_simulate_cluster, cluster.ScenarioConfig(activations=60_000)), SEEDS),
    "bimodal": (partial(_simulate_openwhisk, openwhisk.Conditions(bimodal=True)), SEEDS),
    "tail only": (partial(_simulate_openwhisk, openwhisk.Conditions(tail_only=True)), SEEDS),
    "1,000 functions, most of them rare": (
        partial(_simulate_cluster, cluster.ScenarioConfig(functions=1_000, nodes=100, activations=300_000, zipf=1.0)),
        SEEDS[:1],
    ),
}


def run(scale: float = 1.0) -> list[Figure]:
    """Return the figures as means over the seeds. The size of each history is scaled."""
    figures = []
    for name, (simulate, seeds) in SCENARIOS.items():
        whole, sliced = np.mean([_measure(*simulate(seed, scale)) for seed in seeds], axis=0).tolist()
        print(
            f"{name}: {np.round(whole, 3)} in one slice, {np.round(sliced, 3)} in several",
            file=sys.stderr,
            flush=True,
        )
        for metric, value, baseline in zip(_METRICS, sliced, whole, strict=True):
            goal, met = f">= baseline - {MAX_LOSS}", value >= baseline - MAX_LOSS if scale >= 1 else None
            note = f"seeds: {', '.join(map(str, seeds))}"
            figures.append(Figure(f"{name}: {metric}", value, "", baseline, goal=goal, met=met, note=note))
    return figures


def _measure(rows: pa.Table, names: Sequence[str], slowdown: Floats) -> list[list[float]]:
    """Return the metrics for one slice and for several."""
    results = []
    with tempfile.TemporaryDirectory(prefix="slices-") as directory:
        paths = StoreSettings(path=Path(directory, "history.duckdb"))
        ingest(Store(paths.path), "bench", Batch("activations", rows), collected=END)
        for limit in (len(rows), round(1.1 * len(rows) / N_SLICES)):
            # A low `learn.activations` would also take away the earlier runs that a fit reads by default.
            with patch.object(slicing, "_is_full", partial(_exceeds, limit)):
                run_training(Settings(store=paths), "bench", now=lambda: END, full=True)
            results.append(_score(load_snapshot(paths.snapshot)["pairs"], pa.array(names), slowdown))
    return results


def _exceeds(limit: int, histogram: Histogram, since: int, _until: int, later: int, _max_rows: int) -> bool:
    return histogram.count(since, later) > limit


def _score(pairs: pa.Table, names: pa.Array, slowdown: Floats) -> list[float]:
    truth = slowdown[to_codes(pairs["victim"], names), to_codes(pairs["aggressor"], names)]
    flagged = np.array(pairs["verdict"].to_pylist()) == Verdict.FOUND
    findable = (truth >= 0.1) & (to_floats(pairs["effective_overlaps"]) >= 30)
    covered = (to_floats(pairs["low"]) <= truth) & (truth <= to_floats(pairs["high"]))
    shares = ((truth >= 0.05)[flagged], flagged[findable], covered[findable])
    return [float(values.mean()) if len(values) else np.nan for values in shares]
