"""How noisy a fit's residuals are, and what each weighs for it. Source: Huber, Robust Statistics (1981), ch. 7."""

import numpy as np

from featurestore.compiled import compiled
from featurestore.interference.evidence import Floats, Ints
from featurestore.quantiles import quantile

NOISE_FLOOR = 1e-6
#: A kind of run (cold, warm) with fewer rows has no noise of its own.
KIND_ROWS = 20
#: What the noise is believed to be beforehand counts as so many rows.
PLAIN_ROWS = 10.0


@compiled
def huber(residual: Floats, scale: float, limit: float) -> Floats:
    """Return Huber's weights [n]."""
    return np.minimum(1.0, limit * scale / np.maximum(np.abs(residual), 1e-300))


@compiled
def spread(residual: Floats) -> float:
    """Return the standard deviation by the median absolute residual, or by the mean square where that is zero."""
    found: float = quantile(np.abs(residual), 0.5) / 0.6745
    if not found > 0:
        found = np.sqrt(np.mean(residual**2))
    return max(found, NOISE_FLOOR)


@compiled
def noise(squares: float, plain: float, degrees: float) -> float:
    """Return the standard deviation behind a sum of squares; few degrees of freedom lean on the *plain* noise."""
    found: float = np.sqrt((squares + PLAIN_ROWS * plain**2) / (degrees + PLAIN_ROWS))
    return max(found, NOISE_FLOOR)


@compiled
def weigh_kinds(kind: Ints, residual: Floats, ratio: Floats) -> bool:
    """Give each kind of run the noise that its residuals show, relative to the kind with most rows."""
    counts = np.bincount(kind)
    usual = np.argmax(counts)
    reference = spread(residual[kind == usual])
    changed = False
    for other in range(len(counts)):
        if other != usual and counts[other] >= KIND_ROWS and reference > NOISE_FLOOR:
            own = min(max(spread(residual[kind == other]) / reference, 0.5), 3.0)
            for row in range(len(kind)):
                if kind[row] == other:
                    ratio[row] = own
                    changed = True
    return changed
