"""Incremental training computes new latency rows from all the activations that belong to them."""

import numpy as np
import pyarrow as pa
import pytest

from featurestore.functions.features.activation_arrays import Activations
from featurestore.training.engines import output_tables
from featurestore.training.engines.incremental import select_new_placements


def random_activations(count=600, seed=3):
    """Five functions on six nodes of three types. About a tenth have no node or are not training rows."""
    rng = np.random.default_rng(seed)
    node = rng.integers(0, 6, count).astype(np.int32)
    node[rng.random(count) < 0.1] = -1
    kind = np.where(node >= 0, node // 2, -1).astype(np.int32)
    start = np.sort(rng.integers(0, 10**9, count))
    return Activations(
        functions=pa.array([f"f{n}" for n in range(5)]),
        nodes=pa.array([f"n{n}" for n in range(6)]),
        node_types=pa.array(["a", "b", "c"]),
        pods=pa.array([], pa.string()),
        versions=("",),
        function=rng.integers(0, 5, count).astype(np.int32),
        node=node,
        node_type=kind,
        pod=np.full(count, -1, np.int32),
        start=start,
        end=start + 1000,
        execution=rng.random(count),
        cold=np.zeros(count, bool),
        version=np.zeros(count, np.int64),
        is_training_row=(node >= 0) & (rng.random(count) < 0.9),
    )


def rows_by_key(table):
    return {(row["function"], row["node_type"], row["node"]): row for row in table.to_pylist()}


@pytest.mark.parametrize(
    "select_previous",
    [
        lambda runs: np.zeros(len(runs), bool),
        lambda runs: runs.function < 3,  # two functions are new
        lambda runs: runs.node_type < 2,  # a type is new
        lambda runs: ~np.isin(runs.node, (1, 4)),  # nodes of known types are new
        lambda runs: np.ones(len(runs), bool),
    ],
)
def test_new_latency_rows_equal_those_of_a_full_computation(select_previous):
    runs = random_activations()
    previous = output_tables.build_latency_table(runs.take(np.flatnonzero(select_previous(runs))))
    selected = select_new_placements(runs, previous)
    complete, partial, before = (
        rows_by_key(output_tables.build_latency_table(runs)),
        rows_by_key(output_tables.build_latency_table(selected)),
        rows_by_key(previous),
    )
    new = complete.keys() - before.keys()
    assert new <= partial.keys()
    assert all(partial[key] == complete[key] for key in new)
    assert len(selected) < len(runs) or not before
