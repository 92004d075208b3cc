"""Test the estimator interface on simulated data with known slowdowns."""

import numpy as np
import pytest

from featurestore.functions.estimator import InterferenceModel
from featurestore.functions.incremental.training_state import PartitionStats
from featurestore.functions.pairs.classify import OBSERVED, UNKNOWN
from featurestore.functions.types import EstimatorOptions
from tests.support.victim_designs import make_design, random_exposures, slowdown_factor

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
    pairs = InterferenceModel().fit(simulate(1)).fit_prior().calibrate().predict().to_dense(3)
    assert set(pairs.status) == {OBSERVED}
    np.testing.assert_allclose(pairs.slowdown, TRUTH.ravel(), atol=0.05)
    assert (pairs.probability > 0.9).tolist() == (TRUTH.ravel() > 0).tolist()


def test_hyperparameters_apply():
    model = InterferenceModel(EstimatorOptions(min_overlaps=10_000)).fit(simulate(1))
    assert set(model.predict().status) == {UNKNOWN}


def test_partial_fit_without_data_keeps_the_estimates():
    model = InterferenceModel().fit(simulate(1))
    before = model.fits_[0]
    after = model.partial_fit([]).fits_[0]
    np.testing.assert_allclose(after.slowdown, before.slowdown, atol=1e-6)
    np.testing.assert_allclose(after.se, before.se, rtol=1e-6)


def test_partial_fit_combines_old_and_new_data():
    model = InterferenceModel().fit(simulate(1))
    before, probability = model.fits_[0], model.predict().probability
    after = model.partial_fit(simulate(2, truth=TRUTH * 0.5)).fits_[0]
    assert 0.35 < after.slowdown[1] < 0.55
    assert after.effective_overlaps[1] > before.effective_overlaps[1]
    assert model.predict().slowdown[1] == pytest.approx(after.slowdown[1], abs=0.03)
    assert not np.array_equal(model.predict().probability, probability)


def test_partial_fit_accepts_precomputed_statistics():
    direct, summarized = (InterferenceModel().fit(simulate(1)) for _ in range(2))
    stats = {design.victim: summarized.summarize(design, summarized.points_[design.victim]) for design in simulate(2)}
    summarized.partial_fit(PartitionStats(since=0, until=1, rows=1800.0, stats=stats))
    np.testing.assert_array_equal(direct.partial_fit(simulate(2)).predict().slowdown, summarized.predict().slowdown)


def test_partial_fit_skips_victims_that_were_not_fitted():
    model = InterferenceModel().fit(simulate(1, rows=(600, 600, 3))).partial_fit(simulate(2))
    assert [bool(fit.reason) for fit in model.fits_] == [False, False, True]


def test_fit_discards_earlier_data():
    refitted = InterferenceModel().fit(simulate(1)).partial_fit(simulate(2)).fit(simulate(3))
    fresh = InterferenceModel().fit(simulate(3))
    np.testing.assert_array_equal(refitted.predict().slowdown, fresh.predict().slowdown)


def test_victims_can_be_fitted_separately():
    designs = simulate(1)
    fits = [InterferenceModel().fit([design], keep_stats=False).fits_[0] for design in designs]
    combined = InterferenceModel.from_fits(fits, EstimatorOptions())
    np.testing.assert_array_equal(combined.predict().slowdown, InterferenceModel().fit(designs).predict().slowdown)


def test_unfitted_model_predicts_no_pairs():
    assert InterferenceModel().predict().status == []
