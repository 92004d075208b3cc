"""Test what usage predicts: without any example, and from the measured functions."""

import numpy as np
import pytest

from featurestore.numeric.queueing import NodeLoad, predict_sharing
from interference.functions.estimator import InterferenceModel
from interference.functions.pairs.usage import Usage
from interference.functions.thresholds import MODEL
from interference.functions.types import to_sparse_fit
from tests.interference.functions.pairs.test_classify import NAN, make_fit


def node(cores, busy=0.0):
    return NodeLoad(*np.array([[cores], [busy], [busy]], float))


@pytest.mark.parametrize(
    ("victim", "culprit", "cores", "expected"),
    [
        (1, 1, 1, 1.0),  # Each gets half of the core.
        (0.3, 1, 1, 0.3),  # Only the time on the CPU doubles.
        (1, 1, 2, 0.0),
        (2, 1, 2, 0.5),  # Three threads share two cores.
        (1, 3, 2, 1.0),
        (16, 16, 32, 0.0),
    ],
)
def test_threads_share_the_cores_equally(victim, culprit, cores, expected):
    assert predict_sharing(np.array([victim]), np.array([culprit]), node(cores)) == pytest.approx(expected)


def test_other_load_brings_a_large_node_nearer_to_sharing():
    idle, half, nearly_full = (predict_sharing(np.ones(1), np.ones(1), node(8, busy))[0] for busy in (0, 4, 7))
    assert 0 == idle < half < nearly_full < 1 / 8


def fit(cores, slowdown=None, **usage):
    """The first functions are measured with the given slowdowns, and the others never ran."""
    n = len(cores)
    truth = np.full((n, n), NAN)
    if slowdown is not None:
        truth[: len(slowdown), : len(slowdown)] = slowdown
    fits = [make_fit(row, truth[row], 0.02 + 0 * truth[row], 100 * np.isfinite(truth[row])) for row in range(n)]
    amounts = np.column_stack([cores, np.full((n, 3), NAN)])
    return InterferenceModel().combine(list(map(to_sparse_fit, fits)), Usage(amounts=amounts, **usage))


def is_neutral(model):
    return np.maximum(model.suffered_.probability, model.caused_.probability) <= MODEL.low_side


def test_usage_alone_gives_classes_on_a_small_node():
    model = fit([1, 1, 0.5, 0.005], nodes=node(1))
    assert (model.suffered_.is_high & model.caused_.is_high).tolist() == [True, True, True, False]
    assert is_neutral(model).tolist() == [False, False, False, True]
    assert model.factors_.multiply(np.array([0]), np.array([1])) == pytest.approx(1.0, rel=0.3)


def test_a_small_request_makes_a_function_suffer_more_and_press_less():
    model = fit([1, 1, 1, 1], nodes=node(1), request=np.array([0.025, 0.1, 0.1, 0.1]))
    suffered, caused = model.factors_.multiply(np.array([0, 1]), np.array([1, 0]))
    assert suffered / caused == pytest.approx(16, rel=0.3)


@pytest.mark.parametrize("usage", [{"nodes": node(64)}, {}, {"nodes": node(1, 1.0), "is_measured": np.True_}])
def test_no_busy_function_is_neutral_on_a_large_unknown_or_full_node(usage):
    """On the full node, a busy function gets an eighth of the core."""
    assert not is_neutral(fit(np.ones(5) / (8 if "is_measured" in usage else 1), **usage)).any()


def test_runs_overrule_a_declared_usage():
    assert is_neutral(fit([1] * 8, np.zeros((8, 8)), nodes=node(1))).all()
    assert fit([0.01] * 8, np.full((8, 8), 0.5), nodes=node(1)).caused_.is_high.all()


def fit_cluster(cores):
    """Every second of 40 functions slows the others by 50 %. The last three never ran."""
    is_noisy = np.arange(40) % 2
    return fit([*cores, 1, 4, 2], 0.5 * np.outer(1 - is_noisy, is_noisy), nodes=node(64))


@pytest.mark.slow
def test_a_new_function_is_like_the_measured_ones_of_similar_usage():
    model = fit_cluster(np.tile([1, 4], 20))
    assert model.suffered_.is_high[40:].tolist() == [True, False, False]
    assert model.caused_.is_high[40:].tolist() == [False, True, False]
    assert not is_neutral(model).any()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_usage_that_says_nothing_gives_no_class(seed):
    model = fit_cluster(np.random.default_rng(seed).uniform(1, 4, 40))
    assert not (model.suffered_.is_high | model.caused_.is_high | is_neutral(model))[40:].any()
