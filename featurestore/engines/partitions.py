"""From runs to the blocks that states are folded from: where days are cut, and one block reduced, all its victims.

A run belongs to the block in which it ended: its record comes when it has ended, so that a block is whole once the
records up to its end have come. What a block says depends on nothing but the runs that ended in it and those they
ran beside, however much more was read: the same block comes out the same, bit for bit.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TypeVar

import numpy as np

from featurestore.array_types import OPEN_END, Ints, Mask
from featurestore.arrow import factorize
from featurestore.engines.base import TrainingOptions
from featurestore.features.activations import Activations
from featurestore.features.concurrency import MIN_DURATION_US
from featurestore.features.design_matrix import compute_exposure, iter_designs, select_rows
from featurestore.model.incremental.checkpoint import PackedStats, PartitionStats
from featurestore.model.incremental.statistics import LinearizationPoint, SufficientStats
from featurestore.model.incremental.summarize import MIN_PARTITION_OVERLAP, count_unknown_node_types
from featurestore.model.incremental.summarize import summarize_partition as reduce
from featurestore.model.incremental.update import update_stats
from featurestore.model.regression.slowdown_model import count_overlaps
from featurestore.model.types import VictimDesign

HOUR = 3_600_000_000
DAY = 24 * HOUR

#: A block ends at a full hour when it holds as many runs as this, else with its day (UTC): the block that has not
#: ended is reduced anew in each increment. Where a history is learned at once it is `Options.most`.
MAX_INCREMENT_ROWS = 50_000

T = TypeVar("T")
Item = TypeVar("Item")


@dataclass(frozen=True, slots=True)
class PartitionSummary:
    """A block of all victims as a *step* of the fold; *strange* are its runs on node types that no point knows, and
    *pointless* those of victims without a point: what asks for a full fit. Of these, *alone* are by victim the runs
    of those that met nobody for long enough to be fitted."""

    stats: PartitionStats
    unknown_type_rows: int = 0
    unfitted_rows: int = 0
    isolated_rows: Mapping[int, int] = field(default_factory=dict)


def partition_edges(end: Ints, since: int, until: int, max_rows: int = MAX_INCREMENT_ROWS) -> list[int]:
    """Return where the runs that ended at *end* (microseconds, any order) are cut into blocks, *since* to *until*.

    At midnights, and at full hours where a block holds *most* runs; the first is *since*, the last *until*.
    """
    hours, hour = factorize(end[(end >= since) & (end < until)] // HOUR)
    return edges_from_hourly_counts(hours, np.bincount(hour, minlength=len(hours)), since, until, max_rows)


def edges_from_hourly_counts(
    hours: Ints, counts: Ints, since: int, until: int, max_rows: int = MAX_INCREMENT_ROWS
) -> list[int]:
    """Return the `edges` of runs of which so many, *counts*, ended in each of *hours* (since the epoch, in order)."""
    found, held = [since], 0
    for hour, count in zip(hours.tolist(), counts.tolist(), strict=True):
        midnight = hour * HOUR // DAY * DAY
        if held and midnight > found[-1]:
            found.append(midnight)
            held = 0
        held += count
        if held >= max_rows and (hour + 1) * HOUR < until:
            found.append((hour + 1) * HOUR)
            held = 0
    last = until // DAY * DAY
    if held and found[-1] < last < until:
        found.append(last)
    return [*found, until]


def partition_mask(runs: Activations, since: int, until: int) -> Mask:
    """Return which runs are evidence of the block from *since* to *until*."""
    found: Mask = runs.evidence & (runs.end >= since) & (runs.end < until)
    return found


def summarize_partitions(
    runs: Activations,
    cuts: Sequence[tuple[int, int]],
    points: Mapping[int, LinearizationPoint],
    options: TrainingOptions,
) -> Iterator[PartitionSummary]:
    """Yield the `block` from each time to another of *cuts*, packed, in order, as many at once as there are threads.

    Where there are fewer than threads, the others reduce victims.
    """
    beside = max(1, min(options.threads, len(cuts)))
    each = replace(options, threads=max(1, options.threads // beside))

    def packed(cut: tuple[int, int]) -> PartitionSummary:
        found = summarize_partition(runs, *cut, points, each)
        return replace(found, stats=replace(found.stats, stats=PackedStats.pack(found.stats.stats)))

    return map_ordered(packed, iter(cuts), beside)


def summarize_partition(
    runs: Activations, since: int, until: int, points: Mapping[int, LinearizationPoint], options: TrainingOptions
) -> PartitionSummary:
    """Reduce the runs that ended from *since* to *until*.

    A block that has ended tells which kernels the nodes of the cluster ran in it.
    """
    # Evidence is of runs of a day at most; what runs for longer is a co-runner for so long as one can rely on.
    # What started right after is beside those that are taken to be a little longer than they were.
    low, high = np.searchsorted(runs.start, [since - DAY, min(until, OPEN_END - MIN_DURATION_US) + MIN_DURATION_US])
    evidence, start, end = runs.evidence[low:high], runs.start[low:high], runs.end[low:high]
    own = evidence & (end >= since) & (end < until)
    rows = int(own.sum())
    if rows == 0:
        return PartitionSummary(PartitionStats(since, until, 0.0, {}))
    near = np.flatnonzero(end >= start[own].min())
    part = replace(runs.take(low + near), evidence=own[near])
    strange = pointless = 0
    alone: dict[int, int] = {}

    def wanted() -> Iterator[tuple[VictimDesign, Ints]]:
        nonlocal strange, pointless
        for design, rows in iter_designs(part, compute_exposure(part), MIN_PARTITION_OVERLAP, include_empty=False):
            if design.victim not in points:
                pointless += len(design.execution)
                if count_overlaps(design)[0].max() < options.estimation.column_overlaps:
                    alone[design.victim] = len(design.execution)
                continue
            strange += count_unknown_node_types(design.node_type, points[design.victim].types)
            yield design, rows

    def one(given: tuple[VictimDesign, Ints]) -> tuple[int, SufficientStats]:
        design, rows = given
        return design.victim, summarize_victim_partition(design, rows, part, points[design.victim], options)

    found = dict(map_ordered(one, wanted(), options.threads))
    running = part.os_kernels.during(since, until) if found and until < OPEN_END else ()
    return PartitionSummary(PartitionStats(since, until, float(rows), found, running), strange, pointless, alone)


def summarize_victim_partition(
    design: VictimDesign, rows: Ints, runs: Activations, point: LinearizationPoint, options: TrainingOptions
) -> SufficientStats:
    """Reduce one victim's evidence of a block, that of the *rows* of *runs*.

    Where it had several versions in it, each is reduced by itself, and what they say folded (`fold.fold`).
    """
    found = SufficientStats()
    for version, own, evidence in _split_by_version(
        design, runs.version[rows[:1] if design.version is None else rows]
    ):
        under = None
        if runs.os_kernels.names:
            mine = rows[own]
            under = runs.os_kernels.names, runs.os_kernels.at(runs.node[mine], runs.start[mine])
        found = update_stats(
            found, reduce(evidence, point, options.estimation, runs.versions[version], under), options.memory
        )
    return found


def map_ordered(work: Callable[[Item], T], given: Iterator[Item], threads: int, prefetch: int = 1) -> Iterator[T]:
    """Yield what *work* makes of each one *given*, in order; only as many exist at once as are worked on, and so many
    *ahead* for the threads that are ready first."""
    if threads == 1:
        yield from map(work, given)
        return
    waiting: deque[Future[T]] = deque()
    with ThreadPoolExecutor(threads) as pool:
        for each in given:
            waiting.append(pool.submit(work, each))
            if len(waiting) >= threads + prefetch:
                yield waiting.popleft().result()
        while waiting:
            yield waiting.popleft().result()


def _split_by_version(design: VictimDesign, version: Ints) -> Iterator[tuple[int, Ints, VictimDesign]]:
    """Yield each version of the victim, its rows and its evidence by itself; the version that ran last comes last.
    *version* is that of each row, or [1] that of all."""
    if np.all(version == version[0]):
        yield int(version[0]), np.arange(len(design.end)), replace(design, version=None)
        return
    present, last = np.unique(version[::-1], return_index=True)
    for code in present[np.argsort(-last)].tolist():
        rows = np.flatnonzero(version == code)
        yield code, rows, replace(select_rows(design, rows), version=None)
