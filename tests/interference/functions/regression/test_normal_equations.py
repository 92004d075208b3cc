"""Gram matrices and scores, checked against dense matrix products."""

import numpy as np
import pytest
from scipy.sparse import csr_array

from interference.functions.regression.normal_equations import (
    CovariateMatrix,
    compute_gram,
    compute_group_scores,
    compute_score,
)

N = 5_000


@pytest.fixture(params=[(0, 5), (6, 5), (6, 0)], ids=["dense only", "both", "sparse only"])
def design(request):
    """Return covariates, a Jacobian, and the dense matrix that they form together."""
    n_sparse, n_dense = request.param
    rng = np.random.default_rng(0)
    sparse, jacobian = (rng.normal(size=(N, width)) * (rng.random((N, width)) < 0.3) for width in (n_sparse, 7))
    dense = rng.normal(size=(N, n_dense))
    return CovariateMatrix(csr_array(sparse), dense), csr_array(jacobian), np.hstack([sparse, dense, jacobian])


@pytest.mark.parametrize("fraction_not_one", [0.0, 0.1, 0.9])
def test_gram_matches_the_dense_product(design, fraction_not_one):
    covariates, jacobian, matrix = design
    rng = np.random.default_rng(1)
    weight = np.where(rng.random(N) < fraction_not_one, rng.choice([0.0, 0.3, 2.5], N), 1.0)

    gram = compute_gram(covariates, jacobian, weight)

    np.testing.assert_allclose(gram, matrix.T @ (matrix * weight[:, None]), rtol=1e-10, atol=1e-10)


def test_scores_match_the_dense_products(design):
    covariates, jacobian, matrix = design
    values, membership = np.random.default_rng(3).normal(size=N), np.eye(4)[np.arange(N) % 4]

    score = compute_score(covariates, jacobian, values)
    group_scores = compute_group_scores(covariates, jacobian, values, csr_array(membership))

    np.testing.assert_allclose(score, values @ matrix, rtol=1e-10, atol=1e-10)
    np.testing.assert_allclose(group_scores, membership.T @ (matrix * values[:, None]), rtol=1e-10, atol=1e-10)


def test_dot_matches_the_dense_product(design):
    covariates, _, matrix = design
    beta = np.random.default_rng(9).normal(size=covariates.n_columns)
    np.testing.assert_allclose(covariates.dot(beta), matrix[:, : len(beta)] @ beta, rtol=1e-10, atol=1e-10)
