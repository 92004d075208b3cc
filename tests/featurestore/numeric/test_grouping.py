"""Test the group operations against plain Python."""

from bisect import bisect_left, bisect_right

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from featurestore.numeric.grouping import expand_ranges, group_by_code, join_as_of, search_in_groups

PAIRS = st.lists(st.tuples(st.integers(-1, 3), st.integers(0, 8)), max_size=12)


def columns(pairs):
    return np.array(pairs, np.int64).reshape(-1, 2).T


@pytest.mark.parametrize("largest", [3, 65_535, 65_536])
def test_rows_are_grouped_in_stable_order(largest):
    order, offsets = group_by_code(np.array([largest, 0, 2, 0, largest], np.int32))
    assert order.tolist() == [1, 3, 2, 0, 4]
    assert offsets[[0, 1, 2, 3, -1]].tolist() == [0, 2, 2, 3, 5]


def test_ranges_are_concatenated():
    assert expand_ranges(np.array([7, 3, 1]), np.array([2, 0, 3])).tolist() == [7, 8, 1, 2, 3]


@given(PAIRS, PAIRS)
def test_search_matches_bisect(rows, queries):
    rows = sorted(rows)
    for side, bisect in (("left", bisect_left), ("right", bisect_right)):
        positions = search_in_groups(*columns(rows), *columns(queries), side)
        assert positions.tolist() == [bisect(rows, query) for query in queries]


@pytest.mark.slow
@given(PAIRS, PAIRS)
def test_as_of_join_finds_the_latest_row_or_else_the_earliest(rows, queries):
    def expected(group, time):
        members = sorted((row_time, row) for row, (row_group, row_time) in enumerate(rows) if row_group == group >= 0)
        earlier = [row for row_time, row in members if row_time <= time]
        return earlier[-1] if earlier else members[0][1] if members else -1

    assert join_as_of(*columns(rows), *columns(queries)).tolist() == [expected(*query) for query in queries]
