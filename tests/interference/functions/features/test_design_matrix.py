"""Test design matrices against pairwise overlaps."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from interference.functions.features.activation_arrays import Activations
from interference.functions.features.design_matrix import compute_exposure, iter_designs
from interference.functions.types import EstimatorOptions
from tests.support.functions.activation_arrays import make_activations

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
    for design in iter_designs(activations, compute_exposure(activations), EstimatorOptions()):
        rows = np.flatnonzero(activations.is_training_row & (activations.function == design.victim))
        all_rows += rows.tolist()
        np.testing.assert_array_equal(design.execution, activations.execution[rows])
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


def test_the_start_of_a_runtime_is_a_covariate_and_no_overlap():
    """f0 runs from 0 to 1,000 ms. f1 starts cold at 600 ms, is ready at 900 ms, and ends at 1,100 ms."""
    runs = make_activations([0, 600 * MS], [1000 * MS, 1100 * MS], [0, 1], [0, 0])
    runs = replace(runs, ready=np.array([0, 900 * MS]))
    warm, cold = iter_designs(runs, compute_exposure(runs), EstimatorOptions(), [0, 1])
    assert (warm.values, warm.startups) == pytest.approx((0.1, 0.3))
    assert (cold.values, cold.startups) == pytest.approx((0.5, 0.0))
