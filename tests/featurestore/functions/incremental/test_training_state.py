"""Serialised statistics behave like the mapping from which they were packed."""

import numpy as np
import pyarrow as pa
import pytest

from featurestore.functions.incremental.statistics_types import SufficientStats
from featurestore.functions.incremental.training_state import (
    VICTIMS_PER_PART,
    PackedStats,
    PartitionStats,
    apply_partitions,
)

#: More victims than fit in one part.
VICTIMS = range(3, 3 + VICTIMS_PER_PART + 10)


def make_stats(number):
    """Return statistics for one node type and one aggressor, with values that identify the victim."""
    size = np.arange(9.0).reshape(3, 3)
    return SufficientStats(
        types=np.array([0]),
        columns=np.array([number]),
        gram=size @ size.T + np.eye(3),
        rhs=np.full(3, float(number)),
        rows=float(number),
        co_runners=np.array([number]),
        overlaps=np.array([2.0 * number]),
        activations=np.array([1.0]),
    )


@pytest.fixture(scope="module")
def original():
    return {victim: make_stats(victim) for victim in VICTIMS}


@pytest.fixture(scope="module")
def packed(original):
    return PackedStats.pack(original)


def are_equal(first, second):
    arrays = ("types", "columns", "gram", "rhs", "co_runners", "overlaps", "activations")
    return first.rows == second.rows and all(np.array_equal(getattr(first, a), getattr(second, a)) for a in arrays)


def test_victims_are_listed_in_order(packed):
    assert len(packed.parts) == 2
    assert list(packed) == list(VICTIMS)
    assert len(packed) == len(VICTIMS)
    assert not PackedStats([])


def test_every_victim_round_trips(packed, original):
    assert all(are_equal(stats, original[victim]) for victim, stats in packed.items())
    for victim in (VICTIMS[0], VICTIMS[VICTIMS_PER_PART], VICTIMS[-1]):
        assert are_equal(packed[victim], original[victim])


def test_missing_victim_raises_key_error(packed):
    assert 2 not in packed
    with pytest.raises(KeyError):
        packed[2]


def test_packed_and_unpacked_statistics_update_identically(packed, original):
    """A partition with one victim leaves the other victims unchanged."""
    day = PartitionStats(0, 1, 5.0, {VICTIMS[1]: make_stats(VICTIMS[1])})
    first, second = apply_partitions(packed, [day], 40_000.0), apply_partitions(original, [day], 40_000.0)
    assert first.keys() == second.keys()
    assert all(are_equal(first[victim], second[victim]) for victim in first)
    assert are_equal(first[VICTIMS[0]], original[VICTIMS[0]])
    assert first[VICTIMS[1]].rows == 2 * VICTIMS[1]


def test_stored_columns_keep_their_names_and_layout():
    """States in existing stores use these columns, with the Gram matrix as its lower triangle, row by row."""
    [part] = PackedStats.pack({7: make_stats(7)}).parts
    assert pa.ipc.open_stream(part).read_all().to_pylist() == [
        {
            "victim": 7,
            "types": [0],
            "columns": [7],
            "gram": [6.0, 14.0, 51.0, 23.0, 86.0, 150.0],
            "pull": [7.0, 7.0, 7.0],
            "met": [7],
            "overlaps": [14.0],
            "activations": [1.0],
            "under": [],
            "rows": 7.0,
            "version": "",
            "gap": 0.0,
            "weight": 0.0,
            "kernels": [],
        }
    ]
