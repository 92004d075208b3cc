"""All that the evidence of one victim says, read once: its fit, its runs compared, and its days reduced at that fit.

What a day says is what `folding.block` says of it, bit for bit: which other days were read with it changes nothing.
Days of which that is not so (`apart`) are left to it.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from featurestore.array_types import OPEN_END, Blob, Ints
from featurestore.engines.base import TrainingOptions
from featurestore.engines.partitions import DAY, map_ordered, summarize_victim_partition
from featurestore.evaluation.naive import NaiveComparison, decompose_naive_estimate
from featurestore.features.activations import Activations, OsKernels
from featurestore.features.concurrency import ClusterEvents
from featurestore.features.design_matrix import iter_designs, select_rows
from featurestore.features.exposure import Exposure
from featurestore.model.incremental.checkpoint import VICTIMS_PER_PART, PackedStats, PartitionStats, pack_stats
from featurestore.model.incremental.solve import linearize
from featurestore.model.incremental.statistics import LinearizationPoint, SufficientStats
from featurestore.model.incremental.summarize import MIN_PARTITION_OVERLAP
from featurestore.model.regression.victim import fit_victim
from featurestore.model.types import SparseFit, VictimDesign, to_sparse_fit

#: So many victims are fitted ahead of the one that is told next: the largest takes a second, most a fiftieth of that.
_PREFETCH_VICTIMS = 16
#: Blocks of so many victims are packed together at most, and of fewer where each has many.
_MAX_STATS_PER_SHARD = 10 * VICTIMS_PER_PART

#: What a victim's evidence says: its fit, its runs compared, and its blocks by the number of the day.
VictimResult = tuple[SparseFit, NaiveComparison, Mapping[int, SufficientStats]]
#: All blocks of some victims, packed (`states.pack_blocks`), by the number of the day.
Shard = Mapping[int, Sequence[Blob]]


@dataclass(frozen=True, slots=True)
class ShardedPartitions:
    """The days of a window, reduced: the *steps* in order without their blocks, and these by some victims at a time:
    all that one says is in one of the *shares*."""

    partitions: Sequence[PartitionStats]
    shards: Sequence[Shard]

    def assemble(self, day: int) -> PartitionStats:
        """Return one of the steps with its blocks."""
        return replace(
            self.partitions[day], stats=PackedStats([part for share in self.shards for part in share.get(day, ())])
        )

    def with_partitions(self, found: Mapping[int, PartitionStats]) -> "ShardedPartitions":
        """Return these with days that were *found* elsewhere, in whose places nothing is yet."""
        steps, shares = list(self.partitions), [dict(share) for share in self.shards]
        at = {
            victim: place
            for place, share in enumerate(shares)
            for parts in share.values()
            for victim in PackedStats(parts)
        }
        for day, step in found.items():
            steps[day] = replace(step, stats={})
            own: dict[int, dict[int, SufficientStats]] = {}
            for victim, block in step.stats.items():
                own.setdefault(at.setdefault(victim, len(shares)), {})[victim] = block
            shares += [{}] if len(shares) in own else []
            for place, blocks in own.items():
                shares[place][day] = pack_stats(blocks)
        return ShardedPartitions(steps, shares)


def assign_partitions(end: Ints, edges: Ints) -> Ints:
    """Return in which block between *edges* (the last has no end) each run lies that ended at *end* [n]."""
    found: Ints = np.searchsorted(edges[1:-1], end, side="right")
    return found


def first_starts(start: Ints, end: Ints, edges: Ints) -> Ints:
    """Return when the first of the runs from *start* to *end* [n] of each block between *edges* started; `OPEN_END` where
    a block has none."""
    found = np.full(len(edges) - 1, OPEN_END)
    np.minimum.at(found, assign_partitions(end, edges), start)
    return found


def find_separate_partitions(start: Ints, end: Ints, edges: Ints, first: Ints) -> Ints:
    """Return which blocks between *edges* say something else by themselves: those beside whose evidence, which began
    at *first* [blocks] (`firsts`), a run was that started more than a day before the block.

    *start* and *end* [n] are those of all runs, in any order.
    """
    latest = np.full(len(first) + 1, np.iinfo(np.int64).min)
    np.maximum.at(latest, np.searchsorted(edges[:-1] - DAY, start, side="right"), end)
    return np.flatnonzero((np.maximum.accumulate(latest)[:-1] >= first) & (first < OPEN_END))


def describe_partitions(
    counts: Ints, edges: Ints, kernels: OsKernels, shares: Sequence[Shard]
) -> list[PartitionStats]:
    """Return the steps between *edges* of so many runs each, *counts* [blocks], without their blocks: what these say
    is in *shares*."""
    found = []
    for day, rows in enumerate(counts.tolist()):
        since, until = int(edges[day]), int(edges[day + 1])
        told = until < OPEN_END and any(day in share for share in shares)
        found.append(PartitionStats(since, until, float(rows), {}, kernels.during(since, until) if told else ()))
    return found


def fit_victims(
    runs: Activations,
    exposure: Exposure,
    edges: Ints,
    separate: Ints,
    points: Mapping[int, LinearizationPoint],
    options: TrainingOptions,
    include_empty: bool = True,
    cluster_events: tuple[ClusterEvents, Ints] | None = None,
) -> Iterator[VictimResult]:
    """Yield what each function says, in order: its blocks are those between *edges* but those *left* to others.

    These are reduced at the point of the fit; where nothing is fitted at that of *points*, if there is one. *every*
    and *among* as in `designs.designs`.
    """
    # A block has columns for functions that were met less than those that a fit has columns for.
    least = min(options.estimation.column_overlaps, MIN_PARTITION_OVERLAP)

    def one(given: tuple[VictimDesign, Ints]) -> VictimResult:
        design, rows = given
        fit = to_sparse_fit(fit_victim(design, options.estimation))
        compared = decompose_naive_estimate(design, fit.met, fit.slowdown, fit.base)
        point = points.get(design.victim) if fit.reason else linearize(fit)
        if point is None:
            return fit, compared, {}
        day_of, found = assign_partitions(runs.end.take(rows), edges), {}
        for day in np.setdiff1d(np.flatnonzero(np.bincount(day_of)), separate).tolist():
            own = np.flatnonzero(day_of == day)
            found[day] = summarize_victim_partition(select_rows(design, own), rows[own], runs, point, options)
        return fit, compared, found

    return map_ordered(
        one, iter_designs(runs, exposure, least, include_empty, cluster_events), options.threads, _PREFETCH_VICTIMS
    )


def group_into_shards(
    given: Iterator[VictimResult], max_victims: int = VICTIMS_PER_PART
) -> Iterator[tuple[list[SparseFit], list[NaiveComparison], Shard]]:
    """Yield the fits, the comparisons and the share of some victims at a time, of *most* at most."""
    fits, compared = list[SparseFit](), list[NaiveComparison]()
    blocks: dict[int, dict[int, SufficientStats]] = {}
    held = 0
    for fit, comparison, found in given:
        fits.append(fit)
        compared.append(comparison)
        for day, block in found.items():
            blocks.setdefault(day, {})[fit.victim] = block
        held += len(found)
        if len(fits) >= max_victims or held >= _MAX_STATS_PER_SHARD:
            yield fits, compared, {day: pack_stats(own) for day, own in blocks.items()}
            fits, compared, blocks, held = [], [], {}, 0
    if fits:
        yield fits, compared, {day: pack_stats(own) for day, own in blocks.items()}
