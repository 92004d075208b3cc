"""Ridge regression with errors that are correlated in time, for the load curve and for waiting.

Unlike `regression`, it neither removes drift nor down-weights outliers, because most time is lost in a few windows.

References:
    Liang and Zeger, Biometrika 73 (1986) 13 (cluster-robust variance).
"""

from dataclasses import dataclass

import numpy as np
import scipy
from scipy import linalg

from featurestore.array_types import Floats, Ints
from interference.windows.least_squares import MAX_PERSISTENCE, MIN_NOISE_SD, summing


@dataclass(frozen=True, slots=True)
class RidgeFit:
    """The k `effects`, their `covariance` under the noise model, and their `robust_covariance` from the blocks."""

    effects: Floats
    covariance: Floats
    robust_covariance: Floats

    def measure_errors(self, contrasts: Floats) -> Floats:
        """Return the larger of both standard errors of ``contrasts @ effects``, given shape (m, k)."""
        modelled = np.sum(contrasts @ self.covariance * contrasts, axis=1)
        robust = np.sum(contrasts @ self.robust_covariance * contrasts, axis=1)
        return np.asarray(np.sqrt(np.maximum(modelled, robust)))


def fit_ridge(x: Floats, y: Floats, prior_sd: Floats, block: Ints, *, n_signed: int, n_removed: int) -> RidgeFit:
    """Regress y on x.

    Args:
        x: Weighted regressors, sorted by pod and time, shape (n, k).
        y: Weighted response, shape (n,).
        prior_sd: Prior standard deviation of each effect, shape (k,).
        block: Errors may be correlated in any way among the rows with the same number, shape (n,).
        n_signed: This many effects, from the first, can be negative. It must be less than k.
        n_removed: The number of fixed effects that have been removed from x and y.
    """
    gram = x.T @ x
    shift = x.T @ y
    prior_precision = np.diag(prior_sd**-2.0)
    variance = MIN_NOISE_SD**2
    for _ in range(3):  # The noise decides how much the prior counts, and is estimated from the previous pass.
        precision = gram / variance + prior_precision
        effects = _solve(precision, shift / variance, n_signed)
        is_free = effects > 0
        is_free[:n_signed] = True
        free = np.ix_(is_free, is_free)
        covariance = np.zeros_like(gram)
        covariance[free] = np.linalg.inv(precision[free])
        sensitivity = covariance / variance
        residual = y - x @ effects
        n_fitted = n_removed + np.sum(sensitivity * gram)
        variance = _estimate_long_run_variance(residual, n_fitted)
    influence = summing(block, residual) @ x @ sensitivity
    return RidgeFit(effects, covariance, influence.T @ influence)


def _solve(precision: Floats, shift: Floats, n_signed: int) -> Floats:
    """Solve the normal equations. The end of the Cholesky factor is a problem in the constrained effects alone."""
    upper = np.linalg.cholesky(precision).T
    target = linalg.lapack.dtrtrs(upper, shift, trans=True)[0]
    corner = upper[n_signed:, n_signed:]
    constrained, _ = scipy.optimize.nnls(corner, target[n_signed:], maxiter=1_000)
    target[n_signed:] = corner @ constrained
    effects: Floats = linalg.lapack.dtrtrs(upper, target)[0]
    effects[n_signed:] = constrained
    return effects


def _estimate_long_run_variance(residual: Floats, n_fitted: float) -> float:
    """Return the variance of independent noise that would make a mean as uncertain as this residual does."""
    squares = float(residual @ residual) + 1e-12
    autocorrelation = residual[1:] @ residual[:-1] / squares
    persistence = np.clip(autocorrelation, 0, MAX_PERSISTENCE)
    count = max(len(residual) - n_fitted - 2, 1.0)  # Subtracting 2 gives the variance of Student's t distribution.
    variance = max(squares / count, MIN_NOISE_SD**2)
    return float(variance * (1 + persistence) / (1 - persistence))
