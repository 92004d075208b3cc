"""Test the prediction of pairs that never ran together."""

import numpy as np
import pytest
from sklearn.ensemble import ExtraTreesRegressor

from benchmarks.simulation.pair_matrices import to_evidence
from featurestore.functions.pairs import unseen_pair_prediction
from featurestore.functions.pairs.unseen_pair_prediction import standardize_profiles


def simulate_cluster(seed, functions=30, seen=0.5):
    """Simulate functions that demand resources and are sensitive to them. A pair interferes if both match."""
    rng = np.random.default_rng(seed)
    demand = rng.gamma(0.6, 0.5, (functions, 4))
    suffers = rng.gamma(0.6, 0.5, (functions, 4))
    clash = suffers @ demand.T
    interferes = clash >= np.quantile(clash, 0.85)
    observed = rng.random((functions, functions)) < seen
    odds = np.where(observed, np.where(interferes, 4.0, -4.0), np.nan)
    return (odds, observed.astype(float)), demand, interferes, observed


def predict(odds, weight, profile, share):
    """Return a victim-by-aggressor matrix of predictions (NaN if missing), or None if there are none."""
    predictions = unseen_pair_prediction.predict_pairs(to_evidence(odds, weight), profile, share)
    if predictions is None:
        return None
    victim, aggressor = np.indices(odds.shape).reshape(2, -1)
    return predictions.lookup(victim, aggressor).reshape(odds.shape)


def auroc(probability, truth):
    """Return the probability that an interfering pair ranks above a harmless one."""
    ones, zeros = probability[truth], probability[~truth]
    return np.mean(ones[:, None] > zeros[None])


@pytest.mark.slow
def test_unseen_pairs_are_ranked_well():
    scores = []
    for seed in range(4):
        evidence, demand, interferes, observed = simulate_cluster(seed)
        probability = predict(*evidence, demand, 0.15)
        scores.append(auroc(probability[~observed], interferes[~observed]))
    assert np.mean(scores) > 0.85


@pytest.mark.slow
def test_profiles_improve_predictions():
    with_profiles, without = [], []
    for seed in range(4):
        evidence, demand, interferes, observed = simulate_cluster(seed)
        for profile, scores in ((demand, with_profiles), (None, without)):
            scores.append(auroc(predict(*evidence, profile, 0.15)[~observed], interferes[~observed]))
    assert np.mean(with_profiles) > np.mean(without) + 0.05


@pytest.mark.slow
def test_random_labels_give_predictions_near_the_share():
    rng = np.random.default_rng(5)
    odds = np.where(rng.random((30, 30)) < 0.15, 4.0, -4.0)
    odds[rng.random((30, 30)) < 0.5] = np.nan
    probability = predict(odds, np.isfinite(odds).astype(float), rng.gamma(1, 1, (30, 4)), 0.15)
    assert 0.1 < probability.mean() < 0.2
    assert np.quantile(probability, 0.95) < 0.5


@pytest.mark.slow
def test_prediction_ignores_the_pairs_own_evidence():
    evidence, demand, _, observed = simulate_cluster(6)
    victim, aggressor = np.argwhere(observed)[17]
    flipped = evidence[0].copy()
    flipped[victim, aggressor] *= -1
    original, changed = (predict(odds, evidence[1], demand, 0.15) for odds in (evidence[0], flipped))
    assert abs(original[victim, aggressor] - changed[victim, aggressor]) < 0.1


@pytest.mark.slow
def test_predictions_are_deterministic():
    evidence, demand, _, _ = simulate_cluster(7)
    np.testing.assert_array_equal(predict(*evidence, demand, 0.15), predict(*evidence, demand, 0.15))


def test_too_few_pairs_give_no_predictions():
    odds = np.full((20, 20), np.nan)
    odds[0, :10] = -4.0
    assert predict(odds, np.isfinite(odds).astype(float), None, 0.12) is None


@pytest.mark.slow
def test_function_without_data_has_no_prediction():
    evidence, demand, _, _ = simulate_cluster(8)
    odds, weight, profile = (np.array(part) for part in (*evidence, demand))
    odds[3, :] = odds[:, 3] = np.nan
    weight[3, :] = weight[:, 3] = 0
    profile[3] = np.nan
    probability = predict(odds, weight, profile, 0.15)
    assert np.isnan(probability[3]).all()
    assert np.isnan(probability[:, 3]).all()
    assert np.isfinite(np.delete(np.delete(probability, 3, 0), 3, 1)).all()


def test_profiles_are_standardised_and_unknown_values_get_the_mean():
    standardized = standardize_profiles(np.array([[1e9, 0.1], [2e9, 0.2], [4e9, np.nan], [3e9, 0.3]]))
    np.testing.assert_allclose(standardized.mean(axis=0), 0, atol=1e-12)
    assert standardized[2, 1] == 0
    assert standardize_profiles(np.full((3, 2), np.nan)).shape == (3, 0)


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
def test_tree_predictions_are_out_of_bag():
    rng = np.random.default_rng(3)
    label, resources, score = rng.random((12, 12)), rng.random((12, 4)), rng.normal(size=(12, 12))
    observed, weight = np.ones((12, 12), bool), np.ones((12, 12))
    own, other = np.repeat(resources, 12, axis=0), np.tile(resources, (12, 1))
    forest = ExtraTreesRegressor(
        100, min_samples_leaf=8, max_features=0.5, bootstrap=True, oob_score=True, random_state=0
    ).fit(np.column_stack([own, other, own * other, score.ravel()]), label.ravel(), weight.ravel())
    predicted = unseen_pair_prediction._predict_trees(label, weight, observed, resources, score)
    np.testing.assert_allclose(predicted.ravel(), forest.oob_prediction_, rtol=1e-12)

    weight[2, 3] = 100.0
    predicted = unseen_pair_prediction._predict_trees(label, weight, observed, resources, score)
    assert predicted[2, 3] == pytest.approx(1 / (1 + np.exp(-score[2, 3])))
