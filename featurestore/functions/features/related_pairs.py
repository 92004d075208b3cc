"""Find functions that belong to one workflow, from Workflow resources or the timing of their activations.

A caller waits for its callee, and the branches of a fan-out share an input, so their durations rise together without
any interference. Timing relates two functions if one starts inside the other, together with it, or right after it,
far more often than chance allows. Nodes play no part in the test.

Chance is measured by shifting the same intervals in time. Short shifts preserve bursts that both functions share, and
a shift by the usual time between activations preserves timers that merely fire on the same schedule.
"""

from collections.abc import Iterable
from itertools import permutations

import msgspec
import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats, Ids, Ints
from featurestore.functions.types import RelatedPairs
from featurestore.numeric.grouping import group_by_code
from pipeline.records import Workflow
from pipeline.workload_names import WorkloadName

#: A start counts as simultaneous with an event, or as following it, if it is this close, in microseconds.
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


def find_related_by_declaration(workflows: pa.Table, functions: Iterable[str]) -> set[tuple[str, str]]:
    """Return the pairs of functions that one Workflow resource lists as its actions, in both orders.

    An action matches the functions whose name ends in "/" and the action's name. Several users may have such a
    function, so only those in the same OpenWhisk namespace are related.
    """
    by_action: dict[str, list[str]] = {}
    for name in functions:
        by_action.setdefault(WorkloadName.parse(name).name, []).append(name)
    related = set()
    for document in workflows["document"].to_pylist():
        actions = {action.name for action in msgspec.json.decode(document, type=Workflow).actions}
        for first, second in permutations(actions & by_action.keys(), 2):
            related |= {(a, b) for a in by_action[first] for b in by_action[second] if _namespace(a) == _namespace(b)}
    return related


def _namespace(function: str) -> str:
    return WorkloadName.parse(function).namespace


def find_related_by_timing(function: Ids, start: Ints, end: Ints) -> RelatedPairs:
    """Find the related functions. One that starts inside another counts as its callee.

    Args:
        function: Function code of each activation, shape (n,).
        start: Start times in microseconds, ascending.
        end: End times.
    """
    order, offsets = group_by_code(function)
    counts = np.diff(offsets)
    related = set[tuple[int, int]]()
    calls = set[tuple[int, int]]()
    branches: dict[int, set[int]] = {}
    concurrency = float((end - start).sum()) / max(int(np.ptp(start)), 1) if len(start) else 0.0
    budget = _STARTS_PER_ACTIVATION * max(len(start), 100_000) / max(concurrency * len(counts), 1.0)
    sample_size = int(np.clip(budget, _MIN_SAMPLE, _MAX_SAMPLE))

    def count_starts(since: Ints, until: Ints) -> Floats:
        ranges = np.searchsorted(start, [since, until])
        parts = [function[first:stop] for first, stop in ranges.T[ranges[0] < ranges[1]].tolist()]
        return np.bincount(np.concatenate([function[:0], *parts]), minlength=len(counts)).astype(np.float64)

    for code in np.flatnonzero(counts > 1).tolist():
        rows = order[offsets[code] : offsets[code + 1]]
        period = int(np.median(np.diff(start[rows])))
        rows = rows[np.linspace(0, len(rows) - 1, min(len(rows), sample_size)).astype(np.int64)]
        min_excess = _MIN_SHARE * np.minimum(counts, counts[code]) * len(rows) / counts[code]
        inside = (start[rows], end[rows])
        together = (start[rows] - _LAG_US, start[rows] + _LAG_US)
        for window in (inside, together, (end[rows], end[rows] + _LAG_US)):
            since, until = window
            length = np.maximum(until - since, _LAG_US)
            observed = count_starts(since, until)
            chance = np.zeros(len(counts))
            # A function is related to itself only by a fan-out. Each activation also counts its own start.
            observed[code] = observed[code] - len(rows) if window is together else 0.0
            for shift in (length, -length, np.maximum(length, period)):
                chance = np.maximum(chance, count_starts(since + shift, until + shift))
                limit = np.maximum((_MIN_RATIO - 1.0) * chance, _MIN_SD * np.sqrt(1.5 * chance + 2.0))
                if not (is_related := observed - chance > np.maximum(limit, min_excess)).any():
                    break
            for other in np.flatnonzero(is_related).tolist():
                related |= {(code, other), (other, code)}
                if window is inside:
                    calls.add((code, other))
                elif window is together:
                    branches.setdefault(code, set()).add(other)
    # A frequent function starts inside any other by chance, but its call shows in the branches that start with it.
    calls |= {(caller, other) for caller, callee in calls for other in branches.get(callee, ()) if other != caller}
    return RelatedPairs(related | calls | {(callee, caller) for caller, callee in calls}, calls)
