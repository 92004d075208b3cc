"""Test the exposure sweep against worked cases and pairwise overlaps."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from featurestore.array_types import OPEN_END
from featurestore.features.exposure import Exposure, sweep_exposure

SECOND = 1_000_000
A, B = 0, 1


def sweep_rows(runs, *, functions=2, horizon=None):
    """Sweep (node, start, end, function) with times in seconds; an end of None is open."""
    node, start, end, function = zip(*runs, strict=True) if runs else ((), (), (), ())
    ends = [OPEN_END if at is None else round(at * SECOND) for at in end]
    return sweep_exposure(
        np.array(node, np.int32),
        np.array([round(at * SECOND) for at in start], np.int64),
        np.array(ends, np.int64),
        np.array(function, np.int32),
        functions=functions,
        horizon=None if horizon is None else round(horizon * SECOND),
    )


def dense(exposure: Exposure, functions=2):
    """Rows in the order of the input."""
    table = np.zeros((len(exposure.rows), functions))
    for row, activation in enumerate(exposure.rows):
        for k in range(exposure.indptr[row], exposure.indptr[row + 1]):
            assert table[activation, exposure.indices[k]] == 0, "duplicate function in a row"
            table[activation, exposure.indices[k]] = exposure.values[k]
    return table


def brute_force(runs, functions, horizon):
    """Sum the overlaps of every pair of activations."""
    closed = [(n, s, max(s, horizon) if e is None else max(s, e), f) for n, s, e, f in runs]
    table = np.zeros((len(runs), functions))
    for i, (node, start, end, _) in enumerate(closed):
        for j, (other_node, other_start, other_end, other) in enumerate(closed):
            if i == j or node != other_node:
                continue
            if start == end:
                table[i, other] += other_start <= start < other_end
            else:
                table[i, other] += max(0, min(end, other_end) - max(start, other_start)) / (end - start)
    return table


def test_half_overlap_gives_an_exposure_of_one_half():  # E1
    assert dense(sweep_rows([(0, 0, 10, A), (0, 5, 15, B)])).tolist() == [[0, 0.5], [0.5, 0]]


def test_other_nodes_do_not_count():  # E1
    assert len(sweep_rows([(0, 0, 10, A), (1, 5, 15, B)]).values) == 0


def test_activations_of_one_function_add_up():  # E2
    exposure = sweep_rows([(0, 0, 10, A), (0, 2, 4, B), (0, 3, 8, B)])
    assert dense(exposure).tolist() == [[0, 0.7], [1, 0.5], [1, 0.2]]


def test_touching_is_no_overlap():  # E3
    assert len(sweep_rows([(0, 0, 5, A), (0, 5, 9, B)]).values) == 0


def test_zero_length_activation_counts_its_instant_and_affects_no_other():  # E4
    assert dense(sweep_rows([(0, 3, 3, A), (0, 0, 10, B)])).tolist() == [[0, 1], [0, 0]]


@pytest.mark.parametrize(("instant", "count"), [(0, 1), (9.999999, 1), (10, 0), (-1, 0)])
def test_intervals_are_half_open(instant, count):
    assert dense(sweep_rows([(0, instant, instant, A), (0, 0, 10, B)]))[0, B] == count


def test_open_activation_lasts_until_the_horizon():
    exposure = sweep_rows([(0, 10, 20, A), (0, 15, None, B), (0, 30, 40, A)], horizon=40)
    assert dense(exposure).tolist() == [[0, 0.5], [0.6, 0], [0, 1]]


def test_an_end_before_the_start_is_an_instant():
    assert dense(sweep_rows([(0, 5, 4, A), (0, 0, 10, B)])).tolist() == [[0, 1], [0, 0]]


def test_empty_input():
    exposure = sweep_rows([])
    assert (len(exposure.rows), exposure.indptr.tolist(), len(exposure.values)) == (0, [0], 0)


def test_one_long_activation_with_many_short_ones():
    """The 20,000 short activations fill half of the long one."""
    short = 20_000
    start = np.arange(short, dtype=np.int64) * 10
    exposure = sweep_exposure(
        np.zeros(short + 1, np.int32),
        np.concatenate([[0], start]),
        np.concatenate([[short * 10], start + 5]),
        np.array([A] + [B] * short, np.int32),
        functions=2,
    )
    table = dense(exposure)
    assert table[0].tolist() == [0, 0.5]
    assert (table[1:] == [1, 0]).all()


@pytest.mark.slow
@pytest.mark.parametrize("longest", [300, 3_000, 30_000])
def test_thousands_of_overlaps_are_summed_exactly(longest):
    """Starts lie both near and far from the ends, and many events have the same time."""
    rng, n = np.random.default_rng(longest), 3_000
    start, function = rng.integers(0, 4_000, n), rng.integers(0, 2, n).astype(np.int32)
    end = start + rng.integers(1, longest, n)
    together = np.maximum(np.minimum.outer(end, end) - np.maximum.outer(start, start), 0)
    np.fill_diagonal(together, 0)

    matrix = dense(sweep_exposure(np.zeros(n, np.int32), start, end, function, functions=2))

    np.testing.assert_array_equal(matrix, together @ np.eye(2)[function] / (end - start)[:, None])


def test_inconsistent_arrays_are_rejected():
    one = np.zeros(1, np.int32)
    with pytest.raises(ValueError, match="length"):
        sweep_exposure(one, np.zeros(2, np.int64), np.zeros(1, np.int64), one, functions=1)
    with pytest.raises(ValueError, match="code"):
        sweep_exposure(one, np.zeros(1, np.int64), np.zeros(1, np.int64), one, functions=0)


TIMES = st.integers(0, 30)
ACTIVATIONS = st.lists(
    st.tuples(st.integers(0, 2), TIMES, st.one_of(st.none(), st.integers(0, 45)), st.integers(0, 4)), max_size=60
)


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(runs=ACTIVATIONS, horizon=st.integers(0, 50))
def test_matches_brute_force(runs, horizon):
    matrix = dense(sweep_rows(runs, functions=5, horizon=horizon), 5)
    assert matrix == pytest.approx(brute_force(runs, 5, horizon), abs=1e-12)


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(runs=ACTIVATIONS, data=st.data())
def test_input_order_does_not_matter(runs, data):
    order = data.draw(st.permutations(range(len(runs))))
    first = dense(sweep_rows(runs, functions=5, horizon=40), 5)
    second = dense(sweep_rows([runs[i] for i in order], functions=5, horizon=40), 5)
    assert (second == first[order]).all()


@pytest.mark.slow
def test_many_functions_that_always_overlap():
    n, functions = 2_000, 200
    rng = np.random.default_rng(5)
    start = rng.integers(0, 50, n)
    end = start + rng.integers(100, 200, n)
    function = np.arange(n, dtype=np.int32) % functions
    exposure = sweep_exposure(np.zeros(n, np.int32), start, end, function, functions=functions)
    overlap = np.maximum(0, np.minimum(end[:, None], end) - np.maximum(start[:, None], start)).astype(float)
    np.fill_diagonal(overlap, 0)
    expected = (overlap / (end - start)[:, None]) @ np.eye(functions)[function]
    assert dense(exposure, functions) == pytest.approx(expected, abs=1e-9)


def test_nodes_of_unequal_size_and_unused_node_codes():
    rng = np.random.default_rng(2)
    n = 3000
    node = rng.choice(9, n, p=[0.5, 0, 0.2, 0.1, 0.05, 0.05, 0.05, 0.05, 0]).astype(np.int32)
    start = rng.integers(0, 1000, n) * SECOND
    end = start + rng.integers(0, 20, n) * SECOND
    function = rng.integers(0, 12, n).astype(np.int32)
    exposure = sweep_exposure(node, start, end, function, functions=12)
    sample = rng.integers(0, n, 50)
    place = {row: at for at, row in enumerate(exposure.rows.tolist())}
    for i in sample.tolist():
        others = (node == node[i]) & (np.arange(n) != i)
        overlap = np.minimum(end[others], end[i]) - np.maximum(start[others], start[i])
        if end[i] > start[i]:
            expected = np.bincount(function[others], np.maximum(overlap, 0), 12) / (end[i] - start[i])
            entries = slice(exposure.indptr[place[i]], exposure.indptr[place[i] + 1])
            row = np.bincount(exposure.indices[entries], exposure.values[entries], 12)
            np.testing.assert_allclose(row, expected, atol=1e-12)


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(0, 1), st.integers(0, 12), st.integers(0, 12), st.integers(0, 2)),
        min_size=1,
        max_size=25,
    )
)
def test_co_runners_at_the_end_are_counted(runs):
    """Activations that end at the same time count for each other."""
    runs = [(node, start, start + took, function) for node, start, took, function in runs]
    exposure = sweep_rows(runs, functions=3)
    for row, i in enumerate(exposure.rows.tolist()):
        node, start, end, _ = runs[i]
        others = [other for j, other in enumerate(runs) if j != i and other[0] == node]
        if end > start:
            running = [f for _, begun, ended, f in others if begun < end <= ended]
        else:
            running = [f for _, begun, ended, f in others if begun <= start < ended]
        entries = slice(exposure.indptr[row], exposure.indptr[row + 1])
        assert (
            np.bincount(exposure.indices[entries], exposure.end_counts[entries], 3).tolist()
            == np.bincount(running, minlength=3).tolist()
        )


@pytest.mark.parametrize(("functions", "size"), [(65_536, 2), (65_537, 4)])
def test_index_type_fits_the_number_of_functions(functions, size):
    first, last = 3, functions - 1
    exposure = sweep_rows([(0, 0, 10, first), (0, 5, 15, last)], functions=functions)
    assert exposure.indices.itemsize == size
    assert sorted(zip(exposure.indices.tolist(), exposure.values.tolist(), strict=True)) == [
        (first, 0.5),
        (last, 0.5),
    ]
