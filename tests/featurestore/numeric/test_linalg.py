"""Cholesky solutions and inverses, checked against NumPy and on singular matrices."""

import numpy as np
import pytest

from featurestore.numeric.linalg import Cholesky, invert_positive_definite

INDEFINITE = np.array([[1.0, -3.0], [-3.0, 4.0]])


def random_system(size):
    """Return a badly scaled positive definite matrix, an addition to its diagonal, and a right-hand side."""
    rng = np.random.default_rng(size)
    rows = rng.normal(size=(size + 5, size)) * rng.uniform(0.1, 30, size)
    return rows.T @ rows, rng.uniform(0.5, 2, size), rng.normal(size=size)


@pytest.mark.parametrize("size", [1, 2, 5, 63, 131])
def test_results_match_the_explicit_inverse(size):
    matrix, diagonal, rhs = random_system(size)
    inverse = np.linalg.inv(matrix + np.diag(diagonal))
    columns = np.column_stack([rhs, np.ones(size)])

    cholesky = Cholesky(matrix, diagonal)

    np.testing.assert_allclose(cholesky.inverse(), inverse, rtol=1e-7, atol=1e-10)
    np.testing.assert_allclose(cholesky.solve(rhs), inverse @ rhs, rtol=1e-7, atol=1e-10)
    np.testing.assert_allclose(cholesky.inverse_diagonal(), np.diag(inverse), rtol=1e-7)
    np.testing.assert_allclose(cholesky.inverse_quadratic_form(columns), columns.T @ inverse @ columns, rtol=1e-7)
    np.testing.assert_allclose(cholesky.ridge, 1e-11 * (np.diag(matrix) + diagonal))


@pytest.mark.parametrize(("size", "first"), [(1, 0), (4, 1), (30, 12), (30, 30)])
def test_marginal_precision_is_the_inverse_of_the_covariance_block(size, first):
    matrix, diagonal, _ = random_system(size)
    covariance = np.linalg.inv(matrix + np.diag(diagonal))
    precision = Cholesky(matrix, diagonal).marginal_precision(first)
    np.testing.assert_allclose(precision, np.linalg.inv(covariance[first:, first:]), rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("size", [1, 2, 40, 130])
def test_inverse_is_symmetric_and_leaves_the_input_unchanged(size):
    root = np.random.default_rng(size).normal(size=(size, 3 * size)) * np.geomspace(1e-3, 1e3, size)[:, None]
    matrix = root @ root.T
    original = matrix.copy()

    inverse = invert_positive_definite(matrix)

    assert np.array_equal(matrix, original)
    assert np.array_equal(inverse, inverse.T)
    scale = np.sqrt(np.diag(matrix))
    assert np.allclose((matrix @ inverse) * (scale[None, :] / scale[:, None]), np.eye(size), atol=1e-7)


def test_two_by_two_inverse_matches_the_closed_form():
    inverse = invert_positive_definite(np.array([[4.0, 1.0], [1.0, 2.0]]))
    assert np.allclose(inverse, np.array([[2.0, -1.0], [-1.0, 4.0]]) / 7, rtol=1e-9)


def test_direction_without_information_has_a_very_large_variance():
    covariance = invert_positive_definite(np.ones((2, 2)))  # Only the sum of the two coefficients is determined.
    assert (np.diag(covariance) > 1e6).all()
    assert covariance.sum() < 2.0


@pytest.mark.parametrize("matrix", [INDEFINITE, np.array([[1.0, np.nan], [np.nan, 4.0]])])
def test_invalid_matrix_falls_back_to_its_diagonal(matrix):
    cholesky = Cholesky(matrix)
    np.testing.assert_allclose(cholesky.inverse(), np.diag([1.0, 0.25]))
    np.testing.assert_allclose(cholesky.solve(np.array([2.0, 2.0])), [2.0, 0.5])
    assert (cholesky.ridge == 0).all()


def test_empty_matrix_is_inverted_silently(capfd):
    assert invert_positive_definite(np.zeros((0, 0))).shape == (0, 0)
    assert capfd.readouterr() == ("", "")
