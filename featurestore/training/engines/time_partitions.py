"""Split the activation history into periods (partitions), and compute the regression statistics of each.

An activation belongs to the partition in which it ended, because its record only arrives then. The statistics of a
partition depend only on its own activations and their co-runners, so they are bit-for-bit reproducible no matter how
much other data was loaded.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from featurestore.array_types import OPEN_END, Ints, Mask
from featurestore.arrow_conversion import factorize
from featurestore.functions.estimator import InterferenceModel
from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.features.concurrency import MIN_DURATION_US
from featurestore.functions.features.design_matrix import compute_exposure, iter_designs, select_rows
from featurestore.functions.incremental.partition_statistics import MIN_PARTITION_OVERLAP, count_unknown_node_types
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats
from featurestore.functions.incremental.training_state import PackedStats, PartitionStats
from featurestore.functions.incremental.update import update_stats
from featurestore.functions.regression.slowdown_model import count_overlaps
from featurestore.functions.types import VictimDesign
from featurestore.numeric.parallel_map import map_ordered
from featurestore.training.engines.base import TrainingOptions

HOUR = 3_600_000_000
DAY = 24 * HOUR

#: In incremental training, a partition ends at the next full hour once it has this many rows, and otherwise at
#: midnight UTC. It is small because every increment recomputes the open partition.
MAX_INCREMENT_ROWS = 50_000


@dataclass(frozen=True, slots=True)
class PartitionSummary:
    """The regression statistics of one period (partition), with counts of the rows that could not be used.

    Attributes:
        partition: Statistics of all victims that have a linearization point.
        unknown_type_rows: Rows on node types that the victim's linearization point does not cover.
        unfitted_rows: Rows of victims without a linearization point.
        isolated_rows: The unfitted rows of victims that had too few overlaps to be fitted, by victim.
    """

    partition: PartitionStats
    unknown_type_rows: int = 0
    unfitted_rows: int = 0
    isolated_rows: Mapping[int, int] = field(default_factory=dict)


def partition_edges(end: Ints, since: int, until: int, max_rows: int = MAX_INCREMENT_ROWS) -> list[int]:
    """Return the partition boundaries for activations with the given end times, in any order.

    Partitions end at midnight UTC, or at a full hour once they hold `max_rows` rows. The first boundary is `since`
    and the last is `until`. Times are epoch microseconds.
    """
    hours, hour = factorize(end[(end >= since) & (end < until)] // HOUR)
    return edges_from_hourly_counts(hours, np.bincount(hour, minlength=len(hours)), since, until, max_rows)


def edges_from_hourly_counts(
    hours: Ints, counts: Ints, since: int, until: int, max_rows: int = MAX_INCREMENT_ROWS
) -> list[int]:
    """Return the times that divide a history into partitions, given its number of activations per hour.

    The rules are those of `partition_edges`. `hours` holds ascending hours since the epoch.
    """
    boundaries, n_rows = [since], 0
    for hour, count in zip(hours.tolist(), counts.tolist(), strict=True):
        midnight = hour * HOUR // DAY * DAY
        if n_rows and midnight > boundaries[-1]:
            boundaries.append(midnight)
            n_rows = 0
        n_rows += count
        if n_rows >= max_rows and (hour + 1) * HOUR < until:
            boundaries.append((hour + 1) * HOUR)
            n_rows = 0
    last = until // DAY * DAY
    if n_rows and boundaries[-1] < last < until:
        boundaries.append(last)
    return [*boundaries, until]


def partition_mask(activations: Activations, since: int, until: int) -> Mask:
    """Return a mask of the activations that are usable for training and ended in the interval [since, until)."""
    mask: Mask = activations.is_training_row & (activations.end >= since) & (activations.end < until)
    return mask


def summarize_partitions(
    activations: Activations,
    intervals: Sequence[tuple[int, int]],
    points: Mapping[int, LinearizationPoint],
    options: TrainingOptions,
) -> Iterator[PartitionSummary]:
    """Compute the regression statistics of several periods in parallel, and yield them serialized, in order.

    If there are fewer partitions than threads, the spare threads work on victims within a partition.
    """
    n_workers = max(1, min(options.threads, len(intervals)))
    worker_options = replace(options, threads=max(1, options.threads // n_workers))

    def summarize_and_pack(interval: tuple[int, int]) -> PartitionSummary:
        summary = summarize_partition(activations, *interval, points, worker_options)
        packed = PackedStats.pack(summary.partition.stats)
        return replace(summary, partition=replace(summary.partition, stats=packed))

    return map_ordered(summarize_and_pack, iter(intervals), n_workers)


def summarize_partition(
    activations: Activations,
    since: int,
    until: int,
    points: Mapping[int, LinearizationPoint],
    options: TrainingOptions,
) -> PartitionSummary:
    """Compute every function's regression statistics from the activations that ended in [since, until).

    Unless the interval is open-ended, the result also lists the operating system kernel releases that the nodes ran.
    """
    # Training rows last at most a day, and co-runners that started more than a day earlier are ignored. Very short
    # activations are extended to MIN_DURATION_US, so they can overlap one that starts just after the partition.
    low, high = np.searchsorted(
        activations.start, [since - DAY, min(until, OPEN_END - MIN_DURATION_US) + MIN_DURATION_US]
    )
    is_training_row, start, end = (
        activations.is_training_row[low:high],
        activations.start[low:high],
        activations.end[low:high],
    )
    in_partition = is_training_row & (end >= since) & (end < until)
    rows = int(in_partition.sum())
    if rows == 0:
        return PartitionSummary(PartitionStats(since, until, 0.0, {}))
    overlapping = np.flatnonzero(end >= start[in_partition].min())
    subset = replace(activations.take(low + overlapping), is_training_row=in_partition[overlapping])
    unknown_type_rows = unfitted_rows = 0
    isolated_rows: dict[int, int] = {}

    def usable_designs() -> Iterator[tuple[VictimDesign, Ints]]:
        nonlocal unknown_type_rows, unfitted_rows
        for design, rows in iter_designs(
            subset, compute_exposure(subset), MIN_PARTITION_OVERLAP, include_empty=False
        ):
            if design.victim not in points:
                unfitted_rows += len(design.execution)
                if count_overlaps(design)[0].max() < options.estimation.column_overlaps:
                    isolated_rows[design.victim] = len(design.execution)
                continue
            unknown_type_rows += count_unknown_node_types(design.node_type, points[design.victim].types)
            yield design, rows

    def summarize_one(item: tuple[VictimDesign, Ints]) -> tuple[int, SufficientStats]:
        design, rows = item
        return design.victim, summarize_victim_versions(design, rows, subset, points[design.victim], options)

    stats_by_victim = dict(map_ordered(summarize_one, usable_designs(), options.threads))
    running = subset.os_kernels.during(since, until) if stats_by_victim and until < OPEN_END else ()
    return PartitionSummary(
        PartitionStats(since, until, float(rows), stats_by_victim, running),
        unknown_type_rows,
        unfitted_rows,
        isolated_rows,
    )


def summarize_victim_versions(
    design: VictimDesign, rows: Ints, activations: Activations, point: LinearizationPoint, options: TrainingOptions
) -> SufficientStats:
    """Compute one function's regression statistics for one period, down-weighting its older versions.

    Each version of the function is summarized separately, and the results are combined with `update_stats`.
    """
    model, total = InterferenceModel(options.estimation, memory=options.memory), SufficientStats()
    for version, selected, version_design in _split_by_version(
        design, activations.version[rows[:1] if design.version is None else rows]
    ):
        kernel_codes = None
        if activations.os_kernels.names:
            version_rows = rows[selected]
            kernel_codes = (
                activations.os_kernels.names,
                activations.os_kernels.at(activations.node[version_rows], activations.start[version_rows]),
            )
        total = update_stats(
            total,
            model.summarize(version_design, point, activations.versions[version], kernel_codes),
            options.memory,
        )
    return total


def _split_by_version(design: VictimDesign, version: Ints) -> Iterator[tuple[int, Ints, VictimDesign]]:
    """Split one function's regression input by the version of the function that ran, most recent version last.

    `version` holds an integer version ID per activation, or a single ID for all. Each item is the ID, the indices of
    that version's activations, and their design matrix.
    """
    if np.all(version == version[0]):
        yield int(version[0]), np.arange(len(design.end)), replace(design, version=None)
        return
    present, last = np.unique(version[::-1], return_index=True)
    for code in present[np.argsort(-last)].tolist():
        rows = np.flatnonzero(version == code)
        yield code, rows, replace(select_rows(design, rows), version=None)
