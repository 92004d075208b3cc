"""Exposure: how much each activation overlapped with other functions on its node.

The exposure E[i, b] is the time-averaged number of other activations of function b on the same node while activation
i ran. Let I_b(t) be the integral of the number of running activations of b. Then::

    E[i, b] = (I_b(end_i) - I_b(start_i)) / (end_i - start_i)

minus one if b is the activation's own function. The time for a node is proportional to its activations times its
functions, and the memory to the result, however many activations run at once. The integrals are integer microseconds,
so results do not depend on the input order.

Intervals are half-open, so activations that only touch do not overlap. An activation of zero length counts the
activations that run at that instant and adds to no other row. An end before the start is treated as zero length.
"""

from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from scipy import sparse

from featurestore.array_types import OPEN_END, Counts, Floats, Ids, Ints, Mask
from featurestore.numeric.grouping import expand_ranges, group_by_code
from featurestore.numeric.step_function import StepFunction

#: Longest supported time span in microseconds (36,000 years). Longer spans could overflow.
_MAX_SPAN_US = 1 << 60
#: About this many pairs of an activation and a function are examined at a time.
_BATCH_ROWS = 30_000
_MAX_END_COUNT = np.iinfo(np.uint16).max


@dataclass(frozen=True, slots=True)
class Exposure:
    """The exposure of each activation (row) to each function (column), in CSR format.

    Attributes:
        rows: The input activation that each row describes. Rows are ordered by node, then by end time.
        indptr: Row boundaries, shape (n_rows + 1,).
        indices: Function of each entry, ascending within a row. The type is uint16 if all functions fit into it.
        values: Exposure of each entry, greater than zero.
        end_counts: Number of other activations of the entry's function that ran just before the activation ended.
        saturation: Each row's result of `saturation.measure_saturation`, shape (n_rows, 2), if nodes can be full.
        meets_own_request: Whether each row had an overlap that was left out because it lay within its request.
    """

    rows: Ids
    indptr: Ints
    indices: Ids | Counts
    values: Floats
    end_counts: Counts | Floats
    saturation: Floats | None = None
    meets_own_request: Mask | None = None


def sweep_exposure(
    node: Ids,
    start: Ints,
    end: Ints,
    function: Ids,
    *,
    functions: int,
    horizon: int | None = None,
    weight: Ints | None = None,
) -> Exposure:
    """Compute each activation's exposure to each function.

    Args:
        node: Node code of each activation, shape (n_activations,). Activations may be in any order.
        start: Start times in microseconds.
        end: End times in microseconds, or `OPEN_END`.
        function: Function codes.
        functions: Number of functions.
        horizon: Time at which open activations are cut off. Defaults to the latest time in the input.
        weight: How many times each activation counts as a co-runner. Defaults to once.

    Raises:
        ValueError: If the arrays differ in length or a value is out of range.
    """
    _validate(node, start, end, function, functions)
    end = _close_open_ends(start, end, horizon)
    end = np.maximum(start, end)
    if weight is None:
        weight = np.ones(len(node), np.int64)
    order, offsets = group_by_code(node)
    parts = deque[Exposure]()
    for first, last in pairwise(offsets):
        if first < last:
            rows = order[first:last]
            rows = rows[np.argsort(end[rows], kind="stable")]
            parts.append(_sweep_node(rows, start[rows], end[rows], function[rows], weight[rows], functions))
    return _concatenate(parts, functions)


def measure_total_exposure(node: Ids, start: Ints, end: Ints, is_marked: Mask, is_needed: Mask | None) -> Floats:
    """Return each activation's exposure to all marked ones together, which is far cheaper than `sweep_exposure`.

    The result is 0 without a node (-1), and where `is_needed` is false. No activation may end before it starts.
    """
    exposure = np.zeros(len(node))
    is_marked = is_marked & (node >= 0) & (end > start)
    if not is_marked.any():
        return exposure
    # The nodes follow each other on one time axis. Only an absurd end exceeds its share of that axis.
    order, _ = group_by_code(node + 1)
    span = 4 * _MAX_SPAN_US // (int(node.max()) + 1)
    shift = node.astype(np.int64) * span - start.min()
    since = start + shift
    until = np.clip(end, start + 1, start.min() + span) + shift
    marked = order[is_marked[order]]
    running = StepFunction.from_units(since[marked], until[marked], np.ones(len(marked), np.int64))
    is_measured = node >= 0 if is_needed is None else is_needed & (node >= 0)
    rows = order[is_measured[order]]
    length = until[rows] - since[rows]
    overlap = running.integral(until[rows]) - running.integral(since[rows]) - is_marked[rows] * length
    exposure[rows] = overlap / length
    return exposure


def to_matrix(exposure: Exposure, shape: tuple[int, int]) -> sparse.csr_array:
    """Return a matrix with one row per activation, in which several exposures of one activation are added up.

    Its entries are complex: the real part is the exposure, and the imaginary part the end count. This keeps both on
    the same sparsity pattern when matrices are added.
    """
    rows = np.repeat(exposure.rows, np.diff(exposure.indptr))
    return sparse.csr_array((exposure.values + 1j * exposure.end_counts, (rows, exposure.indices)), shape)


def from_matrix(matrix: sparse.csr_array, rows: Ids, saturation: Floats | None) -> Exposure:
    """Convert the given rows of a `to_matrix` result back. `saturation` has one row per activation."""
    selected = matrix[rows]
    selected.sort_indices()
    return Exposure(
        rows=rows,
        indptr=selected.indptr.astype(np.int64),
        indices=selected.indices.astype(np.int32),
        values=selected.data.real.copy(),
        end_counts=selected.data.imag.copy(),
        saturation=None if saturation is None else saturation[rows],
    )


def take_csr_rows(rows: Ids | Ints, indptr: Ints) -> tuple[Ints, Ints]:
    """Return the row boundaries of a selection of CSR rows, and the positions of their entries in the source."""
    first = indptr[rows]
    lengths = indptr[rows + 1] - first
    return np.concatenate([[0], np.cumsum(lengths)]), expand_ranges(first, lengths)


def _validate(node: Ids, start: Ints, end: Ints, function: Ids, functions: int) -> None:
    if not len(node) == len(start) == len(end) == len(function):
        raise ValueError("node, start, end and function differ in length")
    if len(start) == 0:
        return
    if int(function.min()) < 0 or int(function.max()) >= functions or int(node.min()) < 0:
        raise ValueError("a node code or function code is out of range")
    if int(start.max()) - int(start.min()) > _MAX_SPAN_US:
        raise ValueError("start times are too far apart")


def _close_open_ends(start: Ints, end: Ints, horizon: int | None) -> Ints:
    is_open = end == OPEN_END
    if not is_open.any():
        return end
    if horizon is None:
        horizon = int(np.maximum(start, np.where(is_open, start, end)).max())
    return np.where(is_open, np.maximum(start, horizon), end)


def _index_type(functions: int) -> type[Any]:
    return np.uint16 if functions <= 1 << 16 else np.int32


def _sweep_node(members: Ids, start: Ints, end: Ints, function: Ids, weight: Ints, functions: int) -> Exposure:
    """Compute the overlaps between the activations of one node. The arrays hold only those, sorted by their end."""
    is_instant = end == start
    weight = np.where(is_instant, 0, weight)
    end = end + is_instant  # Nothing changes within a microsecond, so its mean is the count at that instant.
    length = end - start
    # The ends ascend, and so does the earliest start of all later activations. They bound the range of activations
    # that can overlap a given one, so that a rare function costs little on a busy node.
    earliest_start = np.minimum.accumulate(start[::-1])[::-1]
    first = np.searchsorted(end - is_instant, start)
    stop = np.maximum.accumulate(np.searchsorted(earliest_start, end))

    columns = []
    n = len(members)
    span = int(end.max()) + 1 - int(earliest_start[0])
    for own in _batch_functions(function, stop - first, span):
        # The functions of a batch follow each other, both on the time axis and among the rows.
        lowest = function[own[0]]
        place = (function[own] - lowest).astype(np.int64)
        running = StepFunction.from_units(start[own] + place * span, end[own] + place * span, weight[own])
        place, nearby = np.divmod(_unite_ranges(first[own] + place * n, stop[own] + place * n), n)
        since = start[nearby] + place * span
        until = end[nearby] + place * span
        own_weight = np.where(function[nearby] == lowest + place, weight[nearby], 0)
        overlap = running.integral(until) - running.integral(since) - own_weight * length[nearby]
        met = np.flatnonzero(overlap > 0)
        others_at_end = running.units_before(until[met]) - own_weight[met]
        # Small types, because a crowded node has an entry for nearly every activation and function.
        column = (lowest + place[met]).astype(_index_type(functions))
        end_counts = np.minimum(others_at_end, _MAX_END_COUNT).astype(np.uint16)
        columns.append((nearby[met].astype(np.int32), column, overlap[met] / length[nearby[met]], end_counts))

    row, column, values, end_counts = map(np.concatenate, zip(*columns, strict=True))
    del columns
    by_row = np.argsort(row, kind="stable")
    return Exposure(
        rows=members,
        indptr=np.append(0, np.cumsum(np.bincount(row, minlength=n))),
        indices=column[by_row],
        values=values[by_row],
        end_counts=end_counts[by_row],
    )


def _batch_functions(function: Ids, n_nearby: Ints, span: int) -> list[Ids]:
    """Split the rows into batches of consecutive functions, because NumPy's overhead dominates for a rare one."""
    order, _ = group_by_code(function)
    sizes = np.minimum(np.bincount(function, n_nearby), len(function))
    batch = np.cumsum(sizes) // _BATCH_ROWS + np.arange(len(sizes)) // max(_MAX_SPAN_US // span, 1)
    return np.split(order, np.flatnonzero(np.diff(batch[function[order]])) + 1)


def _unite_ranges(first: Ints, stop: Ints) -> Ints:
    """Return the ascending integers that lie in any of the ranges. `stop` must ascend."""
    first = np.minimum.accumulate(first[::-1])[::-1]
    first = np.maximum(first, np.append(0, stop[:-1]))
    return expand_ranges(first, np.maximum(stop - first, 0))


def _concatenate(parts: deque[Exposure], functions: int) -> Exposure:
    """Stack the nodes' exposures, releasing each part once copied so that the matrix is never in memory twice."""
    n_rows = sum(len(part.rows) for part in parts)
    n_entries = sum(len(part.values) for part in parts)
    stacked = Exposure(
        rows=np.empty(n_rows, np.int32),
        indptr=np.zeros(n_rows + 1, np.int64),
        indices=np.empty(n_entries, _index_type(functions)),
        values=np.empty(n_entries),
        end_counts=np.empty(n_entries, np.uint16),
    )
    row = entry = 0
    while parts:
        part = parts.popleft()
        rows = slice(row, row + len(part.rows))
        entries = slice(entry, entry + len(part.values))
        stacked.rows[rows] = part.rows
        stacked.indptr[1:][rows] = entry + part.indptr[1:]
        stacked.indices[entries] = part.indices
        stacked.values[entries] = part.values
        stacked.end_counts[entries] = part.end_counts
        row = rows.stop
        entry = entries.stop
    return stacked
