"""Test the estimator interface on simulated data with known slowdowns."""

import numpy as np

from featurestore.records.verdicts import PairStatus
from interference.functions.estimator import InterferenceModel
from interference.functions.types import EstimatorOptions
from testbed.simulation.pair_matrices import to_dense
from tests.support.functions.victim_designs import make_design, random_exposures, slowdown_factor

#: Victim by aggressor: function 1 slows down function 0 by 60 %.
TRUTH = np.array([[0.0, 0.6, 0.0], [0.0, 0.0, 0.0], [0.0, 0.0, 0.0]])


def simulate(seed, truth=TRUTH, rows=(600, 600, 600)):
    rng = np.random.default_rng(seed)
    designs = []
    for victim, n in enumerate(rows):
        exposure = random_exposures(rng, n, len(truth))
        duration = slowdown_factor(exposure, truth[victim]) * rng.lognormal(0, 0.1, n)
        designs.append(make_design(duration, exposure, victim=victim))
    return designs


def test_predict_finds_the_interfering_pair():
    pairs = to_dense(InterferenceModel().fit(simulate(1)).predict(), 3)
    assert set(pairs.status) == {PairStatus.OBSERVED}
    np.testing.assert_allclose(pairs.slowdown, TRUTH.ravel(), atol=0.05)
    assert (pairs.probability > 0.9).tolist() == (TRUTH.ravel() > 0).tolist()


def test_hyperparameters_apply():
    model = InterferenceModel(EstimatorOptions(min_overlaps=10_000)).fit(simulate(1))
    assert set(model.predict().status) == {PairStatus.PREDICTED}


def test_no_functions_give_no_pairs():
    assert InterferenceModel().fit([]).predict().status == []
