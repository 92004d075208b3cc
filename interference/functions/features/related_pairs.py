"""Find functions that work on the same requests although their records do not say so.

A caller waits for its callee, and the branches of a fan-out share an input, so their durations rise together without
any interference. Without `lineage`, it is unknown which of their overlaps this explains, so none can be used. Timing
relates two functions if one starts inside the other, or together with it, far more often than chance allows. Nodes
play no part in the test. The steps of a sequence do not overlap, so they need no such care.

Chance is measured by shifting the same intervals in time. Short shifts preserve bursts that both functions share, and
a shift by the usual time between activations preserves timers that merely fire on the same schedule.
"""

import numpy as np

from featurestore.array_types import Ids, Ints
from featurestore.numeric.grouping import SortedCodes, group_by_code
from interference.functions.types import RelatedPairs

#: A start counts as simultaneous with another if it is this close, in microseconds.
_LAG_US = 200_000
#: Each function is tested on at most this many of its activations, and on at least the second number.
_MAX_SAMPLE = 1_000
_MIN_SAMPLE = 50
#: The samples are reduced so that they contain about this many starts of other functions per activation.
_STARTS_PER_ACTIVATION = 4
#: The count must exceed chance by this factor and by this many standard deviations.
_MIN_RATIO = 1.3
_MIN_SD = 6.0
#: The excess must involve this share of the activations of the less frequent function.
_MIN_SHARE = 0.2


def find_related_by_timing(function: Ids, start: Ints, end: Ints, request: Ids) -> RelatedPairs:
    """Find the related functions. One that starts inside another counts as its callee.

    Args:
        function: Function code of each activation, shape (n,).
        start: Start times in microseconds, ascending.
        end: End times.
        request: Request codes. The starts within one request are already explained, and do not count.
    """
    order, offsets = group_by_code(function)
    counts = np.diff(offsets)
    related = set[tuple[int, int]]()
    calls = set[tuple[int, int]]()
    branches: dict[int, set[int]] = {}
    concurrency = float((end - start).sum()) / max(int(np.ptp(start)), 1) if len(start) else 0.0
    budget = _STARTS_PER_ACTIVATION * max(len(start), 100_000) / max(concurrency * len(counts), 1.0)
    sample_size = int(np.clip(budget, _MIN_SAMPLE, _MAX_SAMPLE))
    by_function = SortedCodes(function)
    by_request = SortedCodes(request)

    def count_starts(rows: Ids, since: Ints, until: Ints) -> Ints:
        first, stop = np.searchsorted(start, [since, until])
        relatives = by_request.find(request[rows], first, stop)
        return by_function.count(first, stop) - np.bincount(function[relatives], minlength=len(counts))

    for code in np.flatnonzero(counts > 1).tolist():
        rows = order[offsets[code] : offsets[code + 1]]
        period = int(np.median(np.diff(start[rows])))
        # Nothing starts after the end of the data, so a shift to there would understate chance.
        rows = rows[2 * end[rows] - start[rows] <= start[-1]]
        rows = rows[np.linspace(0, len(rows) - 1, min(len(rows), sample_size)).astype(np.int64)]
        min_excess = _MIN_SHARE * np.minimum(counts, counts[code]) * len(rows) / counts[code]
        inside = (start[rows], end[rows])
        together = (start[rows] - _LAG_US, start[rows] + _LAG_US)
        for window in (inside, together):
            since, until = window
            length = np.maximum(until - since, _LAG_US)
            observed = count_starts(rows, since, until)
            chance = np.zeros(len(counts))
            if window is inside:
                observed[code] = 0  # A function is related to itself only by a fan-out.
            for shift in (length, -length, np.maximum(length, period)):
                chance = np.maximum(chance, count_starts(rows, since + shift, until + shift))
                limit = np.maximum((_MIN_RATIO - 1.0) * chance, _MIN_SD * np.sqrt(1.5 * chance + 2.0))
                if not (is_related := observed - chance > np.maximum(limit, min_excess)).any():
                    break
            for other in np.flatnonzero(is_related).tolist():
                related |= {(code, other), (other, code)}
                if window is inside:
                    calls.add((code, other))
                else:
                    branches.setdefault(code, set()).add(other)
    # A frequent function starts inside any other by chance, but its call shows in the branches that start with it.
    calls |= {(caller, other) for caller, callee in calls for other in branches.get(callee, ()) if other != caller}
    return RelatedPairs(related | calls | {(callee, caller) for caller, callee in calls}, calls)
