"""The parts that all regressions of the window model share: group means, fixed effects and corrections for noise."""

from collections.abc import Callable

import numpy as np
import scipy
from scipy import sparse

from featurestore.array_types import Floats, Ints

#: The noise of a log latency is assumed to be at least this large.
MIN_NOISE_SD = 0.02
#: The largest correlation of the noise between consecutive windows.
MAX_PERSISTENCE = 0.95


def indicator(group: Ints) -> sparse.csr_array:
    """Return the matrix with a 1 in each row at the column of its group, shape (n, n_groups)."""
    ones = np.ones(len(group), np.float32)
    row_starts = np.arange(len(group) + 1)
    return sparse.csr_array((ones, group, row_starts))


def summing(group: Ints, weight: Floats) -> sparse.csc_array:
    """Return the matrix that computes the weighted sum of each group's rows, shape (n_groups, n)."""
    column_starts = np.arange(len(group) + 1)
    return sparse.csc_array((weight.astype(np.float32), group, column_starts))


def averaging(group: Ints) -> sparse.csc_array:
    """Return the matrix that computes the mean of each group's rows, shape (n_groups, n)."""
    return summing(group, 1 / np.bincount(group)[group])


def build_effect_remover(pod: Ints, window: Ints) -> Callable[[Floats], Floats]:
    """Return a function that removes pod and window effects from columns. Both are numbered from 0, shape (n,)."""
    dummies = sparse.hstack([indicator(window), indicator(pod)], format="csr")
    transposed = dummies.T
    # The normal equations determine only differences between pods, so a tiny ridge selects one solution.
    normal = (transposed @ dummies).astype(np.float64)
    normal.setdiag(normal.diagonal() + 1e-5)
    solve = scipy.sparse.linalg.splu(normal, diag_pivot_thresh=0, options={"SymmetricMode": True}).solve

    def remove_effects(columns: Floats) -> Floats:
        effects: Floats = dummies @ solve(transposed @ columns).astype(columns.dtype)
        return np.subtract(columns, effects, out=effects)

    return remove_effects


def measure_skew(error: Floats) -> Floats:
    """Return what to add to log latencies with these errors, so that a fit describes the mean latency.

    Users see that mean, and slow windows raise it more than the mean of its logarithm.
    """
    capped_error = np.minimum(error, 1.0)
    skew: Floats = np.expm1(capped_error) - capped_error
    return skew - float(skew.mean())


def penalize_coincidence(blocks: Floats) -> Floats:
    """Return the factor on the variance of an effect that was seen in so few blocks that it may be a coincidence."""
    return 1 + 1 / np.maximum(blocks, 1.0)


def divide(numerator: Floats, denominator: Floats) -> Floats:
    """Divide by values that are not negative, so that 0 / 0 is 0."""
    return numerator / np.maximum(denominator, 1e-300)
