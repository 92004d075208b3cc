"""Decide whether a slowdown began and ended with something else, more closely than chance would give.

Something is always slow somewhere. The test for chance therefore shifts the slowdown in time, and counts how often it
would have fitted as well. *Periods* are arrays of starts and ends in epoch seconds, shape (2, n).
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Final

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats

#: Windows are up to this long, so a slowdown can appear to begin this much before its cause, or to end after it.
MARGIN_S: Final = 300.0
#: Two periods begin and end together if `measure_agreement` reaches this value.
MIN_AGREEMENT: Final = 0.7
#: The margin covers at most this share of the pause between two periods.
_MARGIN_OF_PAUSE: Final = 1 / 8
#: A slowdown happens only during some periods if they cover this share of its time. The rest allows for noise.
_ONLY: Final = 0.9
#: That is no coincidence if it would hold for at most this share of the following shifts, in seconds.
_MAX_CHANCE: Final = 0.15
_SHIFTS_S: Final = np.arange(-3 * 3600, 3 * 3600, 7 * 60)


def to_periods(times: Sequence[tuple[datetime, datetime]]) -> Floats:
    """Convert pairs of a start and an end."""
    return np.array([(start.timestamp(), end.timestamp()) for start, end in times]).reshape(-1, 2).T


def happens_only_during(slow: Floats, others: Floats) -> bool:
    """Return whether nearly all of some slow periods lie within others."""
    return bool(_measure_coverage(slow, _add_margins(others))[0] >= _ONLY)


def coincides(slow: Floats, others: Floats, longest_s: float = 0.0) -> bool:
    """Return whether some slow periods happen only during others of a similar length, and not by chance.

    Everything happens during a period that lasts all day. So the others count only if they are at most twice as long
    as the longest slow period, or at most `longest_s`.
    """
    longest_s = max(longest_s, 2 * float(np.max(slow[1] - slow[0])))
    covered = _add_margins(others[:, others[1] - others[0] <= longest_s])
    if _measure_coverage(slow, covered)[0] < _ONLY:
        return False
    return bool(np.mean(_measure_coverage(slow, covered, _SHIFTS_S) >= _ONLY) <= _MAX_CHANCE)


def measure_agreement(slow: Floats, others: Floats) -> float:
    """Return the time that some slow periods share with the others that they touch, over the time of both."""
    is_touched = ((others[0] < slow[1][:, None]) & (others[1] > slow[0][:, None])).any(axis=0)
    touched = _remove_overlaps(others[:, is_touched])
    slow_s = float(np.sum(slow[1] - slow[0]))
    shared_s = float(_measure_coverage(slow, touched)[0]) * slow_s
    return shared_s / max(slow_s + float(np.sum(touched[1] - touched[0])) - shared_s, 1.0)


def _remove_overlaps(periods: Floats) -> Floats:
    starts, ends = periods[:, np.lexsort(periods[::-1])]
    ends = np.maximum.accumulate(ends)
    starts[1:] = np.maximum(starts[1:], ends[:-1])
    return np.array([starts, ends])


def _add_margins(periods: Floats) -> Floats:
    if not periods.size:
        return periods
    starts, ends = _remove_overlaps(periods)
    pauses = np.concatenate([[np.inf], starts[1:] - ends[:-1], [np.inf]])
    margins = np.minimum(_MARGIN_OF_PAUSE * pauses, MARGIN_S)
    return np.array([starts - margins[:-1], ends + margins[1:]])


def _measure_coverage(periods: Floats, covered: Floats, shifts_s: npt.ArrayLike = (0,)) -> Floats:
    """Return the share of some periods that is `covered`, after each shift. An instant counts as one second."""
    starts, ends = periods
    ends = np.maximum(ends, starts + 1)
    shifts = np.reshape(shifts_s, (-1, 1, 1))
    shared = np.minimum(ends[:, None] + shifts, covered[1]) - np.maximum(starts[:, None] + shifts, covered[0])
    return np.asarray(shared.clip(min=0).sum(axis=(1, 2)) / (ends - starts).sum())
