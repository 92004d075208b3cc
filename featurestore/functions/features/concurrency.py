"""Cluster-wide concurrency: how many activations of each function ran anywhere in the cluster during an interval.

The regression uses it as a placebo covariate. If a function seems to slow down a victim even from other nodes, the
two share a cause and do not interfere.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Ids, Ints, Singles
from featurestore.functions.features.concurrency_jit import END, PADDED_END, SHORT_END, START, sweep_events
from featurestore.numeric.grouping import group_by_code

#: Means are taken over at least this interval, which is the resolution of an activation record.
MIN_DURATION_US = 1_000
#: Open activations end this long after the last start, so that sums of their durations do not overflow.
_YEAR_US = 31_536_000_000_000


class ClusterEvents(NamedTuple):
    """The starts and ends of all activations in a cluster, in order of time.

    Attributes:
        functions: Number of functions.
        time: Time of each event in microseconds, shape (n_events,).
        kind: Kind of each event, as defined in `concurrency_jit`.
        activation: Activation of each event.
        event_function: Function of each event.
        function: Function of each activation, shape (n_activations,).
    """

    functions: int
    time: Ints
    kind: npt.NDArray[np.int8]
    activation: Ids
    event_function: Ids
    function: Ids


class ConcurrencyQuery(NamedTuple):
    """The activations to report on, and the functions whose cluster-wide concurrency each victim needs.

    Attributes:
        activation: Indices of the activations, in any order, shape (n_rows,).
        victim: The victim that each of them belongs to, numbered within this query.
        offsets: Victim ``v`` selects the functions ``columns[offsets[v]:offsets[v + 1]]``.
        columns: Function codes.
    """

    activation: Ints
    victim: Ints
    offsets: Ints
    columns: Ints


def build_events(function: Ids, start: Ints, end: Ints, functions: int) -> ClusterEvents:
    """Sort the starts and ends (microseconds) of activations into events. At equal times, starts come first."""
    end = np.maximum(start, end)
    is_short = end - start < MIN_DURATION_US
    short = np.flatnonzero(is_short).astype(np.int32)
    time = np.concatenate([start, end, start[short] + MIN_DURATION_US])
    del end
    order = np.argsort(time, kind="stable")
    time = time[order]
    kind = np.repeat(np.array([START, END, PADDED_END], np.int8), [len(start), len(start), len(short)])
    kind[len(start) + short] = SHORT_END
    rows = np.arange(len(start), dtype=np.int32)
    activation = np.concatenate([rows, rows, short])[order]
    return ClusterEvents(functions, time, kind[order], activation, function[activation], function)


def sweep_concurrency(events: ClusterEvents, query: ConcurrencyQuery) -> tuple[Floats, Singles]:
    """Compute the mean cluster-wide concurrency during each queried activation, including the activation itself.

    Returns:
        The mean of all functions together, shape (n_rows,), and the means of each row's columns, row after row.
    """
    n_rows = len(query.activation)
    value_offsets = np.concatenate([[0], np.cumsum(np.diff(query.offsets)[query.victim])])
    row_of_activation = np.full(len(events.function), -1, np.int32)
    row_of_activation[query.activation] = np.arange(n_rows)
    total = np.empty(n_rows)
    per_function = np.empty(value_offsets[-1], np.float32)
    sweep_events(
        events.time,
        events.kind,
        events.event_function,
        events.activation,
        row_of_activation,
        query.victim,
        query.offsets,
        query.columns.astype(np.uint32),
        value_offsets,
        running=np.zeros(events.functions, np.int64),
        intercept=np.zeros(events.functions, np.int64),
        slots=np.empty(len(per_function) + 2 * n_rows, np.int64),  # Untouched pages use no memory.
        slot_of_row=np.empty(n_rows, np.int64),
        free_slot=np.full(len(query.offsets) - 1, -1),
        total=total,
        per_function=per_function,
    )
    return total, per_function


@dataclass(frozen=True, slots=True)
class ConcurrencyIntegrals:
    """The cumulative running time of each function's activations, as a piecewise linear function of time.

    The difference between two times gives the running time within that interval.

    Attributes:
        functions: Number of functions.
        offsets: Function ``f`` has the points ``offsets[f]:offsets[f + 1]``. Index `functions` is the sum of all.
        times: Times of the points in microseconds, ascending within a function.
        integral: Activation-microseconds up to each point. Only differences within a function are meaningful.
    """

    functions: int
    offsets: Ints
    times: Ints
    integral: Ints


def build_integrals(function: Ints, start: Floats, end: Floats, functions: int) -> ConcurrencyIntegrals:
    """Integrate each function's number of running activations over time. Start and end times are in seconds."""
    start_us, end_us = (np.rint(np.asarray(seconds) * 1e6).astype(np.int64) for seconds in (start, end))
    end_us = np.minimum(end_us, start_us.max(initial=0) + _YEAR_US)
    event_times = np.concatenate([start_us, np.maximum(start_us, end_us)])
    by_time = np.argsort(event_times, kind="stable")
    by_function, _ = group_by_code(np.concatenate([function, function])[by_time].astype(np.int32))
    order = np.concatenate([by_time[by_function], by_time])
    offsets = np.concatenate([[0], np.cumsum(2 * np.bincount(function, minlength=functions)), [len(order)]])

    # The count is zero after a function's last event, so one cumulative sum serves all functions.
    times = event_times[order]
    running = np.cumsum(np.where(order < len(function), 1, -1))
    integral = np.zeros(len(times), np.int64)
    np.cumsum(running[:-1] * np.diff(times), out=integral[1:])
    return ConcurrencyIntegrals(functions, offsets, times, integral)
