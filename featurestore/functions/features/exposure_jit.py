"""Numba kernel of `exposure`, which has the formula. It makes one pass over a node's start and end events."""

import numpy as np

from featurestore.array_types import Counts, Floats, Ids, Ints
from featurestore.numeric.jit import jit

#: Columns of a breakpoint: when a function's count of running activations changed, the integral of that count up to
#: then, and the new count.
TIME, INTEGRAL, RUNNING = range(3)

_MAX_COUNT = int(np.iinfo(np.uint16).max)


@jit
def _integral_at(breakpoints: Ints, oldest: int, newest: int, time: int) -> int:
    """Return the total time that one function's activations had run on the node up to `time`.

    `breakpoints` records this total each time one of them started or ended. The search goes backwards from the newest
    record in growing steps, because most requested times are recent.
    """
    low = newest
    high = newest + 1
    stride = 1
    while breakpoints[low, TIME] > time:
        high = low
        low = low - stride if low - stride > oldest else oldest
        stride *= 2
    while high - low > 1:
        middle = (low + high) // 2
        if breakpoints[middle, TIME] > time:
            high = middle
        else:
            low = middle
    integral: int = breakpoints[low, INTEGRAL] + breakpoints[low, RUNNING] * (time - breakpoints[low, TIME])
    return integral


@jit
def sweep_node(
    time: Ints,
    step: Ints,
    function: Ids,
    start: Ints,
    breakpoints: Ints,
    oldest: Ints,
    newest: Ints,
    next_function: Ints,
    previous_function: Ints,
    indptr: Ints,
    indices: Ids,
    values: Floats,
    end_counts: Counts,
) -> bool:
    """Compute how much each activation on one node overlapped with each function, as rows of a CSR matrix.

    A row is written for every event that is not a start.

    The functions are kept in a circular linked list with two sentinels::

        front -> running functions -> divider -> idle functions, most recently active first -> front

    A row therefore visits only the functions that overlapped its activation.

    Args:
        time: Time of each event, ascending and not negative, shape (n_events,).
        step: The activation's weight for a start, its negative for an end, and 0 for an activation of zero length.
        function: Function of the event's activation.
        start: Start time of the event's activation.
        breakpoints: Work space, shape (n_breakpoints, 3).
        oldest: Row of each function's first breakpoint, which is (-1, 0, 0), shape (n_functions,).
        newest: Row of each function's last breakpoint. Initially a copy of `oldest`.
        next_function: Forward links, shape (n_functions + 2,). The last two entries are the sentinels.
        previous_function: Backward links.
        indptr: Output: row boundaries.
        indices: Output: the co-running function of each entry.
        values: Output: the exposure of each entry.
        end_counts: Output: the number of co-runners just before the end.

    Returns:
        False if the output arrays are too short.
    """
    front = len(oldest)
    divider = len(oldest) + 1
    row = entry = 0
    for event in range(len(time)):
        now = time[event]
        own = function[event]
        if step[event] != 0:
            last = newest[own]
            count = breakpoints[last, RUNNING]
            if breakpoints[last, TIME] < now:
                elapsed = now - breakpoints[last, TIME]
                breakpoints[last + 1, TIME] = now
                breakpoints[last + 1, INTEGRAL] = breakpoints[last, INTEGRAL] + count * elapsed
                newest[own] = last + 1
            breakpoints[newest[own], RUNNING] = count + step[event]
            if count == 0 or count + step[event] == 0:
                next_function[previous_function[own]] = next_function[own]
                previous_function[next_function[own]] = previous_function[own]
                sentinel = front if count == 0 else divider
                previous_function[own] = sentinel
                next_function[own] = next_function[sentinel]
                previous_function[next_function[sentinel]] = own
                next_function[sentinel] = own
        if step[event] > 0:
            continue

        length = now - start[event]
        other = front
        while next_function[other] != front:
            other = next_function[other]
            if other == divider:
                continue
            last = newest[other]
            count = breakpoints[last, RUNNING]
            if count == 0 and breakpoints[last, TIME] <= start[event]:
                break  # This function and all that follow it have been idle since before the start.
            exposure = 1.0 * count
            if length > 0:
                overlap = breakpoints[last, INTEGRAL] + count * (now - breakpoints[last, TIME])
                overlap -= _integral_at(breakpoints, oldest[other], last, start[event])
                if breakpoints[last, TIME] == now:
                    count = breakpoints[last - 1, RUNNING]
                if other == own:
                    overlap += step[event] * length
                    count += step[event]
                exposure = overlap / length
            if exposure > 0:
                if entry == len(values):
                    return False
                indices[entry] = other
                values[entry] = exposure
                end_counts[entry] = count if count < _MAX_COUNT else _MAX_COUNT
                entry += 1
        row += 1
        indptr[row] = entry
    return True
