"""JIT kernels for weighted products of sparse matrices.

SciPy needs a scaled copy, a format conversion and a sparse result for each product, which is several times slower.
Sparse arguments are the three arrays of a CSR matrix. Indices are unsigned so that Numba omits its checks for
negative indices.
"""

import numpy as np
from numpy.typing import NDArray

from featurestore.array_types import Floats
from featurestore.numeric.jit import jit

Indices = NDArray[np.uint64]


@jit
def add_sparse_product(
    a_indptr: Indices,
    a_indices: Indices,
    a_data: Floats,
    b_indptr: Indices,
    b_indices: Indices,
    b_data: Floats,
    weight: Floats,
    out: Floats,
) -> None:
    """Add ``A.T @ diag(weight) @ B`` to ``out``, for sparse A and sparse B."""
    for row in range(len(weight)):
        if weight[row] != 0.0:
            for i in range(a_indptr[row], a_indptr[row + 1]):
                target = a_indices[i]
                scaled = weight[row] * a_data[i]
                for j in range(b_indptr[row], b_indptr[row + 1]):
                    out[target, b_indices[j]] += scaled * b_data[j]


@jit
def add_dense_product(
    a_indptr: Indices, a_indices: Indices, a_data: Floats, b: Floats, weight: Floats, out: Floats
) -> None:
    """Add ``A.T @ diag(weight) @ B`` to ``out``, for sparse A and dense B."""
    for row in range(len(weight)):
        if weight[row] != 0.0:
            for i in range(a_indptr[row], a_indptr[row + 1]):
                target = a_indices[i]
                scaled = weight[row] * a_data[i]
                for column in range(b.shape[1]):
                    out[target, column] += scaled * b[row, column]
