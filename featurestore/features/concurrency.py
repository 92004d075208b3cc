"""How many activations of each function ran in the whole cluster at once: integrals that answer any interval.

Needed as a control: a neighbour that shows the same effect from other nodes is not the cause, a shared one is.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from featurestore.array_types import OPEN_END, Ids
from featurestore.features.exposure_jit import grouped, sorted_order
from featurestore.numeric.jit import fused, jit, span
from featurestore.recycling import Recycled

Floats = NDArray[np.float64]
Singles = NDArray[np.float32]
Ints = NDArray[np.int64]
Mask = NDArray[np.bool_]
Numbers = NDArray[np.uint32]

#: Intervals shorter than this (microseconds) are widened to it: the resolution of an activation record.
MIN_DURATION_US = 1_000
#: What has no end takes so long, microseconds: sums of many such stay whole numbers.
_YEAR = 31_536_000_000_000


@dataclass(frozen=True, slots=True)
class ConcurrencyIntegrals:
    """Integrals of the number of running activations, by function, over the whole cluster.

    *times* and *integral* hold, for function f, the rows ``offsets[f]:offsets[f + 1]``: event times in microseconds
    (ascending) and activation-microseconds run up to them, from wherever: only differences mean something. Row block
    ``functions`` (the last) is the sum of all.
    """

    functions: int
    offsets: Ints
    times: Ints
    integral: Ints


def build_integrals(function: Ints, start: Floats, end: Floats, functions: int) -> ConcurrencyIntegrals:
    """Return the integrals of activations of *function* index [n] that ran from *start* to *end* [n], seconds.

    Every activation with a known interval belongs here, also a failed one or one whose node is not known.
    Times count to the microsecond, and what has not ended a year after the last start counts until then. Time
    O(n log n), memory 64 bytes an activation. Sequences and conductors must not be given.
    """
    begun = _micros(start)
    ended = np.minimum(_micros(end), begun.max(initial=0) + _YEAR)
    both = np.concatenate([begun, np.maximum(begun, ended)])
    in_time = np.argsort(both, kind="stable")
    offsets = np.zeros(functions + 2, np.int64)
    np.cumsum(2 * np.bincount(function, minlength=functions), out=offsets[1:-1])
    offsets[-1] = 2 * len(both)
    by_function = grouped(np.concatenate([function, function])[in_time].astype(np.int32), offsets.copy())
    order = np.concatenate([in_time[by_function], in_time])
    times, steps = both[order], np.where(order < len(function), 1, -1)
    level = np.cumsum(steps)  # each function's steps sum to zero, so that one sum serves all
    gaps = np.diff(times, append=times[-1:])
    gaps[offsets[1:-1][offsets[1:-1] > 0] - 1] = 0
    area = np.concatenate([[0], np.cumsum(level * np.maximum(gaps, 0))[:-1]]) if len(times) else times
    return ConcurrencyIntegrals(functions, offsets, times, area)


def _micros(seconds: Floats) -> Ints:
    """Return microseconds; those of today come out of floats of seconds as they went in."""
    return np.rint(np.asarray(seconds) * 1e6).astype(np.int64)


class ClusterEvents(NamedTuple):
    """All starts and ends of n activations in order of time: the *activation* of each event, when it is (*moment*),
    and in *what* four times the function plus what happens: 0 a start, 1 an end, 2 where a short one is taken to end,
    3 where it did. *function* [n] is that of each activation, of so many *functions*.
    """

    functions: int
    activation: Ids
    what: Numbers
    moment: Ints
    function: Ids


class ConcurrencyQuery(NamedTuple):
    """What activations [r] of some victims met: those of *victim* [r], in any order, are asked about the functions
    ``columns[offsets[victim]:offsets[victim + 1]]``; *activation* [r] says which of the events' they are."""

    activation: Ints
    victim: Ints
    offsets: Ints
    columns: Ints


def build_events(function: Ids, start: Ints, end: Ints, functions: int) -> ClusterEvents:
    """Return the events of the activations that `build` takes, whose times are microseconds here. Time O(n log n)."""
    end = np.maximum(start, end)
    short = np.flatnonzero(end - start < MIN_DURATION_US)
    count = 2 * len(start) + len(short)
    found = ClusterEvents(
        functions, np.empty(count, np.int32), np.empty(count, np.uint32), np.empty(count, np.int64), function
    )
    if count:
        widened = short[np.argsort(start[short], kind="stable")]
        _merged(start, end, sorted_order(start), sorted_order(end), widened, found)
    return found


@jit
def _merged(start: Ints, end: Ints, by_start: Ids, by_end: Ids, short: Ints, found: ClusterEvents) -> None:
    """Fill what is *found* with the starts and ends [n], given the order of each, and with where the *short* ones,
    in order of start, are taken to end. Of one moment starts come first."""
    n, begun, ended, widened = len(start), 0, 0, 0
    for event in range(len(found.what)):
        first, last = by_start[min(begun, n - 1)], by_end[min(ended, n - 1)]
        begins, ends = start[first] if begun < n else OPEN_END, end[last] if ended < n else OPEN_END
        starting = begun < n and begins <= ends
        own, now = (first, begins) if starting else (last, ends)
        if widened < len(short) and start[short[widened]] + MIN_DURATION_US < now:
            own, now, kind = short[widened], start[short[widened]] + MIN_DURATION_US, 2
            widened += 1
        else:
            kind = 0 if starting else 3 if len(short) and now - start[own] < MIN_DURATION_US else 1
            begun, ended = begun + starting, ended + (not starting)
        found.activation[event], found.what[event], found.moment[event] = own, 4 * found.function[own] + kind, now


def sweep_concurrency(
    known: ClusterEvents, met: ConcurrencyQuery, room: Recycled | None = None
) -> tuple[Floats, Singles]:
    """Return how many ran on average, over each activation of *met*, of all functions together [r], and of those that
    it is asked about, one activation after the other. The activation itself counts.

    One pass over all events, in which each function's integral so far is at hand: of many activations and functions
    a small part of what looking each up takes. Integrals are whole microseconds, exact whatever comes together.
    Time O(events + values); beside the values memory for those of the activations that run at once. The values
    take their memory from *room*.
    """
    width = np.diff(met.offsets)[met.victim]
    at = np.concatenate([[0], np.cumsum(width)])
    row = np.full(len(known.function), -1, np.int32)
    row[met.activation] = np.arange(len(met.activation))
    asked = np.zeros(known.functions, np.bool_)
    asked[known.function[met.activation]] = True
    everywhere, beside = np.empty(len(met.activation)), (room or Recycled(0)).empty(int(at[-1]))
    _sweep(known, asked, row, met, met.columns.astype(np.uint32), at, everywhere, beside)
    return everywhere, beside


@fused
def _sweep(
    known: ClusterEvents,
    asked: Mask,
    row: Ids,
    met: ConcurrencyQuery,
    columns: Numbers,
    at: Ints,
    everywhere: Floats,
    beside: Singles,
) -> None:
    """Fill *everywhere* [r] and *beside* [values] at the ends of activations with the means since their starts;
    *asked* [F] are the functions whose activations have a *row* [n] of theirs (else -1)."""
    # What ran up to a moment is how many run times the moment, plus all ends so far less all starts.
    running, before = np.zeros(known.functions, np.int64), np.zeros(known.functions, np.int64)
    whole, others = 0, 0
    steps = np.array([1, -1, 0, -1])
    # Integrals at a start wait, behind its moment, in a place that is another's after it: few run at once, so that
    # little of what there is place for is ever touched. A free place holds where the next one of its victim's is.
    waiting, used = np.empty(len(beside) + 2 * len(everywhere), np.int64), 0
    free = np.full(len(met.offsets) - 1, -1)
    place = np.empty(len(at) - 1, np.int64)
    origin = known.moment[0] if len(known.moment) else 0
    for event in range(len(known.what)):
        now = known.moment[event] - origin
        f, kind = known.what[event] >> np.uint32(2), known.what[event] & np.uint32(3)
        if asked[f] and kind != 3 and row[known.activation[event]] >= 0:
            r = row[known.activation[event]]
            victim = met.victim[r]
            first, width = np.uint64(met.offsets[victim]), met.offsets[victim + 1] - met.offsets[victim]
            if kind == 0:
                if free[victim] >= 0:
                    place[r] = free[victim]
                    free[victim] = waiting[place[r]]
                else:
                    place[r] = used
                    used += 2 + width
                waiting[place[r]], waiting[place[r] + 1] = now, whole * now + others
                kept = np.uint64(place[r] + 2)
                for k in span(0, width):
                    other = columns[first + k]
                    waiting[kept + k] = running[other] * now + before[other]
            else:
                length = now - waiting[place[r]]
                everywhere[r] = (whole * now + others - waiting[place[r] + 1]) / length
                kept, own, by = np.uint64(place[r] + 2), np.uint64(at[r]), 1.0 / length
                for k in span(0, width):
                    other = columns[first + k]
                    beside[own + k] = (running[other] * now + before[other] - waiting[kept + k]) * by
                waiting[place[r]], free[victim] = free[victim], place[r]
        step = steps[kind]
        running[f] += step
        before[f] -= step * now
        whole += step
        others -= step * now
