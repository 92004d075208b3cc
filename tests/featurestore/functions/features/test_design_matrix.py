"""Test design matrices against pairwise overlaps."""

from dataclasses import fields

import numpy as np
import pyarrow as pa
import pytest

from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.features.design_matrix import compute_exposure, iter_designs

N, FUNCTIONS, MS = 120, 7, 1_000
NAMES = pa.array([f"f{code}" for code in range(FUNCTIONS)])


@pytest.fixture(scope="module")
def activations():
    rng = np.random.default_rng(5)
    start = np.sort(rng.integers(0, 1000, N)) * MS
    node = rng.integers(-1, 3, N).astype(np.int32)
    return Activations(
        functions=NAMES,
        nodes=pa.array(["a", "b", "c"]),
        node_types=pa.array(["t"]),
        pods=pa.array([], pa.string()),
        versions=("",),
        function=rng.integers(0, FUNCTIONS, N).astype(np.int32),
        node=node,
        node_type=np.zeros(N, np.int32),
        pod=np.full(N, -1, np.int32),
        start=start,
        end=start + rng.integers(1, 60, N) * MS,
        execution=rng.random(N),
        cold=np.zeros(N, bool),
        version=np.zeros(N, np.int64),
        is_training_row=(node >= 0) & (np.arange(N) % 3 > 0),
    )


def test_rows_match_pairwise_overlaps(activations):
    all_rows = []
    for design, rows in iter_designs(activations, compute_exposure(activations), 0.0, include_empty=False):
        all_rows += rows.tolist()
        assert (
            rows.tolist()
            == np.flatnonzero(activations.is_training_row & (activations.function == design.victim)).tolist()
        )
        for place, row in enumerate(rows):
            overlap = np.minimum(activations.end, activations.end[row]) - np.maximum(
                activations.start, activations.start[row]
            )
            co_located = (overlap > 0) & (activations.node == activations.node[row]) & (np.arange(N) != row)
            length = activations.end[row] - activations.start[row]
            expected = np.bincount(
                activations.function[co_located], weights=overlap[co_located] / length, minlength=FUNCTIONS
            )
            entries = slice(design.indptr[place], design.indptr[place + 1])
            assert design.indices[entries].tolist() == np.flatnonzero(expected).tolist()
            np.testing.assert_allclose(design.values[entries], expected[expected > 0], rtol=1e-12)
    assert sorted(all_rows) == np.flatnonzero(activations.is_training_row).tolist()


def test_design_is_bit_identical_when_distant_activations_are_omitted(activations):
    low, high = 500 * MS, 700 * MS
    selected = activations.is_training_row & (activations.end >= low) & (activations.end < high)
    near = np.flatnonzero((activations.end >= activations.start[selected].min()) & (activations.start < high + MS))
    assert len(near) < N / 2
    subset = activations.take(near)
    subset.is_training_row[:] = selected[near]
    full = activations.take(np.arange(N))
    full.is_training_row[:] = selected
    actual = list(iter_designs(subset, compute_exposure(subset), 0.0, include_empty=False))
    expected = list(iter_designs(full, compute_exposure(full), 0.0, include_empty=False))
    assert len(actual) == len(expected) > 3
    for (design, rows), (reference, places) in zip(actual, expected, strict=True):
        assert near[rows].tolist() == places.tolist()
        for field in fields(design):
            if field.name != "concurrency":
                np.testing.assert_array_equal(getattr(design, field.name), getattr(reference, field.name))
        for field in fields(design.concurrency):
            np.testing.assert_array_equal(
                getattr(design.concurrency, field.name), getattr(reference.concurrency, field.name)
            )
