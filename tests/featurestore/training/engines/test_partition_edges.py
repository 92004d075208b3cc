"""Partition boundaries, checked against hand-computed examples."""

import numpy as np

from featurestore.training.engines.base import TrainingOptions
from featurestore.training.engines.time_partitions import (
    DAY,
    HOUR,
    MAX_INCREMENT_ROWS,
    edges_from_hourly_counts,
    partition_edges,
)


def test_partitions_end_at_midnight_or_at_the_row_limit():
    since, until = 10 * HOUR, 2 * DAY + 5 * HOUR
    hours = np.array([10, 11, 12, 26, 49])
    counts = np.array([30, 30, 30, 5, 5])
    assert edges_from_hourly_counts(hours, counts, since, until, 50) == [since, 12 * HOUR, DAY, 2 * DAY, until]
    assert edges_from_hourly_counts(hours, counts, since, until, 1_000) == [since, DAY, 2 * DAY, until]


def test_edges_from_end_times_use_hourly_counts():
    end = np.array([HOUR + 5, 3 * HOUR, HOUR + 1, 3 * HOUR + 1, 9 * HOUR])
    assert partition_edges(end, HOUR, 9 * HOUR, 2) == [HOUR, 2 * HOUR, 4 * HOUR, 9 * HOUR]


def test_full_fit_uses_larger_partitions():
    hours, counts = np.arange(48), np.full(48, MAX_INCREMENT_ROWS)
    assert len(edges_from_hourly_counts(hours, counts, 0, 2 * DAY)) == 49
    assert edges_from_hourly_counts(hours, counts, 0, 2 * DAY, TrainingOptions().max_partition_rows) == [
        0,
        DAY,
        2 * DAY,
    ]  # 1.2 million a day
    assert (
        len(edges_from_hourly_counts(hours, 4 * counts, 0, 2 * DAY, TrainingOptions().max_partition_rows)) == 7
    )  # each day splits into 10, 10 and 4 hours
