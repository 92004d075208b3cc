"""Test the naive estimate and its decomposition against hand calculations and the definition."""

from types import SimpleNamespace

import numpy as np
import pytest

from featurestore.functions.naive_estimate import decompose_naive_estimate
from featurestore.functions.types import VictimDesign


def sparse(dense):
    dense = np.asarray(dense, float)
    rows, columns = np.nonzero(dense)
    indptr = np.searchsorted(rows, np.arange(len(dense) + 1)).astype(np.int64)
    return indptr, columns.astype(np.int64), dense[rows, columns]


def compare_all(seconds, exposure, slowdown, *, base=((1.0, np.nan),), node_type=None, cold=None, victim=None):
    """Decompose the estimates of every victim, and return victim-by-aggressor matrices."""
    n, functions = len(seconds), np.shape(exposure)[1]
    victim, node_type = (
        np.zeros(n, np.int64) if column is None else np.asarray(column) for column in (victim, node_type)
    )
    cold = np.zeros(n, bool) if cold is None else np.asarray(cold)
    names = ("naive", "own", "others", "node_types", "rest", "cold_beside", "cold_without")
    square = {"alone": np.zeros(functions), **{name: np.full((functions, functions), np.nan) for name in names}}
    for code, (estimates, levels) in enumerate(zip(slowdown, base, strict=True)):
        rows = victim == code
        execution, types = np.asarray(seconds, float)[rows], node_type[rows]
        indptr, indices, values = sparse(np.asarray(exposure)[rows])
        design = VictimDesign(
            victim=code, functions=functions, execution=execution, start=np.zeros(len(types)), end=execution,
            cold=cold[rows], node=types, node_type=types, indptr=indptr, indices=indices, values=values,
        )  # fmt: skip
        result = decompose_naive_estimate(
            design, np.arange(functions), np.asarray(estimates), dict(enumerate(levels))
        )
        square["alone"][code] = result.alone
        for name in names:
            square[name][code, result.aggressor] = getattr(result, name)
    return SimpleNamespace(**square)


def test_harmless_co_runner_of_an_aggressor_is_explained_by_others():
    """b has no effect and c doubles the duration. They always run together, so b also appears at +100 %."""
    result = compare_all([1.0, 1.0, 2.0, 2.0], [[0, 0, 0], [0, 0, 0], [0, 1, 1], [0, 1, 1]], [[0.0, 0.0, 1.0]])
    assert result.naive[0, 1] == pytest.approx(1.0)
    assert result.own[0, 1] == pytest.approx(0.0)
    assert result.others[0, 1] == pytest.approx(np.log(2))
    assert result.own[0, 2] == pytest.approx(np.log(2))
    assert result.others[0, 2] == pytest.approx(0.0)
    assert result.alone[0] == 2
    assert np.isnan(result.naive[0, 0])  # never overlapped with itself


def test_node_types_and_cold_starts_are_separated_from_the_aggressor():
    """The overlaps with b are on a node type that is three times slower, and half of them are cold starts."""
    result = compare_all(
        [1.0, 1.0, 3.0, 3.3],
        [[0, 0], [0, 0], [0, 1], [0, 1]],
        [[0.0, 0.0]],
        base=((1.0, 3.0, np.nan),),
        node_type=[0, 0, 1, 1],
        cold=[False, False, False, True],
    )
    assert result.node_types[0, 1] == pytest.approx(np.log(3))
    assert result.rest[0, 1] == pytest.approx(np.log(1.1) / 2)
    assert result.naive[0, 1] == pytest.approx(3 * np.sqrt(1.1) - 1)
    assert (result.cold_beside[0, 1], result.cold_without[0, 1]) == (0.5, 0.0)


def test_parts_add_up_and_match_the_definition():
    rng = np.random.default_rng(5)
    n, functions = 300, 5
    victim = rng.integers(0, functions, n)
    exposure = np.where(rng.random((n, functions)) < 0.4, rng.uniform(0.1, 1.5, (n, functions)), 0.0)
    slowdown = rng.uniform(0, 0.8, (functions, functions))
    base = rng.uniform(0.5, 2, (functions, 3))
    node_type = rng.integers(0, 2, n)
    seconds = rng.lognormal(0, 0.4, n)
    result = compare_all(seconds, exposure, slowdown, base=base, node_type=node_type, victim=victim)
    np.testing.assert_allclose(result.own + result.others + result.node_types + result.rest, np.log1p(result.naive))
    for v, b in ((0, 1), (3, 3), (4, 2)):
        stretch = exposure * slowdown[v] / (1 + slowdown[v] * np.maximum(0, 1 - exposure))
        without = stretch.copy()
        without[:, b] = 0
        others, joint = np.log1p(without.sum(axis=1)), np.log1p(stretch.sum(axis=1))
        overlapped, separate = ((victim == v) & (exposure[:, b] > 0)), ((victim == v) & (exposure[:, b] == 0))
        assert result.naive[v, b] == pytest.approx(
            np.expm1(np.log(seconds[overlapped]).mean() - np.log(seconds[separate]).mean())
        )
        assert result.own[v, b] == pytest.approx((joint - others)[overlapped].mean())
        assert result.others[v, b] == pytest.approx(others[overlapped].mean() - others[separate].mean())


def test_invalid_durations_and_unknown_node_types_are_tolerated():
    result = compare_all(
        [1.0, 0.0, np.nan, 2.0], [[0, 0], [0, 1], [0, 1], [0, 1]], [[0.0, 0.0]], node_type=[0, 0, 0, -1]
    )
    assert result.naive[0, 1] == pytest.approx(1.0)
    assert np.isnan(result.node_types[0, 1])
    empty = compare_all(np.zeros(0), np.zeros((0, 2)), [[0.0, 0.0]])
    assert np.isnan(empty.naive).all()
