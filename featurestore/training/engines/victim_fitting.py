"""Run each function's regression, and compute its per-period statistics for the state in the same pass.

The function whose duration is modelled is the victim, and a period is a partition.

The statistics are bit-for-bit identical to those of `time_partitions.summarize_partition`. The exception is a
partition that overlaps an activation longer than a day (`find_separate_partitions`); callers summarize those
separately.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from featurestore.array_types import OPEN_END, Blob, Ints
from featurestore.functions.estimator import InterferenceModel
from featurestore.functions.features.activation_arrays import Activations, OsKernels
from featurestore.functions.features.concurrency import ClusterEvents
from featurestore.functions.features.design_matrix import iter_designs, select_rows
from featurestore.functions.features.exposure import Exposure
from featurestore.functions.incremental.partition_statistics import MIN_PARTITION_OVERLAP
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats
from featurestore.functions.incremental.training_state import (
    VICTIMS_PER_PART,
    PackedStats,
    PartitionStats,
    pack_stats,
)
from featurestore.functions.naive_estimate import NaiveComparison, decompose_naive_estimate
from featurestore.functions.types import SparseFit, VictimDesign
from featurestore.numeric.parallel_map import map_ordered
from featurestore.training.engines.base import TrainingOptions
from featurestore.training.engines.time_partitions import DAY, summarize_victim_versions

#: Victims fitted ahead of the consumer. The largest victims take about 50 times as long as typical ones.
_PREFETCH_VICTIMS = 16
#: Fits of this size use processes, because threads spend much of their time waiting for the GIL. Smaller fits use
#: threads, which start at once and need less memory.
_MIN_ACTIVATIONS_FOR_PROCESSES = 2_000_000
#: Maximum number of (victim, partition) statistics in one shard.
_MAX_STATS_PER_SHARD = 10 * VICTIMS_PER_PART

#: One victim's fit, naive comparison, and statistics by partition index.
VictimResult = tuple[SparseFit, NaiveComparison, Mapping[int, SufficientStats]]
#: Serialized statistics (`pack_stats`) of a group of victims, by partition index.
Shard = Mapping[int, Sequence[Blob]]


@dataclass(frozen=True, slots=True)
class ShardedPartitions:
    """The regression statistics of all periods (partitions), split into shards that each hold some functions.

    Attributes:
        partitions: Bounds and row counts of the partitions in time order, without statistics.
        shards: The statistics. All statistics of one victim are in the same shard.
    """

    partitions: Sequence[PartitionStats]
    shards: Sequence[Shard]

    def assemble(self, index: int) -> PartitionStats:
        """Collect the statistics of all functions for the period at `index` from all shards."""
        return replace(
            self.partitions[index],
            stats=PackedStats([part for shard in self.shards for part in shard.get(index, ())]),
        )

    def with_partitions(self, extra: Mapping[int, PartitionStats]) -> "ShardedPartitions":
        """Return a copy that also holds the regression statistics of the time periods in `extra`.

        `extra` is keyed by period index. Each function's statistics join the group (shard) that already holds that
        function.
        """
        partitions, shards = list(self.partitions), [dict(shard) for shard in self.shards]
        shard_of = {
            victim: position
            for position, shard in enumerate(shards)
            for parts in shard.values()
            for victim in PackedStats(parts)
        }
        for index, partition in extra.items():
            partitions[index] = replace(partition, stats={})
            by_shard: dict[int, dict[int, SufficientStats]] = {}
            for victim, victim_stats in partition.stats.items():
                by_shard.setdefault(shard_of.setdefault(victim, len(shards)), {})[victim] = victim_stats
            shards += [{}] if len(shards) in by_shard else []
            for position, shard_stats in by_shard.items():
                shards[position][index] = pack_stats(shard_stats)
        return ShardedPartitions(partitions, shards)


def assign_partitions(end: Ints, edges: Ints) -> Ints:
    """Return the index of the period (partition) in which each activation ended, given the boundaries `edges`.

    The last period is open-ended.
    """
    indices: Ints = np.searchsorted(edges[1:-1], end, side="right")
    return indices


def first_starts(start: Ints, end: Ints, edges: Ints) -> Ints:
    """Return the earliest start of the activations that ended in each period, or `OPEN_END` if there are none."""
    earliest = np.full(len(edges) - 1, OPEN_END)
    np.minimum.at(earliest, assign_partitions(end, edges), start)
    return earliest


def find_separate_partitions(start: Ints, end: Ints, edges: Ints, first: Ints) -> Ints:
    """Find the periods whose statistics need a separate pass, because a very long activation overlaps them.

    A partition ignores co-runners that started more than a day before it, but exposure computed over the whole window
    includes them. The two disagree where such a co-runner overlaps the partition's training rows.

    Args:
        start: Start times of all activations in any order, shape (n_activations,).
        end: End times, same shape.
        edges: Partition boundaries, shape (n_partitions + 1,).
        first: Earliest start of each partition's training rows, shape (n_partitions,).

    Returns:
        Partition indices in ascending order.
    """
    latest = np.full(len(first) + 1, np.iinfo(np.int64).min)
    np.maximum.at(latest, np.searchsorted(edges[:-1] - DAY, start, side="right"), end)
    return np.flatnonzero((np.maximum.accumulate(latest)[:-1] >= first) & (first < OPEN_END))


def describe_partitions(
    counts: Ints, edges: Ints, kernels: OsKernels, shards: Sequence[Shard]
) -> list[PartitionStats]:
    """Return each period's start, end, row count and OS kernel releases, with empty regression statistics."""
    partitions = []
    for index, rows in enumerate(counts.tolist()):
        since, until = int(edges[index]), int(edges[index + 1])
        has_stats = until < OPEN_END and any(index in shard for shard in shards)
        partitions.append(
            PartitionStats(since, until, float(rows), {}, kernels.during(since, until) if has_stats else ())
        )
    return partitions


def fit_victims(
    activations: Activations,
    exposure: Exposure,
    edges: Ints,
    separate: Ints,
    points: Mapping[int, LinearizationPoint],
    options: TrainingOptions,
    include_empty: bool = True,
    cluster_events: tuple[ClusterEvents, Ints] | None = None,
) -> Iterator[VictimResult]:
    """Run each function's regression, and compute its statistics for each period (partition) for the state.

    Args:
        activations: The activations.
        exposure: Their exposure to co-runners.
        edges: Partition boundaries, shape (n_partitions + 1,).
        separate: Indices of partitions to skip.
        points: Fallback linearization points for victims that cannot be fitted.
        options: Training options.
        include_empty: Whether to include functions without training rows.
        cluster_events: Events of the whole cluster and each activation's index in them, if the activations are a
            subset.

    Returns:
        An iterator over the results in victim order.
    """
    # Partition statistics use a lower overlap threshold for aggressor columns than the fit does.
    min_overlaps = min(options.estimation.column_overlaps, MIN_PARTITION_OVERLAP)

    # Workers do not need the name lists, which would be copied to a worker process with every task.
    no_names = pa.array([], pa.string())
    unnamed = replace(activations, functions=no_names, nodes=no_names, pods=no_names, other_pods=None)
    tasks = (
        _VictimTask(design, unnamed.take(rows), points.get(design.victim))
        for design, rows in iter_designs(activations, exposure, min_overlaps, include_empty, cluster_events)
    )
    return map_ordered(
        partial(_fit_and_summarize, edges=edges, separate=separate, options=options),
        tasks,
        options.threads,
        _PREFETCH_VICTIMS,
        processes=len(activations) >= _MIN_ACTIVATIONS_FOR_PROCESSES,
    )


class _VictimTask(NamedTuple):
    """Everything that a worker needs to fit one function: its regression input and the activations in its rows."""

    design: VictimDesign
    activations: Activations
    fallback_point: LinearizationPoint | None


def _fit_and_summarize(task: _VictimTask, edges: Ints, separate: Ints, options: TrainingOptions) -> VictimResult:
    design, activations, fallback_point = task
    model = InterferenceModel(options.estimation, memory=options.memory).fit([design], keep_stats=False)
    [fit] = model.fits_
    comparison = decompose_naive_estimate(design, fit.co_runners, fit.slowdown, fit.baselines)
    point = model.points_.get(design.victim, fallback_point)
    if point is None:
        return fit, comparison, {}
    partition_of, stats_by_partition = assign_partitions(activations.end, edges), {}
    for index in np.setdiff1d(np.flatnonzero(np.bincount(partition_of)), separate).tolist():
        rows = np.flatnonzero(partition_of == index)
        stats_by_partition[index] = summarize_victim_versions(
            select_rows(design, rows), rows, activations, point, options
        )
    return fit, comparison, stats_by_partition


def group_into_shards(
    results: Iterator[VictimResult], max_victims: int = VICTIMS_PER_PART
) -> Iterator[tuple[list[SparseFit], list[NaiveComparison], Shard]]:
    """Group the regression results of single functions into batches (shards) of limited size.

    For each batch, yield the fits, the comparisons of mean duration with and without each co-located function, and
    the serialized regression statistics by time period.
    """
    fits, comparisons = list[SparseFit](), list[NaiveComparison]()
    pending: dict[int, dict[int, SufficientStats]] = {}
    n_pending = 0
    for fit, comparison, stats_by_partition in results:
        fits.append(fit)
        comparisons.append(comparison)
        for index, victim_stats in stats_by_partition.items():
            pending.setdefault(index, {})[fit.victim] = victim_stats
        n_pending += len(stats_by_partition)
        if len(fits) >= max_victims or n_pending >= _MAX_STATS_PER_SHARD:
            yield fits, comparisons, {index: pack_stats(by_victim) for index, by_victim in pending.items()}
            fits, comparisons, pending, n_pending = [], [], {}, 0
    if fits:
        yield fits, comparisons, {index: pack_stats(by_victim) for index, by_victim in pending.items()}
