"""Histories of a few functions whose slowdowns are computed exactly, one activation at a time."""

import numpy as np

from testbed.simulation import design_matrices
from testbed.simulation.cluster import Records

NODES, SPAN_S = 4, 2 * 86400.0


def sequential_activations(rng, draw_durations, pause):
    """Return the starts and ends of activations that follow each other with random pauses."""
    count = int(2 * SPAN_S / sum(pause))
    durations, pauses = draw_durations(count), rng.uniform(*pause, count)
    start = np.cumsum(pauses + np.append(0.0, durations[:-1]))
    return start[start < SPAN_S], (start + durations)[start < SPAN_S]


def build_designs(series):
    """Return each function's design, given tuples of function, node, start times and end times."""
    function = np.concatenate([np.full(len(start), f) for f, _, start, _ in series])
    node = np.concatenate([np.full(len(start), n) for _, n, start, _ in series])
    start, end = (np.concatenate([entry[k] for entry in series]) for k in (2, 3))
    order = np.argsort(start, kind="stable")
    zero = np.zeros(len(start))
    records = Records(
        function[order], node[order], start[order], end[order], zero, zero, zero > 0, function * 0, zero, zero, node
    )
    return design_matrices.build_designs(records, np.zeros(NODES, np.int64), function.max() + 1)


def slowed_durations(start, work, aggressor_start, aggressor_end, factor):
    """Return the durations of activations that advance at 1 / factor while an aggressor runs."""
    durations = np.empty(len(start))
    for k, (now, remaining) in enumerate(zip(start, work, strict=True)):
        other = np.searchsorted(aggressor_end, now, side="right")
        while remaining > 1e-12:
            overlapping = other < len(aggressor_start) and aggressor_start[other] <= now
            until = (
                aggressor_end[other]
                if overlapping
                else aggressor_start[other]
                if other < len(aggressor_start)
                else np.inf
            )
            step = min(until - now, remaining * (factor if overlapping else 1.0))
            remaining -= step / (factor if overlapping else 1.0)
            now += step
            other += overlapping and now >= until
        durations[k] = now - start[k]
    return durations
