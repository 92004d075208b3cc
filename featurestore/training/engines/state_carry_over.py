"""Build a new training state's statistics after a full fit, keeping what was learned from older data.

Data that is older than the period, or whose activations were deleted, cannot be refitted. Its statistics are carried
over from the previous state. They are a Gaussian approximation that remains valid at the new linearization
points. The statistics of the period's partitions (periods of at most a day) are then added to them.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa

from featurestore.array_types import Blob, Floats, Ids, Ints
from featurestore.arrow_conversion import unique_strings
from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.incremental import solve
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats, remap_codes
from featurestore.functions.incremental.training_state import (
    VICTIMS_PER_PART,
    PackedStats,
    PartitionStats,
    PointsByVictim,
    StatsByVictim,
    TrainingState,
    apply_partitions,
    pack_stats,
    unpack_stats,
)
from featurestore.functions.types import SparseFit, TailEffects
from featurestore.numeric.parallel_map import map_ordered
from featurestore.training.engines.base import TrainingOptions
from featurestore.training.engines.victim_fitting import Shard, ShardedPartitions

#: A partition is refitted, not carried over, if at least this share of its rows is still stored.
_MIN_STORED_SHARE = 0.98


@dataclass(frozen=True, slots=True)
class CarriedOverStats:
    """Regression statistics of data that is too old to refit, taken from the previous training state.

    Functions and node types are numbered as in the new fit.

    Attributes:
        since: Activations that ended at or after this time are refitted.
        stats: Statistics of the older data, in victim order.
        points: The linearization points of those statistics.
        rows: Number of training rows that they summarize.
    """

    since: int
    stats: PackedStats = field(default_factory=lambda: PackedStats([]))
    points: Mapping[int, LinearizationPoint] = field(default_factory=dict)
    rows: float = 0.0


def extract_carried_over(
    previous: TrainingState | None, activations: Activations, since: int, memory: float
) -> tuple[CarriedOverStats, Activations]:
    """Take from the previous training state the statistics of old data that the new full fit cannot recompute.

    Args:
        previous: The previous training state with all its partitions, if there is one.
        activations: The activations of the new fit.
        since: Start of the new period in epoch microseconds.
        memory: Forgetting parameter of `update_stats`.

    Returns:
        The statistics, and the activations renumbered so that their codes also cover the functions and node types in
        the statistics.
    """
    if previous is None:
        return CarriedOverStats(since), activations
    since = max(since, previous.header.carried_over_until)
    carried: list[PartitionStats] = []
    for partition in previous.partitions:
        n_stored = int(
            np.sum(
                activations.is_training_row
                & (activations.end >= partition.since)
                & (activations.end < partition.until)
            )
        )
        is_correction, reaches_window = partition.since == partition.until, partition.until > since
        if not is_correction and reaches_window and n_stored >= _MIN_STORED_SHARE * partition.rows:
            break  # this partition and all later ones are refitted
        if not is_correction or not reaches_window:
            carried.append(partition)
            since = max(since, partition.until)
    old_stats = {
        victim: victim_stats
        for victim, victim_stats in apply_partitions(previous.carried_over, carried, memory).items()
        if victim_stats.information > 0
    }
    points = {victim: previous.points[victim] for victim in old_stats if victim in previous.points}
    used = {
        code
        for victim, victim_stats in old_stats.items()
        for code in (victim, *victim_stats.co_runners.tolist(), *victim_stats.columns.tolist())
    }
    names = unique_strings(
        pa.chunked_array([activations.functions]), _select_names(previous.header.names, sorted(used))
    )
    type_names = unique_strings(
        pa.chunked_array([activations.node_types]), _select_names(previous.header.node_types, None)
    )
    function_codes = _index_in(previous.header.names, names)
    # the code -1 (unknown type) maps to itself
    type_codes = np.append(_index_in(previous.header.node_types, type_names), -1)
    type_draws = activations.node_type_draws
    activations = replace(
        activations,
        functions=names,
        node_types=type_names,
        function=_recode(activations.function, activations.functions, names),
        node_type=_recode(activations.node_type, activations.node_types, type_names),
        node_type_draws=None if type_draws is None else _recode(type_draws, activations.node_types, type_names),
    )
    stats = {  # `pop` frees each old entry as soon as it is recoded
        int(function_codes[victim]): remap_codes(old_stats.pop(victim), function_codes, type_codes)
        for victim in list(old_stats)
    }
    new_points = {
        int(function_codes[victim]): _recode_point(point, function_codes, type_codes)
        for victim, point in points.items()
    }
    stored_rows = sum(partition.rows for partition in previous.partitions)
    refitted_rows = stored_rows - sum(partition.rows for partition in carried)
    rows = previous.header.carried_over_rows + previous.header.rows - refitted_rows
    return CarriedOverStats(since, PackedStats.pack(stats), new_points, rows), activations


def _select_names(names: Sequence[str], codes: Sequence[int] | None) -> pa.ChunkedArray:
    return pa.chunked_array([pa.array(names if codes is None else [names[code] for code in codes], pa.string())])


def _index_in(names: Sequence[str], among: pa.Array) -> Ints:
    """Return the index of each name in `among`, or -1 if it is absent."""
    index_of = {name: code for code, name in enumerate(among.to_pylist())}
    return np.array([index_of.get(name, -1) for name in names], np.int64)


def _recode(code: Ids, names: pa.Array, among: pa.Array) -> Ids:
    mapping = np.append(_index_in(names.to_pylist(), among), -1)
    recoded: Ids = mapping[code].astype(np.int32)
    return recoded


def _recode_point(point: LinearizationPoint, functions: Ints, types: Ints) -> LinearizationPoint:
    """Convert the function and node type IDs in one function's fitted parameters to a new numbering.

    `functions` and `types` map each old integer ID to the new one. Slowdowns by functions that map to -1 are dropped.
    """
    present = np.flatnonzero(functions[point.columns] >= 0)
    order = present[np.argsort(functions[point.columns[present]])]
    type_order, tail_codes = np.argsort(types[point.types]), functions[point.tail.aggressors]
    return replace(
        point,
        victim=int(functions[point.victim]),
        types=types[point.types][type_order],
        log_baselines=point.log_baselines[type_order],
        columns=functions[point.columns[order]],
        slowdown=point.slowdown[order],
        se_factors=point.se_factors[order],
        tail=TailEffects(tail_codes[tail_codes >= 0], point.tail.values[tail_codes >= 0]),
    )


@dataclass(frozen=True, slots=True)
class InitialState:
    """The slowdown estimates and regression statistics after training from scratch, used to build a training state.

    The history is divided into periods (partitions). A period is committed once no more late data is expected for it.

    Attributes:
        fits: The final regression result of each function, including data kept from the previous state.
        rows: Number of activations that were trained on.
        points: Fitted parameters of each function, around which incremental training linearises its regression.
        current: Sum of the statistics kept from the previous training state and those of the committed periods.
        partitions: Statistics of the committed periods, then an adjustment that makes their sum reproduce `fits`.
        committed_until: End of the last committed period, in epoch microseconds.
        distance: How far the estimates from the unadjusted sum are from the from-scratch ones, in standard errors.
    """

    fits: Sequence[SparseFit]
    rows: int
    points: PointsByVictim
    current: StatsByVictim
    partitions: Sequence[PartitionStats]
    committed_until: int
    distance: Mapping[str, float]


def linearization_points(fits: Sequence[SparseFit], carried_over: CarriedOverStats) -> dict[int, LinearizationPoint]:
    """Return the parameters around which incremental training will linearise each function's regression.

    They come from the new fit, or from the previous training state for a function that could not be fitted.
    """
    return {**carried_over.points, **{fit.victim: solve.linearize(fit) for fit in fits if not fit.reason}}


def build_initial_state(
    fits: Sequence[SparseFit],
    sharded: ShardedPartitions,
    multi_version: Set[int],
    carried_over: CarriedOverStats,
    complete_until: int,
    options: TrainingOptions,
) -> InitialState:
    """Add the statistics of the training period to those carried over from older data, for a new training state.

    For most victims the full fit is the final estimate, and a correction makes the accumulated statistics agree with
    it. Victims with carried-over data, several versions or data from a retired OS kernel use the solution of the
    accumulated statistics instead, because that discounts old data. A correction is stored only for victims with data
    in a committed partition.

    Args:
        fits: The full fit of each function, in code order.
        sharded: Statistics of the period's partitions.
        multi_version: Victims that ran in several versions.
        carried_over: Statistics carried over from the previous training state.
        complete_until: Partitions that end by this time (epoch microseconds) are committed.
        options: Training options.
    """
    points = linearization_points(fits, carried_over)
    n_committed = sum(partition.until <= complete_until for partition in sharded.partitions)
    committed_until = sharded.partitions[n_committed - 1].until if n_committed else carried_over.since
    accumulator = _ShardAccumulator(
        {fit.victim: fit for fit in fits},
        sharded.partitions,
        n_committed,
        committed_until,
        points,
        multi_version,
        len(fits),
        options,
    )
    results = list(
        map_ordered(accumulator.accumulate, _pair_with_carried_over(sharded.shards, carried_over), options.threads)
    )
    corrections = PackedStats([part for result in results for part in result.corrections])
    correcting = [PartitionStats(committed_until, committed_until, 0.0, corrections)] if corrections.parts else []
    final_fits = {victim: fit for result in results for victim, fit in result.fits.items()}
    all_gaps = np.concatenate([np.zeros(0), *(gap for result in results for gap in result.gaps)])
    return InitialState(
        fits=[final_fits.get(fit.victim, fit) for fit in fits],
        rows=round(sum(partition.rows for partition in sharded.partitions)),
        points={**points, **{victim: point for result in results for victim, point in result.points.items()}},
        current=PackedStats([part for result in results for part in result.current]),
        partitions=[*(sharded.assemble(index) for index in range(n_committed)), *correcting],
        committed_until=committed_until,
        distance={
            "largest": round(float(all_gaps.max()), 3),
            "typical": round(float(np.sqrt(np.mean(all_gaps**2))), 3),
        }
        if len(all_gaps)
        else {},
    )


def _pair_with_carried_over(
    shards: Sequence[Shard], carried_over: CarriedOverStats
) -> Iterator[tuple[Shard, dict[int, SufficientStats]]]:
    """Yield each group of functions' new regression statistics with their statistics from the last training state.

    Functions that appear only in the training state come last, paired with an empty group.

    Both inputs are roughly sorted by function, so only a few of the old statistics are deserialized at a time.
    """
    carried_items, pending, has_carried_over = (
        iter(carried_over.stats.items()),
        dict[int, SufficientStats](),
        bool(carried_over.stats.parts),
    )
    for shard in shards:
        victims = (
            {victim for parts in shard.values() for victim in PackedStats(parts)} if has_carried_over else set[int]()
        )
        newest = max(pending, default=-1)
        while newest < max(victims, default=-1) and (item := next(carried_items, None)) is not None:
            newest, pending[item[0]] = item
        yield shard, {victim: pending.pop(victim) for victim in sorted(victims & pending.keys())}
    pending.update(carried_items)
    while pending:
        yield {}, {victim: pending.pop(victim) for victim in sorted(pending)[:VICTIMS_PER_PART]}


@dataclass(frozen=True, slots=True)
class _ShardResult:
    """The summed regression statistics and final slowdown estimates of one group of functions (a shard).

    Shards are processed in parallel, and their results are merged to build the training state.
    """

    current: list[Blob]
    corrections: list[Blob]
    fits: Mapping[int, SparseFit]
    points: PointsByVictim
    gaps: list[Floats]


@dataclass(frozen=True, slots=True)
class _ShardAccumulator:
    """Adds up regression statistics over all periods, for one group of functions (a shard) at a time."""

    fits: Mapping[int, SparseFit]
    partitions: Sequence[PartitionStats]
    n_committed: int
    committed_until: int
    points: PointsByVictim
    multi_version: Set[int]
    n_functions: int
    options: TrainingOptions

    def accumulate(self, item: tuple[Shard, StatsByVictim]) -> _ShardResult:
        """Add up one group of functions' statistics over all periods, starting from the carried-over ones.

        Only one period is deserialized at a time, to save memory.
        """
        shard, with_carried_over = item
        memory, has_carried_over = self.options.memory, set(with_carried_over)
        committed: StatsByVictim = {}
        open_partitions, kernel_partitions = list[PartitionStats](), list[PartitionStats]()
        for index, bounds in enumerate(self.partitions):
            partition = replace(bounds, stats=unpack_stats(shard.get(index, ())))
            kernels = {
                victim: SufficientStats(os_kernels=entry.os_kernels)
                for victim, entry in partition.stats.items()
                if entry.os_kernels
            }
            kernel_partitions.append(replace(partition, stats=kernels))
            if index < self.n_committed:
                committed = apply_partitions(committed, [partition], memory)
                with_carried_over = (
                    apply_partitions(with_carried_over, [partition], memory)
                    if has_carried_over
                    else with_carried_over
                )
            else:
                open_partitions.append(partition)

        # Correct the statistics of the victims whose full fit is final, so that solving them reproduces that fit.
        window_total = apply_partitions(committed, open_partitions, memory)
        discounted = self.multi_version | _find_victims_on_retired_kernels(kernel_partitions)
        plain_fits = [
            fit for victim in window_total if victim not in discounted and not (fit := self.fits[victim]).reason
        ]
        corrected = {
            fit.victim: solve.compute_correction(
                window_total[fit.victim], fit, self.points[fit.victim], self.options.estimation
            )
            for fit in plain_fits
        }
        points = {victim: entry.point for victim, entry in corrected.items()}
        corrections = {
            victim: solve.restrict_correction(entry.stats, committed[victim])
            for victim, entry in corrected.items()
            if victim in committed
        }
        gaps = [entry.gaps for entry in corrected.values()]
        drift = {
            fit.victim: window_total[fit.victim].drift for fit in plain_fits if fit.victim not in has_carried_over
        }
        del window_total, corrected
        correcting = (
            [PartitionStats(self.committed_until, self.committed_until, 0.0, corrections)] if corrections else []
        )

        # For a victim without carried-over data, the committed partitions are the whole state.
        current = apply_partitions({**committed, **with_carried_over}, correcting, memory)

        # Victims with carried-over or discounted data get their final fit from the statistics.
        remaining = [replace(partition, stats=_without(partition.stats, drift)) for partition in open_partitions]
        final = apply_partitions(_without(current, drift), remaining, memory)
        final_fits = {victim: replace(self.fits[victim], drift=value) for victim, value in drift.items()}
        for victim in final.keys() & self.fits.keys():
            if (moved := points.get(victim, self.points.get(victim))) is not None:
                final_fits[victim] = solve.solve_stats(
                    final[victim], moved, self.n_functions, self.options.estimation
                )
        return _ShardResult(pack_stats(current), pack_stats(corrections), final_fits, points, gaps)


def _without(stats: StatsByVictim, victims: Collection[int]) -> dict[int, SufficientStats]:
    return {victim: victim_stats for victim, victim_stats in stats.items() if victim not in victims}


def find_multi_version_functions(activations: Activations) -> set[int]:
    """Return the functions whose training rows come from more than one version."""
    function, version = (
        activations.function[activations.is_training_row],
        activations.version[activations.is_training_row],
    )
    any_version = np.zeros(len(activations.functions), version.dtype)
    any_version[function] = version  # one arbitrary version per function
    return set(np.flatnonzero(np.bincount(function[version != any_version[function]])).tolist())


def _find_victims_on_retired_kernels(partitions: Sequence[PartitionStats]) -> set[int]:
    """Return the functions with training data from an operating system kernel release that no node runs any more."""
    kernels_by_victim: dict[int, set[str]] = {}
    victims: set[int] = set()
    for partition in partitions:
        for victim, victim_stats in partition.stats.items():
            if victim_stats.os_kernels:
                kernels_by_victim.setdefault(victim, set()).update(victim_stats.os_kernels)
        if partition.running_kernels:
            victims |= {
                victim
                for victim, kernels in kernels_by_victim.items()
                if not kernels.issubset(partition.running_kernels)
            }
    return victims
