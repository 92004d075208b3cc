"""What a full fit takes over from the state before: evidence older than the window, or whose activations are gone.

It is carried as it was folded, a Gaussian over slowdowns that keeps its meaning at the new point; blocks of which the
activations are all there are fitted again instead.

A state is begun: from the full fits of a window, its days, and what is known from before it.

The days are reduced at the points of the fits, by whichever engine has their runs (`victims.said`).
"""

from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa

from featurestore.array_types import Blob, Floats, Ids, Ints
from featurestore.arrow import unique_strings
from featurestore.engines.base import TrainingOptions
from featurestore.engines.partitions import map_ordered
from featurestore.engines.victims import Shard, ShardedPartitions
from featurestore.features.activations import Activations
from featurestore.model.incremental import solve
from featurestore.model.incremental.checkpoint import (
    VICTIMS_PER_PART,
    Checkpoint,
    PackedStats,
    PartitionStats,
    PointsByVictim,
    StatsByVictim,
    apply_partitions,
    pack_stats,
    unpack_stats,
)
from featurestore.model.incremental.statistics import LinearizationPoint, SufficientStats, remap_codes
from featurestore.model.types import SparseFit

#: A block of which so large a share of the evidence is still stored is fitted again.
_MIN_STORED_SHARE = 0.98


@dataclass(frozen=True, slots=True)
class CarriedPrior:
    """*aged* states in order of victims, of so many *rows* of evidence, and the *points* that these had, by the codes
    of the new run; *since*: later ends of runs are evidence of the new fit."""

    since: int
    stats: PackedStats = field(default_factory=lambda: PackedStats([]))
    points: Mapping[int, LinearizationPoint] = field(default_factory=dict)
    rows: float = 0.0


def carry_over_prior(
    state: Checkpoint | None, runs: Activations, since: int, memory: float
) -> tuple[CarriedPrior, Activations]:
    """Return what stays of *state* (with all its steps) when runs that ended from *since* on are fitted in full, and
    *runs* under codes that name the functions and node types of both."""
    if state is None:
        return CarriedPrior(since), runs
    since = max(since, state.header.aged)
    kept: list[PartitionStats] = []
    for step in state.partitions:
        there = int(np.sum(runs.evidence & (runs.end >= step.since) & (runs.end < step.until)))
        if step.since < step.until and step.until > since and there >= _MIN_STORED_SHARE * step.rows:
            break
        if step.until <= since or step.since < step.until:
            kept.append(step)
            since = max(since, step.until)
    aged = {
        victim: block
        for victim, block in apply_partitions(state.carried_over, kept, memory).items()
        if block.information > 0
    }
    points = {victim: state.points[victim] for victim in aged if victim in state.points}
    used = {
        code
        for victim, block in aged.items()
        for code in (victim, *block.co_runners.tolist(), *block.columns.tolist())
    }
    names = unique_strings(pa.chunked_array([runs.functions]), _select_names(state.header.names, sorted(used)))
    kinds = unique_strings(pa.chunked_array([runs.node_types]), _select_names(state.header.node_types, None))
    of = _index_in(state.header.names, names)
    types = np.append(_index_in(state.header.node_types, kinds), -1)  # that of runs whose type is not known stays -1
    runs = replace(
        runs,
        functions=names,
        node_types=kinds,
        function=_recode(runs.function, runs.functions, names),
        node_type=_recode(runs.node_type, runs.node_types, kinds),
    )
    return (
        CarriedPrior(
            since,
            PackedStats.pack({int(of[victim]): remap_codes(aged.pop(victim), of, types) for victim in list(aged)}),
            {int(of[victim]): _recode_point(point, of, types) for victim, point in points.items()},
            state.header.past
            + state.header.rows
            - sum(step.rows for step in state.partitions)
            + sum(step.rows for step in kept),
        ),
        runs,
    )


def _select_names(names: Sequence[str], codes: Sequence[int] | None) -> pa.ChunkedArray:
    return pa.chunked_array([pa.array(names if codes is None else [names[code] for code in codes], pa.string())])


def _index_in(names: Sequence[str], among: pa.Array) -> Ints:
    """Return where each of *names* stands *among* others, -1 where it does not."""
    place = {name: code for code, name in enumerate(among.to_pylist())}
    return np.array([place.get(name, -1) for name in names], np.int64)


def _recode(code: Ids, names: pa.Array, among: pa.Array) -> Ids:
    place = np.append(_index_in(names.to_pylist(), among), -1)
    found: Ids = place[code].astype(np.int32)
    return found


def _recode_point(point: LinearizationPoint, functions: Ints, types: Ints) -> LinearizationPoint:
    """Return the point under other codes; functions that have no code any more are left out."""
    here = np.flatnonzero(functions[point.columns] >= 0)
    at = here[np.argsort(functions[point.columns[here]])]
    kinds = np.argsort(types[point.types])
    return replace(
        point,
        victim=int(functions[point.victim]),
        types=types[point.types][kinds],
        log_baselines=point.log_baselines[kinds],
        columns=functions[point.columns[at]],
        slowdown=point.slowdown[at],
        se_factors=point.se_factors[at],
    )


@dataclass(frozen=True, slots=True)
class InitialState:
    """*fits* are what is known now, from *rows* of evidence.

    *steps* are folded for good up to *closed*, and *current* is what they come to.
    *distance* tells how far the days folded at the new points lie from the full fits, in standard errors.
    """

    fits: Sequence[SparseFit]
    rows: int
    points: PointsByVictim
    current: StatsByVictim
    partitions: Sequence[PartitionStats]
    committed_until: int
    distance: Mapping[str, float]


def linearization_points(fits: Sequence[SparseFit], past: CarriedPrior) -> dict[int, LinearizationPoint]:
    """Return the points at which days are reduced: those of the *fits*, else those from before."""
    return {**past.points, **{fit.victim: solve.linearize(fit) for fit in fits if not fit.reason}}


def build_initial_state(
    fits: Sequence[SparseFit],
    days: ShardedPartitions,
    several: Set[int],
    past: CarriedPrior,
    settled: int,
    options: TrainingOptions,
) -> InitialState:
    """Return the state that begins with *fits*; *days* that ended by *settled* are folded for good.

    A victim of one version, with no evidence under kernels that vanished, of which nothing is known from before says
    what its full fit says, and the fold is corrected to it; of the others, among them *several* (`renewed`), the fold
    says it, in which old evidence is a prior. A correction belongs to days that are folded for good: what these say
    nothing of is not corrected. Some victims are folded at a time, as their days are packed.
    """
    points = linearization_points(fits, past)
    done = sum(step.until <= settled for step in days.partitions)
    closed = days.partitions[done - 1].until if done else past.since
    given = _ShardAccumulator(
        {fit.victim: fit for fit in fits}, days.partitions, done, closed, points, several, len(fits), options
    )
    found = list(map_ordered(given.accumulate, _pair_with_prior(days.shards, past), options.threads))
    corrections = PackedStats([part for each in found for part in each.corrections])
    correcting = [PartitionStats(closed, closed, 0.0, corrections)] if corrections.parts else []
    said = {victim: fit for each in found for victim, fit in each.fits.items()}
    every = np.concatenate([np.zeros(0), *(gap for each in found for gap in each.gaps)])
    return InitialState(
        fits=[said.get(fit.victim, fit) for fit in fits],
        rows=round(sum(step.rows for step in days.partitions)),
        points={**points, **{victim: point for each in found for victim, point in each.points.items()}},
        current=PackedStats([part for each in found for part in each.current]),
        partitions=[*(days.assemble(day) for day in range(done)), *correcting],
        committed_until=closed,
        distance={"largest": round(float(every.max()), 3), "typical": round(float(np.sqrt(np.mean(every**2))), 3)}
        if len(every)
        else {},
    )


def _pair_with_prior(
    shares: Sequence[Shard], past: CarriedPrior
) -> Iterator[tuple[Shard, dict[int, SufficientStats]]]:
    """Yield each share with what is known of its victims from before, and then the other victims of which it is.

    Both come in order of victims, or nearly: few of those of before wait unpacked.
    """
    given, waiting, any_known = iter(past.stats.items()), dict[int, SufficientStats](), bool(past.stats.parts)
    for share in shares:
        victims = {victim for parts in share.values() for victim in PackedStats(parts)} if any_known else set[int]()
        newest = max(waiting, default=-1)
        while newest < max(victims, default=-1) and (known := next(given, None)) is not None:
            newest, waiting[known[0]] = known
        yield share, {victim: waiting.pop(victim) for victim in sorted(victims & waiting.keys())}
    waiting.update(given)
    while waiting:
        yield {}, {victim: waiting.pop(victim) for victim in sorted(waiting)[:VICTIMS_PER_PART]}


@dataclass(frozen=True, slots=True)
class _ShardResult:
    """What some victims say: packed blocks, the *said* fits and moved *points* by victim, and *gaps* (`Begun`)."""

    current: list[Blob]
    corrections: list[Blob]
    fits: Mapping[int, SparseFit]
    points: PointsByVictim
    gaps: list[Floats]


@dataclass(frozen=True, slots=True)
class _ShardAccumulator:
    """What folding some victims needs: *steps* without blocks, of which those *done* are folded for good, up to
    *closed*; of so many *functions*."""

    fits: Mapping[int, SparseFit]
    partitions: Sequence[PartitionStats]
    n_committed: int
    committed_until: int
    points: PointsByVictim
    multi_version: Set[int]
    n_functions: int
    options: TrainingOptions

    def accumulate(self, given: tuple[Shard, StatsByVictim]) -> _ShardResult:
        """Fold a share of the victims, and what is known of them from before. Each day is unpacked as its turn comes:
        of all days' sums only one day's are at hand at once."""
        share, aged = given
        memory, known = self.options.memory, set(aged)
        held: StatsByVictim = {}
        young, named = list[PartitionStats](), list[PartitionStats]()
        for day, head in enumerate(self.partitions):
            step = replace(head, stats=unpack_stats(share.get(day, ())))
            kernels = {
                victim: SufficientStats(os_kernels=own.os_kernels)
                for victim, own in step.stats.items()
                if own.os_kernels
            }
            named.append(replace(step, stats=kernels))
            if day < self.n_committed:
                held = apply_partitions(held, [step], memory)
                aged = apply_partitions(aged, [step], memory) if known else aged
            else:
                young.append(step)
        alone = apply_partitions(held, young, memory)
        several = self.multi_version | _find_victims_on_retired_kernels(named)
        alike = [fit for victim in alone if victim not in several and not (fit := self.fits[victim]).reason]
        corrected = {
            fit.victim: solve.compute_correction(
                alone[fit.victim], fit, self.points[fit.victim], self.options.estimation
            )
            for fit in alike
        }
        points = {victim: own.point for victim, own in corrected.items()}
        corrections = {
            victim: solve.restrict_correction(own.stats, held[victim])
            for victim, own in corrected.items()
            if victim in held
        }
        gaps = [own.gaps for own in corrected.values()]
        drift = {fit.victim: alone[fit.victim].drift for fit in alike if fit.victim not in known}
        del alone, corrected
        correcting = (
            [PartitionStats(self.committed_until, self.committed_until, 0.0, corrections)] if corrections else []
        )
        # Of those of whom nothing is known from before what is folded for good is all that is known.
        current = apply_partitions({**held, **aged}, correcting, memory)
        left = [replace(day, stats=_without(day.stats, drift)) for day in young]
        final = apply_partitions(_without(current, drift), left, memory)
        said = {victim: replace(self.fits[victim], drift=own) for victim, own in drift.items()}
        for victim in final.keys() & self.fits.keys():
            if (moved := points.get(victim, self.points.get(victim))) is not None:
                said[victim] = solve.solve_stats(final[victim], moved, self.n_functions, self.options.estimation)
        return _ShardResult(pack_stats(current), pack_stats(corrections), said, points, gaps)


def _without(blocks: StatsByVictim, victims: Collection[int]) -> dict[int, SufficientStats]:
    return {victim: block for victim, block in blocks.items() if victim not in victims}


def find_multi_version_functions(runs: Activations) -> set[int]:
    """Return the functions whose runs that are evidence are of several versions."""
    function, version = runs.function[runs.evidence], runs.version[runs.evidence]
    one = np.zeros(len(runs.functions), version.dtype)
    one[function] = version  # of each function any
    return set(np.flatnonzero(np.bincount(function[version != one[function]])).tolist())


def _find_victims_on_retired_kernels(days: Sequence[PartitionStats]) -> set[int]:
    """Return the functions with evidence under a kernel that a later day, or its own, saw no node run any more."""
    under: dict[int, set[str]] = {}
    found: set[int] = set()
    for day in days:
        for victim, own in day.stats.items():
            if own.os_kernels:
                under.setdefault(victim, set()).update(own.os_kernels)
        if day.running_kernels:
            found |= {victim for victim, kernels in under.items() if not kernels.issubset(day.running_kernels)}
    return found
