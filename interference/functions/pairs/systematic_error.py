"""The systematic error of a slowdown estimate, and how far more data can narrow its interval.

This module is separate from `mixture` because the serving processes import it and must not import SciPy.
"""

import math
from typing import Final

#: Standard deviation of the error in log(1 + slowdown) from partial overlaps and clock skew. More data does not
#: reduce it.
SYSTEMATIC_ERROR: Final = 0.016
#: Standard deviation of the error that is proportional to log(1 + slowdown), because the regression only approximates
#: how partial and multiple overlaps add up.
RELATIVE_ERROR: Final = 0.09
#: That error stops growing at this value of log(1 + slowdown), where it is already a fixed share of the slowdown.
RELATIVE_ERROR_UP_TO: Final = 1.5
#: Half the width of a 90 % interval, in standard deviations.
Z_90: Final = 1.645


def evidence_factor_to_halve(low: float, high: float) -> float | None:
    """Return how many times as much data is needed to halve the width of a slowdown estimate's 90 % interval.

    Return None if no amount of data is enough, because of the part of the error that does not shrink with more data
    (`SYSTEMATIC_ERROR`).
    """
    variance = (math.log1p(high) - math.log1p(low)) ** 2 / (2 * Z_90) ** 2
    target_sampling_variance = variance / 4 - SYSTEMATIC_ERROR**2
    return (variance - SYSTEMATIC_ERROR**2) / target_sampling_variance if target_sampling_variance > 0 else None
