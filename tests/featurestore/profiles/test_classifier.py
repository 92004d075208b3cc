"""Test the prediction of resource classes for unmeasured functions."""

import numpy as np
import pytest
from scipy import sparse

from featurestore.profiles.classifier import fit_predict_levels, interference_features

NAN = float("nan")


def test_interference_features_are_means_by_dominant_resource():
    probability = np.array([[0.9, 0.2, NAN], [0.4, 0.9, 0.6], [0.8, NAN, 0.9]])
    at = np.nonzero(np.isfinite(probability))
    matrix = sparse.coo_matrix((probability[at], at), shape=(3, 3))
    features = interference_features(matrix, ["cpu", "cpu", "disk"])
    # Columns: slowed by cpu, memory, network, disk; then slows down the same. Self-pairs are ignored.
    np.testing.assert_allclose(features[0], [0.2, NAN, NAN, NAN, 0.4, NAN, NAN, 0.8])
    np.testing.assert_allclose(features[1], [0.4, NAN, NAN, 0.6, 0.2, NAN, NAN, NAN])
    np.testing.assert_allclose(features[2], [0.8, NAN, NAN, NAN, 0.6, NAN, NAN, NAN])


def test_unmeasured_function_gets_the_class_of_similar_ones():
    rng = np.random.default_rng(1)
    features = rng.normal(size=(60, 3))
    names = np.where(features[:, 0] > 0, "cpu", "disk").tolist()
    hidden = [0, 10, 20, 30, 40, 50]
    classes = fit_predict_levels(
        features, {"dominant": ["" if i in hidden else name for i, name in enumerate(names)]}
    )
    clear_cases = [i for i in hidden if abs(features[i, 0]) > 0.3]
    assert [classes.predicted["dominant"][i] for i in clear_cases] == [names[i] for i in clear_cases]
    assert classes.predicted["dominant"][1] == ""  # measured functions are not predicted
    assert classes.scores["dominant"]["macro_f1"] > 0.85
    assert classes.scores["dominant"]["functions"] == 54


def test_majority_score_matches_the_closed_form():
    names = ["cpu"] * 30 + ["disk"] * 10
    classes = fit_predict_levels(np.random.default_rng(2).normal(size=(40, 2)), {"dominant": names})
    # F1 of cpu 2 * 30 / (40 + 30), of disk 0
    assert classes.scores["dominant"]["majority"] == pytest.approx((60 / 70) / 2)


def test_no_prediction_unless_the_model_beats_the_majority():
    names = ["cpu", "disk"] * 20 + [""]
    constant = np.zeros((41, 2))
    classes = fit_predict_levels(constant, {"dominant": names})
    assert classes.scores["dominant"]["macro_f1"] <= 0.5
    assert classes.predicted["dominant"] == [""] * 41


@pytest.mark.parametrize("names", [["cpu"] * 9 + ["disk"] * 10, ["cpu"] * 40, [""] * 40])
def test_too_few_functions_or_one_class_give_no_model(names):
    classes = fit_predict_levels(np.ones((len(names), 2)), {"dominant": names})
    assert classes.scores == {}
    assert classes.predicted["dominant"] == [""] * len(names)


def test_missing_features_give_no_model():
    classes = fit_predict_levels(np.full((30, 2), NAN), {"dominant": ["cpu", "disk"] * 15})
    assert classes.scores == {}
