"""Accuracy on an independently written simulator, which was not used for tuning."""

import numpy as np
import pytest

from benchmarks.interference.methods import predict_naive
from benchmarks.interference.metrics import (
    ScoredPairs,
    calibration_error,
    f1,
    frequent_pairs,
    precision,
    seen_pairs,
)
from testbed.simulation import cluster
from testbed.simulation.design_matrices import fit_victims
from testbed.simulation.independent import cosim
from testbed.simulation.pair_matrices import estimate_pairs, to_dense

pytestmark = pytest.mark.slow

#: The thresholds apply to the mean over these scenarios of 20,000 activations.
SEEDS = (3, 4)


@pytest.fixture(scope="module")
def predictions():
    """The predictions of the estimator and of the naive estimate for each scenario."""
    return [_predict(seed) for seed in SEEDS]


def _predict(seed):
    world = cosim.draw_world(seed)
    records = _to_records(cosim.simulate(world, 20_000))
    functions = cosim.FUNCTIONS
    node_types = cosim.NODE_TYPES
    table = to_dense(estimate_pairs(fit_victims(records, node_types, functions)), functions)
    interferes = world.interferes[table.victim, table.aggressor]
    ours = ScoredPairs(table.probability, interferes, table.effective_overlaps)
    return ours, ScoredPairs(predict_naive(records, node_types, functions), interferes, table.effective_overlaps)


@pytest.mark.extended
def test_frequent_pairs_are_classified_accurately(predictions):
    assert np.mean([f1(ours, frequent_pairs(ours)) for ours, _ in predictions]) >= 0.90
    assert np.mean([f1(naive, frequent_pairs(naive)) for _, naive in predictions]) < 0.50


def test_confident_detections_are_precise(predictions):
    assert np.mean([precision(ours, seen_pairs(ours)) for ours, _ in predictions]) >= 0.97


def test_probabilities_are_calibrated(predictions):
    assert np.mean([calibration_error(ours, seen_pairs(ours)) for ours, _ in predictions]) <= 0.04


def _to_records(runs):
    """Convert the simulator's data frame to `cluster.Records`."""
    n = len(runs)

    def integers(name):
        return runs[name].to_numpy().astype(np.int64)

    def floats(name):
        return runs[name].to_numpy().astype(float)

    return cluster.Records(
        function=integers("function"),
        node=integers("node"),
        start=floats("start"),
        end=floats("end"),
        initialisation=floats("init"),
        wait=floats("wait"),
        cold=runs["cold"].to_numpy().astype(bool),
        version=np.zeros(n, np.int64),
        throttled=np.zeros(n),
        work=floats("work"),
        true_node=integers("node"),
    )
