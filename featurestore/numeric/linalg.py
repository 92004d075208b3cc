"""Linear algebra for symmetric positive definite matrices that may be nearly singular."""

from contextlib import AbstractContextManager
from functools import cache, cached_property
from typing import cast

import numpy as np
from scipy import linalg
from threadpoolctl import ThreadpoolController

from featurestore.array_types import Floats, Mask

#: Ridges to try in order, as fractions of the diagonal.
_RIDGES = (1e-11, 1e-8, 1e-5, 1e-2)
_MIN_DIAGONAL = 1e-12
_MIN_BLOCK = 32

#: Creating a controller scans all loaded libraries, which is slow, so it is done once.
_thread_controller = cache(ThreadpoolController)


def single_threaded_blas() -> AbstractContextManager[object]:
    """Return a context manager that limits BLAS to one thread.

    Training multiplies many small matrices. On a busy machine, BLAS threads mostly wait for each other.
    """
    return cast(AbstractContextManager[object], _thread_controller().limit(limits=1, user_api="blas"))


class Cholesky:
    """Cholesky factorisation of ``matrix + diag(diagonal)`` that never raises or warns.

    A singular matrix gets the smallest ridge that makes it positive definite, so a direction without information has
    a very large variance. If no ridge is enough, the off-diagonal entries are ignored.

    Attributes:
        lower: Lower triangular factor L, where ``L @ L.T`` is the regularised matrix, shape (p, p).
        ridge: Ridge that was added to each diagonal entry, shape (p,).
    """

    def __init__(self, matrix: Floats, diagonal: Floats | float = 0.0) -> None:
        """Factorise a symmetric matrix of shape (p, p) after adding a scalar or a vector to its diagonal."""
        total = matrix.diagonal() + diagonal
        size = np.maximum(total, _MIN_DIAGONAL)
        for fraction in _RIDGES:
            regularized = np.array(matrix.T, np.float64, order="F")  # LAPACK needs this order to work in place.
            self.ridge: Floats = fraction * size
            np.fill_diagonal(regularized, total + self.ridge)
            # For small matrices, the checks in `linalg.cholesky` take longer than the factorisation.
            factor, failed = linalg.lapack.dpotrf(regularized, lower=True, overwrite_a=True)
            self.lower: Floats = factor
            if not failed and (factor.diagonal() > 0).all():  # LAPACK does not report NaN as a failure.
                return
        self.lower = np.diag(np.sqrt(size))
        self.ridge = np.zeros(len(size))

    def solve(self, rhs: Floats) -> Floats:
        """Solve the linear system for a right-hand side of shape (p,) or (p, k)."""
        solution: Floats = linalg.lapack.dpotrs(self.lower, rhs, lower=True)[0] if rhs.size else np.zeros(rhs.shape)
        return solution

    def inverse(self) -> Floats:
        """Return the inverse matrix, shape (p, p)."""
        return self._inverse_factor.T @ self._inverse_factor

    def inverse_columns(self, columns: Mask) -> Floats:
        """Return the k columns of the inverse matrix that a mask selects, shape (p, k)."""
        return self._inverse_factor.T @ self._inverse_factor[:, columns]

    def inverse_diagonal(self) -> Floats:
        """Return the diagonal of the inverse matrix, shape (p,)."""
        diagonal: Floats = np.einsum("ij,ij->j", self._inverse_factor, self._inverse_factor)
        return diagonal

    def inverse_quadratic_form(self, columns: Floats) -> Floats:
        """Return ``columns.T @ inverse @ columns`` for columns of shape (p, k)."""
        whitened: Floats = linalg.solve_triangular(self.lower, columns, lower=True, check_finite=False)
        return whitened.T @ whitened

    def marginal_precision(self, first: int) -> Floats:
        """Return the inverse covariance of the coefficients from index ``first`` on.

        The factorised matrix is taken as the inverse covariance of all coefficients. The earlier ones are integrated
        out.
        """
        trailing = self.lower[first:, first:]
        return trailing @ trailing.T

    @cached_property
    def _inverse_factor(self) -> Floats:
        return _invert_triangle(self.lower)


def _invert_triangle(lower: Floats) -> Floats:
    """Invert a lower triangular matrix by blocks, which is twice as fast as OpenBLAS for a few hundred rows."""
    if (half := len(lower) // 2) < _MIN_BLOCK:
        return linalg.lapack.dtrtri(lower, lower=True)[0] if lower.size else lower  # LAPACK rejects an empty matrix.
    inverse = np.zeros_like(lower)
    inverse[:half, :half] = first = _invert_triangle(lower[:half, :half])
    inverse[half:, half:] = second = _invert_triangle(lower[half:, half:])
    inverse[half:, :half] = -second @ lower[half:, :half] @ first
    return inverse


def invert_positive_definite(matrix: Floats) -> Floats:
    """Invert a symmetric positive definite matrix. See `Cholesky` for the treatment of singular matrices."""
    return Cholesky(matrix).inverse()


def widen_likelihood(
    precision: Floats, shift: Floats, variance: Floats, common_sd: Floats | float = 0.0
) -> tuple[Floats, Floats]:
    """Add errors to a normal likelihood, whose precision may be singular.

    Args:
        precision: The inverse covariance of the estimates, shape (p, p).
        shift: The precision times the estimates, shape (p,).
        variance: The variance of a further, independent error of each estimate, shape (p,).
        common_sd: The standard deviation of an error that all estimates share, for each or for all.

    Returns:
        The new precision and shift.
    """
    widening = precision * variance + np.sum(precision * common_sd, axis=1, keepdims=True) * common_sd
    widening.flat[:: len(shift) + 1] += 1.0
    solved = np.linalg.solve(widening, np.column_stack([shift, precision]))
    return (solved[:, 1:] + solved[:, 1:].T) / 2, solved[:, 0]
