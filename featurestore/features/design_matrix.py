"""From runs and their exposures to the evidence of one victim after another, as the estimator takes it."""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Counts, Floats, Ids, Ints
from featurestore.arrow import to_codes, to_floats, to_micros
from featurestore.features.activations import Activations
from featurestore.features.concurrency import ClusterEvents, ConcurrencyQuery, build_events, sweep_concurrency
from featurestore.features.exposure import Exposure, group_by_code, sweep_exposure
from featurestore.model.regression.victim import count_overlaps
from featurestore.model.types import NO_END_COUNTS, ClusterConcurrency, VictimDesign
from featurestore.numeric.jit import jit
from featurestore.recycling import Recycled


def compute_exposure(runs: Activations, threads: int = 1) -> Exposure:
    """Sweep the nodes by so many *threads*: exposures of all runs on known nodes; *rows* are positions in *runs*."""
    swept_of = partial(sweep_exposure, functions=len(runs.functions), threads=threads)
    if runs.node.min(initial=0) >= 0:  # nothing to leave out, and so nothing to copy
        return swept_of(runs.node, runs.start, runs.end, runs.function)
    placed = np.flatnonzero(runs.node >= 0).astype(np.int32)
    found = swept_of(runs.node[placed], runs.start[placed], runs.end[placed], runs.function[placed])
    return replace(found, rows=placed[found.rows])


def add_pressure_covariates(runs: Activations, usage: pa.Table, step: int) -> Activations:
    """Return *runs* with CPU throttling and memory pressure as *usage* has them: the pods' samples, of *step*
    microseconds each. Of a run they are those of the first sample after its start, where the pod is certain."""
    throttled, pressure = (
        sample_after_start(runs, usage, metric, step) for metric in ("cpu_throttled", "memory_pressure")
    )
    return replace(runs, throttled=throttled, pressure=pressure)


#: So many concurrencies are worked out in one sweep at most (4 bytes each), or so many for each run, so that passing
#: over all runs takes no more than the values; unless one victim has more. What comes next is made ready meanwhile.
_VALUES, _VALUES_OF_RUN = 8_000_000, 6
#: Of a whole cluster's runs so many count there for each one at hand, at most: memory follows these.
_AMONG = 20

#: A victim's evidence, the runs that it is of, and the functions that they met.
_Waiting = tuple[VictimDesign, Ints, Ints]


def iter_designs(
    runs: Activations,
    exposure: Exposure,
    min_overlaps: float,
    include_empty: bool = True,
    cluster: tuple[ClusterEvents, Ints] | None = None,
) -> Iterator[tuple[VictimDesign, Ints]]:
    """Yield the evidence of each function in order of its code, and which of *runs* it is of; with *every* also of
    those that have none.

    Version 0 is that of a victim's last run. Some victims' rows are copied at a time, and their concurrencies with
    the functions that they met for *least* in all: in a thread of their own, while those before are worked on.
    *among*: the events of the whole cluster, and which activation of theirs each of *runs* is; None: there are no
    other runs.
    """
    passed = len(runs) if cluster is None else min(len(cluster[0].function), _AMONG * len(runs))
    most = max(_VALUES, _VALUES_OF_RUN * passed)
    parts, room = _parts(_alone(runs, exposure, include_empty), min_overlaps, most), Recycled(most)
    places = None if cluster is None else cluster[1]

    def following(known: ClusterEvents) -> deque[tuple[VictimDesign, Ints]]:
        return deque(_around(known, next(parts, []), places, room))

    with ThreadPoolExecutor(1) as ahead:
        known = (
            build_events(runs.function, runs.start, runs.end, len(runs.functions)) if cluster is None else cluster[0]
        )
        waiting = ahead.submit(following, known)
        while found := waiting.result():
            waiting = ahead.submit(following, known)
            while found:
                yield found.popleft()


def _parts(given: Iterable[tuple[VictimDesign, Ints]], least: float, most: int) -> Iterator[list[_Waiting]]:
    """Yield the victims that are swept together, of *most* values."""
    waiting, values = list[_Waiting](), 0
    for found, rows in given:
        met, _ = count_overlaps(found)
        columns = np.flatnonzero((met >= least) & (met > 0))
        values += len(rows) * len(columns)
        if waiting and values > most:
            yield waiting
            waiting, values = [], len(rows) * len(columns)
        waiting.append((found, rows, columns))
    if waiting:
        yield waiting


def _around(
    known: ClusterEvents, some: Sequence[_Waiting], places: Ints | None, room: Recycled
) -> Iterator[tuple[VictimDesign, Ints]]:
    """Yield designs and their runs, given with the functions that they met, with the concurrencies of these;
    *places*, if any, are which activations the runs are."""
    if not some:
        return
    rows = np.concatenate([rows for _, rows, _ in some])
    met = ConcurrencyQuery(
        rows if places is None else places[rows],
        np.repeat(np.arange(len(some)), [len(rows) for _, rows, _ in some]),
        np.concatenate([[0], np.cumsum([len(columns) for *_, columns in some])]),
        np.concatenate([columns for *_, columns in some]),
    )
    everywhere, beside = sweep_concurrency(known, met, room)
    row = at = 0
    for found, rows, columns in some:
        n, c = len(rows), len(columns)
        around = ClusterConcurrency(everywhere[row : row + n], columns, beside[at : at + n * c].reshape(n, c))
        yield replace(found, around=around), rows
        row, at = row + n, at + n * c


def _alone(runs: Activations, exposure: Exposure, every: bool) -> Iterator[tuple[VictimDesign, Ints]]:
    """Yield designs without concurrencies, and which runs they are of."""
    line = _lines(exposure, len(runs))
    by_victim, offsets = group_by_code(
        np.where(runs.evidence & (line >= 0), runs.function + 1, 0).astype(np.int32, copy=False)
    )
    for code in range(len(runs.functions)) if every else np.flatnonzero(np.diff(offsets[1:])).tolist():
        some = by_victim[offsets[code + 1] : offsets[code + 2]] if code + 2 < len(offsets) else by_victim[:0]
        yield build_design(code, runs, exposure, line[some]), some.astype(np.int64)


def _lines(exposure: Exposure, runs: int) -> Ids:
    """Return which row of an exposure each of so many runs has, -1: none."""
    found = np.full(runs, -1, np.int32)
    found[exposure.rows] = np.arange(len(exposure.rows), dtype=np.int32)
    return found


def build_design(victim: int, runs: Activations, exposure: Exposure, rows: Ids) -> VictimDesign:
    """Return what the *rows* of an exposure (k,), in order of its runs, say of one *victim*."""
    indptr, indices, values, ending = _take_csr_rows(
        rows, exposure.indptr, exposure.indices, exposure.values, exposure.ending
    )
    own = exposure.rows[rows].astype(np.int64)
    return VictimDesign(
        victim=victim,
        functions=len(runs.functions),
        execution=runs.execution[own],
        start=runs.start[own] / 1e6,
        end=runs.end[own] / 1e6,
        cold=runs.cold[own],
        node=runs.node[own].astype(np.int64),
        node_type=runs.node_type[own].astype(np.int64),
        indptr=indptr,
        indices=indices.astype(np.int64),
        values=values,
        ending=ending,
        throttled=None if runs.throttled is None else runs.throttled[own],
        pressure=None if runs.pressure is None else runs.pressure[own],
        version=_recode_versions(runs.version[own]),
    )


def select_rows(design: VictimDesign, rows: Ints) -> VictimDesign:
    """Return the evidence of some *rows* (k,) of a design, ascending; what follows each other is not copied."""
    first, last = (int(rows[0]), int(rows[-1]) + 1) if len(rows) else (0, 0)
    low, high = design.indptr[first], design.indptr[last]
    indptr, indices, values = design.indptr[first : last + 1] - low, design.indices[low:high], design.values[low:high]
    ending = NO_END_COUNTS if design.ending is None else design.ending[low:high]
    chosen: slice | Ints = slice(first, last)
    if last - first > len(rows):
        own = (rows - first).astype(np.int32)
        indptr, columns, values, ending = _take_csr_rows(own, indptr, indices.astype(np.int32), values, ending)
        indices, chosen = columns.astype(np.int64), rows
    names = ("execution", "start", "end", "cold", "node", "node_type", "throttled", "pressure", "version")
    told: dict[str, Any] = {name: column[chosen] for name in names if (column := getattr(design, name)) is not None}
    if (around := design.around) is not None:
        told["around"] = ClusterConcurrency(around.total[chosen], around.columns, around.per_function[chosen])
    if design.ending is not None:
        told["ending"] = ending
    return replace(design, indptr=indptr, indices=indices, values=values, **told)


def sample_after_start(runs: Activations, usage: pa.Table, metric: str, step: int) -> Floats | None:
    """Return the pod's first sample of *metric* after the start of each run (n,), NaN where none came within two
    steps."""
    own = usage.filter(pc.equal(usage["metric"], metric))
    if own.num_rows == 0 or len(runs) == 0:
        return None
    pod = to_codes(own["name"], runs.pods)
    order = np.lexsort((to_micros(own["at"]), pod))
    pod, at, value = pod[order], to_micros(own["at"])[order], to_floats(own["value"])[order]
    found = np.full(len(runs), np.nan)
    first = np.searchsorted(pod, np.arange(len(runs.pods) + 1))
    by_pod, offsets = group_by_code(runs.pod + 1)
    for k in range(len(runs.pods)):
        if first[k] < first[k + 1] and k + 2 < len(offsets):
            mine = by_pod[offsets[k + 1] : offsets[k + 2]]
            row = first[k] + np.searchsorted(at[first[k] : first[k + 1]], runs.start[mine], side="right")
            row = np.minimum(row, first[k + 1] - 1)
            inside = (at[row] > runs.start[mine]) & (at[row] <= runs.start[mine] + 2 * step)
            found[mine[inside]] = value[row[inside]]
    return found


def _recode_versions(version: Ints) -> Ints | None:
    """Return codes of the versions of one function, 0 that of the last run, or None where there is one."""
    if not len(version) or (version == version[0]).all():
        return None
    present, code = np.unique(version, return_inverse=True)
    code = code.reshape(-1).astype(np.int64)
    newest: Ints = (code - code[-1]) % len(present)
    return newest


@jit
def _take_csr_rows(
    rows: Ids, indptr: Ints, indices: Ids | Counts, values: Floats, ending: Counts
) -> tuple[Ints, Ids, Floats, Counts]:
    """Copy *rows* of a sparse matrix, each in order of columns: that of a sweep depends on what ran long before.
    *ending* is [0] where it is not known."""
    starts = np.zeros(len(rows) + 1, np.int64)
    first = np.empty(len(rows), np.int64)
    for r in range(len(rows)):
        first[r] = indptr[rows[r]]
        starts[r + 1] = starts[r] + indptr[rows[r] + 1] - first[r]
    columns = np.empty(starts[-1], np.int32)
    taken = np.empty(starts[-1], np.float64)
    known = len(ending) > 0
    last = np.empty(starts[-1] if known else 0, np.uint16)
    source = np.zeros(starts[-1] + 1, np.int64)  # by how much further each entry lies than the one before
    for r in range(len(rows)):
        source[starts[r]] += first[r] - starts[r]
        source[starts[r + 1]] -= first[r] - starts[r]
    further = 0
    for k in range(len(columns)):  # one loop whose course is foreseen: many are on their way from memory at once
        further += source[k]
        at = np.uint64(k + further)
        columns[k], taken[k] = indices[at], values[at]
        if known:
            last[k] = ending[at]
    for r in range(len(rows)):
        for k in range(starts[r] + 1, starts[r + 1]):
            to, column, value, number = k, columns[k], taken[k], last[k] if known else np.uint16(0)
            while to > starts[r] and columns[to - 1] > column:
                columns[to], taken[to] = columns[to - 1], taken[to - 1]
                if known:
                    last[to] = last[to - 1]
                to -= 1
            columns[to], taken[to] = column, value
            if known:
                last[to] = number
    return starts, columns, taken, last
