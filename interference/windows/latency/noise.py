"""The noise in a latency series: a slow drift plus independent measurement noise.

The drift is a first-order autoregressive process. Subtracting ``persistence`` times the previous value leaves a
series whose covariance is tridiagonal, so its Cholesky factor (the exact Kalman filter) takes linear time.

References:
    Ansley, Biometrika 66 (1979) 59.
"""

from dataclasses import dataclass

import numpy as np
import scipy
from scipy import linalg

from featurestore.array_types import Floats, Ints

#: The parameters are estimated from at most this many rows.
_MAX_ROWS = 2_500
#: Degrees of freedom of the Student's t distribution that keeps outliers from deciding the parameters.
_DEGREES_OF_FREEDOM = 5.0


@dataclass(frozen=True, slots=True)
class NoiseModel:
    """The correlation of the noise over time.

    Attributes:
        persistence: Correlation of the drift between consecutive windows.
        drift_ratio: Variance of one step of the drift, divided by the variance of the measurement noise.
    """

    persistence: float
    drift_ratio: float


class Whitener:
    """Transforms series so that their noise becomes independent with equal variance."""

    def __init__(self, model: NoiseModel, gap: Floats, noise: Floats) -> None:
        """Factorise the covariance.

        Args:
            model: The parameters of the noise.
            gap: Windows since the previous row, or infinity where a new series starts, shape (n,).
            noise: Relative variance of each row's measurement noise, shape (n,).
        """
        self._carry = np.full(len(gap), model.persistence)
        np.power(model.persistence, gap, out=self._carry, where=gap != 1)
        drift_variance = model.drift_ratio / (1 - model.persistence**2)
        diagonal = drift_variance * (1 - self._carry**2) + noise
        diagonal[1:] += self._carry[1:] ** 2 * noise[:-1]
        self._factor = np.zeros((2, len(gap)), order="F")
        if len(gap) > 1:
            off_diagonal = -self._carry[1:] * noise[:-1]
            diagonal, multipliers, _ = linalg.lapack.dpttrf(diagonal, off_diagonal)
            self._factor[1, :-1] = multipliers
        self._factor[0] = np.sqrt(diagonal)
        self._factor[1] *= self._factor[0]

    @property
    def log_determinant(self) -> float:
        """The log determinant of the covariance."""
        return 2 * float(np.log(self._factor[0]).sum())

    def apply(self, columns: Floats) -> Floats:
        """Return the standardised one-step prediction errors of each column, shape (n, k)."""
        whitened = np.empty(columns.shape)
        # A few columns at a time fit into the CPU cache.
        for first in range(0, columns.shape[1], 8):
            part = slice(first, first + 8)
            differences = np.array(columns[:, part], order="F")
            differences[1:] -= self._carry[1:, None] * differences[:-1]
            whitened[:, part] = linalg.lapack.dtbtrs(self._factor, differences, uplo="L", overwrite_b=True)[0]
        return whitened

    def measure_variance(self, columns: Floats) -> Floats:
        """Return the variance of the sum of the noise weighted by each column, shape (k,)."""
        if not columns.size:  # LAPACK corrupts its memory if there is no column.
            return np.zeros(columns.shape[1])
        differencing = np.vstack([np.ones(len(columns)), -np.roll(self._carry, -1)])
        summed = linalg.lapack.dtbtrs(differencing, columns, uplo="L", trans="T")[0]
        coloured = self._factor[0, :, None] * summed
        coloured[:-1] += self._factor[1, :-1, None] * summed[1:]
        variance: Floats = np.einsum("nk,nk->k", coloured, coloured)
        return variance


def find_gaps(series: Ints, window: Ints) -> Floats:
    """Return the number of windows since the previous row, or infinity for the first row of each series."""
    continues = np.diff(series, prepend=-1) == 0
    elapsed = np.diff(window, prepend=0)
    return np.where(continues, elapsed, np.inf)


def fit_noise_model(residual: Floats, gap: Floats, noise: Floats) -> NoiseModel:
    """Estimate the correlation of the noise by robust maximum likelihood. See `Whitener` for the arguments."""
    if np.isinf(gap).all():  # Single rows say nothing about a drift.
        return NoiseModel(0.5, 1.0)
    residual = residual[:_MAX_ROWS, None]
    gap = gap[:_MAX_ROWS]
    noise = noise[:_MAX_ROWS]

    def to_model(parameters: Floats) -> NoiseModel:
        persistence = scipy.special.expit(parameters[0])
        drift_ratio = np.exp(parameters[1])
        return NoiseModel(float(persistence), float(drift_ratio))

    def deviance(parameters: Floats) -> float:
        whitener = Whitener(to_model(parameters), gap, noise)
        squares = whitener.apply(residual) ** 2 + 1e-12
        variance = np.mean(np.sqrt(squares)) ** 2
        scaled_squares = squares / (_DEGREES_OF_FREEDOM * variance)
        misfit = (_DEGREES_OF_FREEDOM + 1) * np.log1p(scaled_squares).sum()
        return float(whitener.log_determinant + len(squares) * np.log(variance) + misfit)

    simplex = [[2.0, -1.0], [3.0, -1.0], [2.0, -2.5]]
    settings = {"initial_simplex": simplex, "xatol": 0.3, "fatol": 1.0, "maxfev": 40}
    bounds = [(0.0, 5.0), (-5.0, 4.0)]
    optimum = scipy.optimize.minimize(deviance, simplex[0], method="Nelder-Mead", bounds=bounds, options=settings)
    return to_model(optimum.x)
