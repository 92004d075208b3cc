"""The systematic error of a slowdown estimate, and how far more data can narrow its interval.

This module is separate from `mixture` because the serving processes import it and must not import SciPy.
"""

import math
from typing import Final

#: Standard deviation of the error in log(1 + slowdown) from partial overlaps and clock skew. More data does not
#: reduce it.
SYSTEMATIC_ERROR: Final = 0.016
#: Half the width of a 90 % interval, in standard deviations.
Z_90: Final = 1.645


def evidence_factor_to_halve(low: float, high: float) -> float | None:
    """Return the factor by which the data must grow to halve a 90 % interval of a slowdown.

    The result is None if `SYSTEMATIC_ERROR` alone is wider than half of the interval.
    """
    variance = (math.log1p(high) - math.log1p(low)) ** 2 / (2 * Z_90) ** 2
    target_sampling_variance = variance / 4 - SYSTEMATIC_ERROR**2
    return (variance - SYSTEMATIC_ERROR**2) / target_sampling_variance if target_sampling_variance > 0 else None
