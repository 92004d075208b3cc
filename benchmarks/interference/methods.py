"""Predictions of our estimator and of reference methods for the pairs of one simulated cluster.

``ours`` is the result of the product's training engine. The baselines are:

- ``naive``: the mean duration with a co-runner divided by the mean without it, flagged above 1.1. Pairs that never
  overlapped get probability 0.
- ``constant``: the true base rate for every pair.
"""

import tempfile
from datetime import timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from benchmarks.interference.metrics import Floats, ScoredPairs
from benchmarks.training.activations import END, fit_period, to_activation_table
from featurestore.arrow_conversion import to_codes, to_floats, to_frame
from featurestore.factor_columns import PRESSURES, SENSITIVITIES
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import ingest
from interference.profiles.function_profiles import AMOUNTS
from interference.training.engines.base import TrainingOptions, TrainingResult
from pipeline.records import Batch, Period
from pipeline.schemas import PROFILES
from testbed.simulation import cluster
from testbed.simulation.design_matrices import build_designs, naive_ratio

Ints = NDArray[np.int64]


def evaluate_methods(scenario: cluster.Scenario) -> dict[str, ScoredPairs]:
    """Simulate a scenario, and return each method's predictions for all pairs [F * F], ordered by victim.

    Pairs that never met have no probability, so the product of their factors ranks them.
    """
    records = cluster.run(scenario)
    model = train_model(scenario, records)
    names = name_functions(scenario)
    factors = to_frame(model.details["fits"]).set_index("function").reindex(names)
    sensitivities, pressures = (factors[list(columns)].to_numpy(float) for columns in (SENSITIVITIES, PRESSURES))
    probability = (sensitivities @ pressures.T).ravel()
    overlaps = np.zeros(len(probability))
    pairs = model.tables["pairs"]
    position = to_codes(pairs["victim"], pa.array(names)) * len(names) + to_codes(pairs["aggressor"], pa.array(names))
    has_estimate = pairs["probability"].is_valid().to_numpy() | pairs["slowdown"].is_null().to_numpy()
    probability[position[has_estimate]] = to_floats(pairs["probability"])[has_estimate]
    overlaps[position] = to_floats(pairs["effective_overlaps"])
    probabilities = {
        "ours": probability,
        "naive": predict_naive(records, scenario.node_type, len(names)),
        "constant": np.full(len(probability), scenario.setting.interfering),
    }
    return {name: ScoredPairs(each, scenario.interferes.ravel(), overlaps) for name, each in probabilities.items()}


def name_functions(scenario: cluster.Scenario) -> list[str]:
    """Return the names of a scenario's functions, in the order of their codes."""
    return [f"guest/f{code}" for code in range(scenario.setting.functions)]


def train_model(scenario: cluster.Scenario, records: cluster.Records) -> TrainingResult:
    """Train a model on the records and the resource profiles with the local engine."""
    names = name_functions(scenario)
    seconds = float(records.end.max())
    amounts = dict(zip(AMOUNTS, scenario.profile.T, strict=True))
    declared = {"function": names, "node_type": [""] * len(names), **amounts}
    activations = to_activation_table(records, scenario.node_type, seconds / 86_400)
    profiles = pa.table(declared | {"interference_class": [None] * len(declared["function"])}, PROFILES)
    with tempfile.TemporaryDirectory() as directory:
        store = Store(Path(directory) / "history.duckdb")
        for name, rows in (("activations", activations), ("profiles", profiles)):
            ingest(store, "bench", Batch(name, rows), collected=END)
        period = Period(END - timedelta(seconds=seconds + 1), END + timedelta(seconds=1))
        return fit_period(store, "bench", period, TrainingOptions())[1]


def predict_naive(records: cluster.Records, node_type: Ints, functions: int) -> Floats:
    """Map the naive ratio to a probability [F * F], which is 0.5 at a ratio of 1.1 and 0 without data."""
    ratio = np.concatenate([naive_ratio(design) for design in build_designs(records, node_type, functions)])
    return np.where(np.isfinite(ratio), np.clip(0.5 + (ratio - 1.1), 0.0, 1.0), 0.0)
