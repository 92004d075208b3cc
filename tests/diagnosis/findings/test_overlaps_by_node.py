"""Test the overlap counts by node against hand calculations and a brute-force search."""

import datetime as dt

import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from diagnosis.findings.function_explanation import count_overlaps_by_node

TIME = pa.timestamp("us", tz="UTC")


def timestamp(seconds):
    return dt.datetime(2024, 5, 1, tzinfo=dt.UTC) + dt.timedelta(seconds=seconds)


def make_activations(*rows):
    """Build a table from (node, start, end) rows."""
    return pa.table(
        {
            "node": pa.array([row[0] for row in rows], pa.string()),
            "start": pa.array([timestamp(row[1]) for row in rows], TIME),
            "end": pa.array([timestamp(row[2]) for row in rows], TIME),
        }
    )


def count_overlaps(victim, aggressor, same=False):
    rows = count_overlaps_by_node(make_activations(*victim), make_activations(*aggressor), same=same)
    return [(row["node"], row["from"], row["to"], row["runs"]) for row in rows]


def test_overlaps_are_counted_by_node():
    victim = [("n1", 0, 10), ("n1", 20, 30), ("n2", 0, 10), ("n2", 12, 13), ("n2", 40, 50), ("n3", 0, 10)]
    aggressor = [("n1", 5, 6), ("n1", 7, 8), ("n1", 30, 40), ("n2", 9, 45), ("n4", 0, 100)]
    assert count_overlaps(victim, aggressor) == [
        ("n2", timestamp(0), timestamp(40), 3),
        ("n1", timestamp(0), timestamp(0), 1),
    ]


def test_activation_does_not_overlap_with_itself():
    assert count_overlaps([("n1", 0, 10)], [("n1", 0, 10)], same=True) == []
    two = [("n1", 0, 10), ("n1", 5, 7)]
    assert count_overlaps(two, two, same=True) == [("n1", timestamp(0), timestamp(5), 2)]


def test_empty_input():
    assert count_overlaps([], []) == []
    assert count_overlaps([("n1", 0, 1)], []) == []


ACTIVATIONS = st.lists(
    st.tuples(st.sampled_from(["a", "b"]), st.integers(0, 20), st.integers(0, 6)).map(
        lambda run: (run[0], run[1], run[1] + run[2])
    ),
    max_size=12,
)


@given(victim=ACTIVATIONS, aggressor=ACTIVATIONS, same=st.booleans())
def test_matches_brute_force(victim, aggressor, same):
    aggressor = victim if same else aggressor
    expected = {}
    for i, (node, start, end) in enumerate(victim):
        if any(
            node == where and begin < until and begin < end and until > start and not (same and i == j)
            for j, (where, begin, until) in enumerate(aggressor)
        ):
            expected.setdefault(node, []).append(start)
    rows = [(node, timestamp(min(starts)), timestamp(max(starts)), len(starts)) for node, starts in expected.items()]
    assert count_overlaps(victim, aggressor, same) == sorted(rows, key=lambda row: (-row[3], row[0]))
