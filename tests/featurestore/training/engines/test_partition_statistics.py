"""Partition statistics are bit-for-bit identical regardless of threading and of how they are computed."""

from dataclasses import fields, replace
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest

from featurestore.array_types import OPEN_END
from featurestore.functions.features import design_matrix
from featurestore.functions.incremental.partition_statistics import MIN_PARTITION_OVERLAP
from featurestore.functions.incremental.solve import linearize
from featurestore.functions.incremental.statistics_types import SufficientStats
from featurestore.functions.incremental.training_state import PackedStats, PartitionStats, pack_stats
from featurestore.functions.regression.victim_fit import fit_victim
from featurestore.training.engines import victim_fitting
from featurestore.training.engines.base import TrainingData, TrainingOptions
from featurestore.training.engines.preparation import prepare_data
from featurestore.training.engines.time_partitions import DAY, partition_edges, summarize_partitions
from tests.support.history import BEGIN_US, simulate_history

HOUR = DAY // 24


@pytest.fixture(scope="module")
def fitted_history():
    simulated = simulate_history(slowdown=0.6)
    tables = (
        simulated.activations,
        simulated.placements,
        simulated.nodes,
        simulated.usage,
        simulated.declared,
        simulated.workflows,
    )
    until = BEGIN_US + simulated.hours * HOUR
    runs = prepare_data(TrainingData(*tables, BEGIN_US, until), TrainingOptions()).activations
    points = {fit.victim: linearize(fit) for fit in fit_all(runs) if not fit.reason}
    cuts = list(pairwise(partition_edges(runs.end[runs.is_training_row], BEGIN_US, until, 2_000)))
    assert len(cuts) > 3
    return runs, points, cuts


def fit_all(runs):
    return [
        fit_victim(item)
        for item, _ in design_matrix.iter_designs(runs, design_matrix.compute_exposure(runs), MIN_PARTITION_OVERLAP)
    ]


def assert_same_summaries(actual, expected):
    actual, expected = list(actual), list(expected)
    assert len(actual) == len(expected)
    for summary, reference in zip(actual, expected, strict=True):
        assert (summary.unknown_type_rows, summary.unfitted_rows) == (
            reference.unknown_type_rows,
            reference.unfitted_rows,
        )
        assert (summary.partition.since, summary.partition.until, summary.partition.rows) == (
            reference.partition.since,
            reference.partition.until,
            reference.partition.rows,
        )
        assert summary.partition.stats.keys() == reference.partition.stats.keys()
        for victim, victim_stats in summary.partition.stats.items():
            for item in fields(victim_stats):
                np.testing.assert_array_equal(
                    getattr(victim_stats, item.name), getattr(reference.partition.stats[victim], item.name)
                )


@pytest.mark.parametrize("threads", [2, 3, 64])
def test_parallel_and_serial_summaries_are_identical(fitted_history, threads):
    runs, points, cuts = fitted_history
    serial = list(summarize_partitions(runs, cuts, points, TrainingOptions(threads=1)))
    assert sum(item.partition.rows for item in serial) == runs.is_training_row.sum()
    assert_same_summaries(serial, summarize_partitions(runs, cuts, points, TrainingOptions(threads=threads)))


def summarize_by_victim(runs, cuts, points, threads=1):
    """Summarize victim by victim, as a full fit does. Also return the separate partitions' indices."""
    boundaries = np.array([*(since for since, _ in cuts), OPEN_END])
    start, end = runs.start[runs.is_training_row], runs.end[runs.is_training_row]
    separate = victim_fitting.find_separate_partitions(
        runs.start, runs.end, boundaries, victim_fitting.first_starts(start, end, boundaries)
    )
    counts = np.bincount(victim_fitting.assign_partitions(end, boundaries), minlength=len(cuts))
    options = TrainingOptions(threads=threads)
    results = victim_fitting.fit_victims(
        runs, design_matrix.compute_exposure(runs), boundaries, separate, {}, options
    )
    shards = [shard for *_, shard in victim_fitting.group_into_shards(results, 3)]
    sharded = victim_fitting.ShardedPartitions(
        victim_fitting.describe_partitions(counts, boundaries, runs.os_kernels, shards), shards
    )
    others = summarize_partitions(
        runs, [(int(boundaries[index]), int(boundaries[index + 1])) for index in separate], points, options
    )
    sharded = sharded.with_partitions(
        {index: result.partition for index, result in zip(separate.tolist(), others, strict=True)}
    )
    return separate, [sharded.assemble(index) for index in range(len(cuts))]


def assert_same_partitions(actual, expected):
    for partition, reference in zip(actual, expected, strict=True):
        assert (partition.since, partition.until, partition.rows) == (
            reference.partition.since,
            reference.partition.until,
            reference.partition.rows,
        )
        assert dict(partition.stats).keys() == reference.partition.stats.keys()
        for victim, victim_stats in partition.stats.items():
            for item in fields(victim_stats):
                np.testing.assert_array_equal(
                    getattr(victim_stats, item.name), getattr(reference.partition.stats[victim], item.name)
                )


@pytest.mark.parametrize("threads", [1, 2])
def test_summaries_by_victim_equal_summaries_by_partition(fitted_history, threads):
    runs, points, cuts = fitted_history
    open_ended = [*cuts[:-1], (cuts[-1][0], OPEN_END)]
    left, steps = summarize_by_victim(runs, cuts, points, threads)
    assert len(left) == 0
    assert len(steps[0].stats) > 3  # enough victims for several shards
    assert_same_partitions(steps, summarize_partitions(runs, open_ended, points, TrainingOptions()))


@pytest.mark.slow
def test_co_runner_older_than_a_day_is_ignored_by_both_methods(fitted_history):
    runs, points, cuts = fitted_history
    open_ended = [*cuts[:-1], (cuts[-1][0], OPEN_END)]
    first = np.flatnonzero(runs.node >= 0)[0]
    end, is_training_row = runs.end.copy(), runs.is_training_row.copy()
    end[first], is_training_row[first] = runs.end.max(), False
    longer = replace(runs, end=end, is_training_row=is_training_row)
    left, steps = summarize_by_victim(longer, cuts, points)
    late = [day for day, (since, _) in enumerate(cuts) if since - runs.start[first] > DAY]
    assert 0 < len(late) < len(cuts)
    assert left.tolist() == late
    # The long activation changes the fits, so both methods need the new linearization points.
    selected = {fit.victim: linearize(fit) for fit in fit_all(longer) if not fit.reason}
    _, steps = summarize_by_victim(longer, cuts, selected)
    assert_same_partitions(steps, summarize_partitions(longer, open_ended, selected, TrainingOptions()))
    without_long = longer.take(np.delete(np.arange(len(runs)), first))  # later partitions must ignore it
    assert_same_partitions(
        steps[late[0] :], summarize_partitions(without_long, open_ended[late[0] :], selected, TrainingOptions())
    )


def test_finds_partitions_that_overlap_an_activation_older_than_a_day():
    rng = np.random.default_rng(7)
    for _ in range(30):
        start = rng.integers(0, 6 * DAY, 40)
        end = start + (rng.exponential(0.3, 40) * DAY).astype(np.int64)
        is_training_row = (end - start <= DAY) & (rng.random(40) < 0.7)
        at = np.array([0, DAY, DAY + HOUR, 3 * DAY, 4 * DAY, OPEN_END])
        expected = []
        for day in range(len(at) - 1):
            selected = is_training_row & (end >= at[day]) & (end < at[day + 1])
            if selected.any() and np.any((start < at[day] - DAY) & (end >= start[selected].min())):
                expected.append(day)
        result = victim_fitting.find_separate_partitions(
            start, end, at, victim_fitting.first_starts(start[is_training_row], end[is_training_row], at)
        )
        assert result.tolist() == expected


def test_shards_are_smaller_when_victims_have_many_partitions(monkeypatch):
    monkeypatch.setattr(victim_fitting, "_MAX_STATS_PER_SHARD", 6)
    fits = [SimpleNamespace(victim=victim) for victim in range(5)]
    results = [(fit, None, {day: SufficientStats(rows=10.0 * fit.victim + day) for day in range(2)}) for fit in fits]
    result = list(victim_fitting.group_into_shards(iter(results), 4))
    assert [[fit.victim for fit in selected] for selected, *_ in result] == [[0, 1, 2], [3, 4]]
    days = victim_fitting.ShardedPartitions(
        [PartitionStats(0, 1, 0.0, {}), PartitionStats(1, 2, 0.0, {})], [share for *_, share in result]
    )
    assert {victim: block.rows for victim, block in days.assemble(1).stats.items()} == {
        0: 1,
        1: 11,
        2: 21,
        3: 31,
        4: 41,
    }


def test_separate_partitions_join_the_shard_of_their_victim():
    share = {0: pack_stats({4: SufficientStats(rows=1.0), 2: SufficientStats(rows=2.0)})}
    days = victim_fitting.ShardedPartitions([PartitionStats(0, 1, 3.0, {}), PartitionStats(1, 2, 0.0, {})], [share])
    result = days.with_partitions(
        {1: PartitionStats(1, 2, 7.0, {2: SufficientStats(rows=5.0), 9: SufficientStats(rows=6.0)}, ("k",))}
    )
    assert {victim: block.rows for victim, block in result.assemble(0).stats.items()} == {2: 2.0, 4: 1.0}
    later = result.assemble(1)
    assert {victim: block.rows for victim, block in later.stats.items()} == {2: 5.0, 9: 6.0}
    assert (later.rows, later.running_kernels) == (7.0, ("k",))
    of = [{victim for parts in item.values() for victim in PackedStats(parts)} for item in result.shards]
    assert of == [{2, 4}, {9}]
