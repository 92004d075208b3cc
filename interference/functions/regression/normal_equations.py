"""Weighted normal equations for the design matrix ``[X, J]``.

X holds the covariates and is the same in every iteration. J is the sparse Jacobian of the slowdowns.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
from scipy.sparse import csr_array

from featurestore.array_types import Floats, Ints
from interference.functions.regression.normal_equations_jit import Indices, add_dense_product, add_sparse_product

#: Number of dense rows that are copied at a time. It bounds the temporary memory.
_CHUNK_ROWS = 2048


@dataclass(frozen=True)
class CovariateMatrix:
    """The covariate matrix ``X = [sparse, dense]``, shape (n, q).

    Attributes:
        sparse: Indicator and spline columns, which are zero in most rows.
        dense: The remaining columns.
    """

    sparse: csr_array
    dense: Floats

    @property
    def n_columns(self) -> int:
        """Number of covariates, q."""
        return int(self.sparse.shape[1] + self.dense.shape[1])

    def dot(self, coefficients: Floats) -> Floats:
        """Return ``X @ coefficients`` for coefficients of shape (q,) or (q, k)."""
        split = self.sparse.shape[1]
        product: Floats = self.sparse @ coefficients[:split] + self.dense @ coefficients[split:]
        return product

    def transpose_dot(self, values: Floats) -> Floats:
        """Return ``X.T @ values`` for values of shape (n,)."""
        return np.concatenate([_transpose_dot(self.sparse, values), values @ self.dense])

    def cross(self, other: csr_array, weight: Floats) -> Floats:
        """Return ``other.T @ diag(weight) @ X`` for a sparse matrix with n rows."""
        return np.hstack([weighted_product(other, part, weight) for part in (self.sparse, self.dense)])

    def gram(self, weight: Floats) -> Floats:
        """Return ``X.T @ diag(weight) @ X`` for non-negative weights of shape (n,)."""
        if 3 * np.count_nonzero(weight != 1.0) > len(weight):
            return self._sum_outer_products(weight)
        # Most Huber weights are exactly 1, so it is cheaper to adjust the unweighted matrix for the other rows.
        gram = self._unweighted_gram - self._sum_outer_products(np.maximum(1.0 - weight, 0.0))
        return gram + self._sum_outer_products(np.maximum(weight - 1.0, 0.0)) if weight.max() > 1.0 else gram

    @cached_property
    def _unweighted_gram(self) -> Floats:
        return self._sum_outer_products(np.ones(len(self.dense)))

    def _sum_outer_products(self, weight: Floats) -> Floats:
        """Compute the weighted Gram matrix from the rows whose weight is not zero."""
        split = self.sparse.shape[1]
        gram = np.zeros((self.n_columns, self.n_columns))
        gram[:split] = self.cross(self.sparse, weight)
        gram[split:, :split] = gram[:split, split:].T
        rows = np.flatnonzero(weight)
        for first in range(0, len(rows), _CHUNK_ROWS):
            chunk = rows[first : first + _CHUNK_ROWS]
            scaled = self.dense[chunk]
            scaled *= np.sqrt(weight[chunk])[:, None]
            gram[split:, split:] += scaled.T @ scaled
        return gram


def weighted_product(left: csr_array, right: csr_array | Floats, weight: Floats) -> Floats:
    """Return ``left.T @ diag(weight) @ right`` as a dense matrix."""
    product = np.zeros((left.shape[1], right.shape[1]))
    if isinstance(right, np.ndarray):
        add_dense_product(*_csr_arrays(left), right, weight, product)
    else:
        add_sparse_product(*_csr_arrays(left), *_csr_arrays(right), weight, product)
    return product


def indicator_matrix(group: Ints, n_groups: int) -> csr_array:
    """Return a matrix of shape (n, n_groups) with a 1 in the column of each row's group."""
    return csr_array((np.ones(len(group)), group, np.arange(len(group) + 1)), shape=(len(group), n_groups))


def compute_gram(
    covariates: CovariateMatrix, jacobian: csr_array, weight: Floats, covariate_gram: Floats | None = None
) -> Floats:
    """Return the Gram matrix ``[X, J].T @ diag(weight) @ [X, J]``, shape (p, p). Its block of X may be known."""
    q = covariates.n_columns
    gram = np.empty((q + jacobian.shape[1],) * 2)
    gram[:q, :q] = covariates.gram(weight) if covariate_gram is None else covariate_gram
    gram[q:, q:] = weighted_product(jacobian, jacobian, weight)
    gram[q:, :q] = gram.T[q:, :q] = covariates.cross(jacobian, weight)
    return gram


def compute_score(covariates: CovariateMatrix, jacobian: csr_array, values: Floats) -> Floats:
    """Return the right-hand side of the normal equations, ``[X, J].T @ values``, shape (p,)."""
    return np.concatenate([covariates.transpose_dot(values), _transpose_dot(jacobian, values)])


def compute_group_scores(
    covariates: CovariateMatrix, jacobian: csr_array, values: Floats, groups: csr_array
) -> Floats:
    """Compute the right-hand side of the normal equations separately for each group of rows.

    `groups` is an indicator matrix of shape (n, n_groups), and the result has shape (n_groups, p).
    """
    return np.hstack([covariates.cross(groups, values), weighted_product(groups, jacobian, values)])


def _transpose_dot(matrix: csr_array, values: Floats) -> Floats:
    """Return ``matrix.T @ values``. For a typical victim, SciPy takes longer to transpose than to multiply."""
    return weighted_product(matrix, np.ones((len(values), 1)), values)[:, 0]


def _csr_arrays(matrix: csr_array) -> tuple[Indices, Indices, Floats]:
    """Return a CSR matrix's indptr, indices and data, with the types that the Numba kernels are compiled for."""
    indptr = np.asarray(matrix.indptr, np.int64)
    indices = np.asarray(matrix.indices, np.int64)
    return indptr.view(np.uint64), indices.view(np.uint64), matrix.data
