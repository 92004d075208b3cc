"""JIT kernel that summarises the earlier activations on each activation's node."""

import math

from featurestore.array_types import Floats, Ints
from featurestore.numeric.jit import jit


@jit
def scan_earlier_activations(
    start: Floats,
    end: Floats,
    node: Ints,
    by_start: Ints,
    by_end: Ints,
    value: Floats,
    decay_s: float,
    latest_on_node: Ints,
    previous: Ints,
    sums: Floats,
) -> None:
    """For each activation, summarise those on the same node that ended before it started.

    Args:
        start: Start times in seconds, shape (n,).
        end: End times in seconds, shape (n,).
        node: Node index, shape (n,).
        by_start: Rows in order of start time.
        by_end: Rows in order of end time.
        value: Value of each activation, shape (n,).
        decay_s: Time in which the weight of an earlier activation falls by a factor of e.
        latest_on_node: Working array filled with -1, shape (n_nodes,).
        previous: Output: the row that ended last before each activation, or -1. Shape (n,).
        sums: Output, filled with zeros, shape (n, 4). Columns 0 and 1 receive the weighted sum of the earlier values
            and the sum of their weights. Columns 2 and 3 hold both sums as of the activation's own end.
    """
    n_ended = 0
    for row in by_start:
        while n_ended < len(by_end) and end[by_end[n_ended]] <= start[row] and by_end[n_ended] != row:
            ended = by_end[n_ended]
            latest = latest_on_node[node[ended]]
            sums[ended, 2] = value[ended]
            sums[ended, 3] = 1.0
            if latest >= 0:
                decay = math.exp((end[latest] - end[ended]) / decay_s)
                sums[ended, 2] += decay * sums[latest, 2]
                sums[ended, 3] += decay * sums[latest, 3]
            latest_on_node[node[ended]] = ended
            n_ended += 1
        latest = latest_on_node[node[row]]
        previous[row] = latest
        if latest >= 0:
            decay = math.exp((end[latest] - start[row]) / decay_s)
            sums[row, 0] = decay * sums[latest, 2]
            sums[row, 1] = decay * sums[latest, 3]
