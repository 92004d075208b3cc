"""Test factorisation and grouped quantiles against NumPy's sorting functions."""

import numpy as np
import pytest

from featurestore import arrow_conversion
from featurestore.arrow_conversion import dense_rank, factorize_rows
from featurestore.numeric.quantiles import grouped_quantiles


@pytest.mark.parametrize("rows", [0, 1, 500])
def test_factorize_rows_matches_numpy_unique(rows, monkeypatch):
    monkeypatch.setattr(arrow_conversion, "CHUNK_ROWS", 64)
    rng = np.random.default_rng(rows)
    columns = [
        rng.integers(-2, 5, rows),
        rng.integers(0, 3, rows).astype(np.int32),
        rng.integers(-(2**62), 2**62, rows),
    ]
    columns[2] = columns[2][rng.integers(0, max(1, rows // 100), rows)] if rows else columns[2]
    present, code = factorize_rows(*columns)
    expected, inverse = np.unique(np.stack(columns, axis=1), axis=0, return_inverse=True)
    np.testing.assert_array_equal(present, expected)
    np.testing.assert_array_equal(code, inverse.reshape(-1))


@pytest.mark.parametrize("width", [3, 10**12])
def test_dense_rank_matches_numpy_unique(width):
    value = np.random.default_rng(0).integers(-width, width, 500)

    count, code = dense_rank(value)

    present, expected = np.unique(value, return_inverse=True)
    assert count == len(present)
    np.testing.assert_array_equal(code, expected)


def test_quantiles_leave_a_negative_group_out():
    group, value = np.array([1, -1, 0, 1, 1]), np.array([3.0, 99.0, 5.0, 1.0, 2.0])

    np.testing.assert_array_equal(grouped_quantiles(group, value, 3, (0.5,)), [[5.0], [2.0], [np.nan]])


@pytest.mark.parametrize("values", ["different", "few", "the same", "in order", "backwards"])
def test_selected_quantiles_are_those_of_sorted_values(values):
    """However the values lie: long runs of equal ones, and such as are in order, are where selections go wrong."""
    rng = np.random.default_rng(7)
    value = rng.normal(size=5_000)
    if values == "few":
        value = np.round(value)
    elif values == "the same":
        value = np.ones(5_000)
    elif values != "different":
        value = np.sort(value)[:: 1 if values == "in order" else -1]
    group = rng.integers(0, 3, 5_000)
    quantiles = grouped_quantiles(group, value, 3, (0.95, 0.0, 0.5, 1.0))
    for code in range(3):
        np.testing.assert_allclose(
            quantiles[code], np.quantile(value[group == code], (0.95, 0.0, 0.5, 1.0)), rtol=1e-15
        )


def test_a_selection_ends_among_values_that_are_not_finite():
    group = np.repeat([0, 1, 2], 5)
    value = np.array([np.inf, 1.0, np.inf, 2.0, np.inf, *[np.nan] * 5, -np.inf, 4.0, np.inf, -np.inf, 3.0])

    np.testing.assert_array_equal(grouped_quantiles(group, value, 3, (0.5,)), [[np.inf], [np.nan], [3.0]])
