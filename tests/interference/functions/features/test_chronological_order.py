"""Test sorting activations by start time and ID."""

from itertools import pairwise

import numpy as np
import pyarrow as pa
import pytest

from interference.functions.features import activation_arrays

TIME = pa.timestamp("us", tz="UTC")


def table(start, ids, chunks=1):
    rows = pa.table({"activation_id": ids, "start": pa.array(start, pa.int64()).cast(TIME), "row": range(len(start))})
    cuts = np.linspace(0, len(start), chunks + 1).astype(int)
    return pa.concat_tables([rows.slice(a, b - a) for a, b in pairwise(cuts)])


@pytest.mark.parametrize("chunks", [1, 3])
@pytest.mark.parametrize("n_times", [3, 200, 10**15])
def test_rows_are_sorted_by_start_then_id(n_times, chunks):
    rng = np.random.default_rng(n_times)
    start = rng.integers(0, n_times, 400)
    ids = [f"{value:08x}" for value in rng.integers(0, 300, 400)]  # duplicate IDs keep their order
    ordered = activation_arrays.sort_by_start(table(start, ids, chunks))
    assert ordered["row"].to_pylist() == sorted(range(400), key=lambda row: (start[row], ids[row], row))


@pytest.mark.parametrize(("start", "ids"), [([], []), ([5], ["a"]), ([1, 2, 2, 9], ["z", "a", "b", "a"])])
def test_rows_in_order_are_not_copied(start, ids):
    records = table(start, ids)
    assert activation_arrays.chronological_order(records) is None
    assert activation_arrays.sort_by_start(records) is records
