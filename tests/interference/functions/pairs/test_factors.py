"""Test that sensitivity and pressure are recovered from many imprecise pairs."""

import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

from interference.functions.estimator import InterferenceModel
from interference.functions.pairs.factor_priors import Belief, Factor
from interference.functions.pairs.usage import Usage
from interference.functions.types import to_sparse_fit
from tests.interference.functions.pairs.test_classify import make_fit

N = 80


def fit(truth, error=0.1, overlaps=3.0, usage=None, share_met=0.5):
    """Each function meets a share of the others, with normal errors in log(1 + slowdown)."""
    rng = np.random.default_rng(1)
    has_met = rng.random(truth.shape) < share_met
    measured = np.where(has_met, np.expm1(np.log1p(truth) + rng.normal(0, error, truth.shape)), np.nan)
    fits = [
        make_fit(row, measured[row], error * (1 + measured[row]), overlaps * has_met[row])
        for row in range(len(truth))
    ]
    usage = None if usage is None else Usage(amounts=usage)
    return InterferenceModel().combine([to_sparse_fit(each) for each in fits], usage), has_met


def summarize(truth, **options):
    model, _ = fit(truth, **options)
    return model.suffered_, model.caused_


def draw_functions(rng, n_functions, n_resources):
    """Return each function's demand for the resources, and the slowdowns. Functions clash if they share one."""
    demand, suffers = rng.gamma(0.6, 0.5, (2, n_functions, n_resources))
    return demand, suffers @ demand.T * rng.lognormal(-0.045, 0.3, (n_functions, n_functions)) * 2 / n_resources


@pytest.mark.parametrize("n_resources", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_the_figures_and_their_intervals_match_the_means_over_all_neighbours(n_resources):
    _, slowdown = draw_functions(np.random.default_rng(0), N, n_resources)
    others = slowdown * (1 - np.eye(N)) * N / (N - 1)
    truths = others.mean(axis=1), others.mean(axis=0)
    for figure, truth in zip(summarize(slowdown), truths, strict=True):
        assert np.corrcoef(figure.mean, truth)[0, 1] > 0.9
        assert np.median(figure.mean / truth) == pytest.approx(1, abs=0.15)
        assert np.mean((figure.low <= truth) & (truth <= figure.high)) > 0.8


def test_noise_and_the_effect_on_itself_make_no_function_sensitive():
    sensitivity, _ = summarize(np.eye(N))
    assert sensitivity.high.max() < 0.05


def test_a_function_with_few_overlaps_has_a_figure_that_is_not_called_measured():
    for side in summarize(np.full((N, N), 0.3), overlaps=0.5):
        assert side.mean == pytest.approx(0.3, abs=0.06)
        assert not side.is_measured.any()


def test_culprits_that_harm_different_victims_equally_have_equal_pressure():
    slowdown = np.zeros((12, 12))
    slowdown[:5, 10] = slowdown[5:10, 11] = 0.3
    _, pressure = summarize(slowdown, error=0.01, overlaps=300.0, share_met=1.0)
    assert pressure.mean[10] == pytest.approx(pressure.mean[11], rel=0.1)
    assert pressure.low[10:].max() < pressure.high[10:].min()


@pytest.mark.slow
@pytest.mark.parametrize("n_resources", [1, 2])
def test_there_are_as_many_dimensions_as_resources(n_resources):
    _, slowdown = draw_functions(np.random.default_rng(0), N, n_resources)
    model, _ = fit(slowdown, error=0.03)
    assert len(model.factors_.dimensions) == n_resources


def rank_unseen_pairs(seed, knows_usage):
    """Return the probability that a pair among the worst 15 % is predicted to be worse than another unseen pair."""
    demand, slowdown = draw_functions(np.random.default_rng(seed), 30, 4)
    model, has_met = fit(slowdown, error=0.05, overlaps=50.0, usage=demand if knows_usage else None)
    predicted = model.suffered_.factors @ model.caused_.factors.T
    return roc_auc_score(slowdown[~has_met] >= np.quantile(slowdown, 0.85), predicted[~has_met])


@pytest.mark.extended
def test_unseen_pairs_are_ranked_well_and_better_with_usage():
    without, with_usage = (np.mean([rank_unseen_pairs(seed, each) for seed in range(4)]) for each in (False, True))
    assert 0.85 < without < with_usage


def test_information_that_rounding_made_negative_counts_as_none():
    features = np.linspace(-1.0, 1.0, 20)[:, None]
    own, partner = (Factor(np.ones((20, 1)), Belief(0.5, 1.0, 1.0), features, np.full(20, 100.0)) for _ in range(2))
    information = np.append(-1e-18, np.full(19, 1e4))
    own.update(information, information * (features[:, 0] > 0), partner)
    own.classify()
    own.update(information, information * (features[:, 0] > 0), partner)
    assert own.mean[0] < 0.5 < own.mean[-1]


@pytest.mark.parametrize(("estimate", "runs"), [(-0.1, 10.0), (-25.0, 25.0)])
def test_a_clearly_negative_estimate_does_not_make_a_factor_large(estimate, runs):
    own, partner = (
        Factor(np.full((1, 1), 0.02), Belief(0.5, 1.0, 1.0), np.zeros((1, 0)), np.array([runs])) for _ in "ab"
    )
    prior_mean = own.mean[0]
    information = np.array([100 / estimate**2])
    own.update(information, information * estimate, partner)
    assert own.mean[0] <= 1.05 * prior_mean
