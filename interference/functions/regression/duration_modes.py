"""Separate the modes of a function's duration, such as cache hits and cache misses.

The distance between two modes would otherwise count as noise and hide all but the largest slowdowns. Modes are found
in the residuals of a first regression, not in the durations, because a strong aggressor also makes durations bimodal.
Each activation's duration is then scaled to the most frequent mode, and the unchanged regression runs again.

The scorecard's case "bimodal" needs this correction. Without it, many harmful pairs are missed.

References:
    Silverman, Density Estimation for Statistics and Data Analysis (1986), sections 3.4 and 6.3.
"""

from dataclasses import dataclass, replace

import numpy as np

from featurestore.array_types import Floats
from featurestore.numeric.quantiles import sample_quantiles
from interference.functions.types import VictimDesign

#: Smallest kernel bandwidth in log duration. It merges modes that differ by less than about a third.
_MIN_BANDWIDTH = 0.1
#: The density between two modes must fall below this fraction of the lower peak.
_MAX_VALLEY = 0.7
#: A mode needs this share of the activations. Rarer durations are outliers, which the regression down-weights.
_MIN_SHARE = 0.04
_BINS_PER_BANDWIDTH = 4
_KERNEL = np.exp(-0.5 * np.linspace(-4.0, 4.0, 8 * _BINS_PER_BANDWIDTH + 1) ** 2)


@dataclass(frozen=True, slots=True)
class Density:
    """A kernel density estimate, tabulated at equally spaced `points`."""

    points: Floats
    values: Floats
    bandwidth: float

    def __call__(self, x: Floats) -> Floats:
        """Return the density at the nearest points, for an array of any shape."""
        index = np.rint((x - self.points[0]) * (_BINS_PER_BANDWIDTH / self.bandwidth)).astype(np.int64)
        density: Floats = self.values.take(index, mode="clip")
        return density

    def without_self(self, x: Floats, weight: Floats) -> Floats:
        """Return the leave-one-out density at each of the weighted points from which it was estimated."""
        density: Floats = self(x) - weight / (weight.sum() * self.bandwidth * np.sqrt(2 * np.pi))
        return density


def estimate_density(residual: Floats, weight: Floats | None = None) -> Density:
    """Estimate the density of log residuals with a Gaussian kernel and Silverman's bandwidth."""
    lower, upper = sample_quantiles(residual, [0.25, 0.75])
    spread = min(float(residual.std()), (upper - lower) / 1.34)
    bandwidth = max(_MIN_BANDWIDTH, 0.9 * spread * len(residual) ** -0.2)
    width = bandwidth / _BINS_PER_BANDWIDTH
    points = np.arange(residual.min() - 5 * bandwidth, residual.max() + 5 * bandwidth, width)
    counts = np.bincount(np.rint((residual - points[0]) / width).astype(np.int64), weight, len(points))
    return Density(points, np.convolve(counts, _KERNEL, "same") / (counts.sum() * _KERNEL.sum() * width), bandwidth)


def separate_modes(residual: Floats, valley_se: float) -> Floats | None:
    """Find the clearly separated modes of log residuals, shape (n,). `EstimatorOptions` defines `valley_se`.

    Returns:
        The distance of each activation's mode from the most frequent one. None if there is one mode.
    """
    density = estimate_density(residual)
    values = density.values
    minima = 1 + np.flatnonzero((values[1:-1] < values[:-2]) & (values[1:-1] <= values[2:]))
    valleys: list[int] = []
    for index in minima[np.argsort(values[minima], kind="stable")].tolist():
        first = max((valley for valley in valleys if valley < index), default=0)
        last = min((valley for valley in valleys if valley > index), default=len(values))
        sides = values[first:index], values[index:last]
        peak = min(side.max() for side in sides)
        error = np.sqrt((peak + values[index]) / (2 * np.sqrt(np.pi) * len(residual) * density.bandwidth))
        is_deep = values[index] < min(_MAX_VALLEY * peak, peak - valley_se * error)
        if is_deep and min(side.sum() for side in sides) >= _MIN_SHARE * values.sum():
            valleys.append(index)
    if not valleys:
        return None
    boundaries = density.points[sorted(valleys)]
    mode = np.searchsorted(boundaries, residual)
    centers = np.array([np.median(residual[mode == index]) for index in range(len(boundaries) + 1)])
    origin = centers[np.bincount(mode).argmax()]
    return np.asarray(centers[mode] - origin)


def scale_durations(design: VictimDesign, log_offset: Floats) -> VictimDesign:
    """Return the design with each duration divided by the exponential of its offset, shape (n,)."""
    return replace(design, execution=design.execution * np.exp(-log_offset))
