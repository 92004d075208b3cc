"""Test calibration against closed forms and against probabilities with a known error."""

import numpy as np
import pytest
from scipy import special

from featurestore.functions.pairs.calibration import MIN_PAIRS, calibrate, estimate_share
from tests.support.strict_warnings import warnings_as_errors


def test_decisive_evidence_gives_the_counted_share():
    assert estimate_share(np.array([50.0] * 3 + [-50.0] * 7)) == pytest.approx(0.3, abs=1e-4)


def test_share_of_two_pairs_matches_the_closed_form():
    # (4 s + 1 - s)(s / 2 + 1 - s) is largest where 3 / (1 + 3 s) = .5 / (1 - .5 s): s = 5/6
    assert estimate_share(np.log([4.0, 0.5])) == pytest.approx(5 / 6, abs=1e-6)


def test_evidence_against_all_pairs_gives_a_share_of_zero():
    assert estimate_share(np.log([0.5, 0.2])) == pytest.approx(0.0, abs=1e-9)


def test_bins_report_predicted_and_observed_shares():
    probability = np.array([0.05] * 4 + [0.95] * 4)
    ratio = np.array([-40.0, -40, -40, 40, 40, 40, 40, 40])
    calibration = calibrate(probability, ratio)
    assert calibration.pairs.tolist() == [4, 0, 0, 0, 0, 0, 0, 0, 0, 4]
    assert calibration.observed[0] == pytest.approx(0.25, abs=1e-4)
    assert calibration.observed[9] == pytest.approx(1.0, abs=1e-4)
    assert calibration.error == pytest.approx((0.2 + 0.05) / 2, abs=1e-3)
    assert [row["pairs"] for row in calibration.to_document()["bins"]] == [4, 4]


def evidence(rng, truth):
    """Log likelihood ratios of a normal measurement: mean 1 where true, 0 where not, standard deviation .6."""
    x = rng.normal(truth.astype(float), 0.6)
    return (x - 0.5) / 0.36


def test_miscalibrated_odds_are_corrected():
    """The reported log odds are too extreme and too low."""
    rng = np.random.default_rng(1)
    odds = rng.normal(-1.5, 1.5, 8000)
    truth = rng.random(8000) < special.expit(odds)
    calibration = calibrate(special.expit(1.4 * odds - 0.5), evidence(rng, truth))
    corrected = calibration.apply(special.expit(1.4 * odds - 0.5))
    assert (
        np.abs(corrected - special.expit(odds)).mean()
        < 0.25 * np.abs(special.expit(1.4 * odds - 0.5) - special.expit(odds)).mean()
    )
    assert corrected.mean() == pytest.approx(truth.mean(), abs=0.015)


def test_calibrated_probabilities_are_unchanged():
    rng = np.random.default_rng(2)
    odds = rng.normal(-1.5, 1.5, 8000)
    calibration = calibrate(special.expit(odds), evidence(rng, rng.random(8000) < special.expit(odds)))
    assert calibration.intercept == pytest.approx(0.0, abs=0.15)
    assert calibration.slope == pytest.approx(1.0, abs=0.1)


def test_too_few_pairs_give_the_identity():
    few = MIN_PAIRS - 1
    calibration = calibrate(np.full(few, 0.2), np.full(few, 9.0))
    assert (calibration.intercept, calibration.slope) == (0.0, 1.0)
    assert calibration.apply(np.array([0.2, np.nan]))[0] == pytest.approx(0.2)


def test_no_data_gives_an_empty_curve_without_warnings():
    with warnings_as_errors():
        calibration = calibrate(np.full(3, np.nan), np.zeros(3))
        assert calibration.to_document() == {"intercept": 0.0, "slope": 1.0, "error": None, "bins": []}
