"""Test requests, work periods and the exposure between requests against worked cases."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from featurestore.features.exposure import to_matrix
from interference.functions.features.design_matrix import compute_work_exposure, iter_work_designs
from interference.functions.features.lineage import build_lineage
from interference.functions.types import EstimatorOptions
from tests.support.functions.activation_arrays import make_activations

SECOND = 1_000_000
SEQUENCE = -1


def build(*rows):
    """Each row has an ID, a parent, a function code, and the start and end in seconds. All run on one node."""
    ids, parents, *numbers = zip(*rows, strict=True)
    is_composite = np.equal(numbers[0], SEQUENCE)
    records = pa.table({"activation_id": ids, "parent_id": parents, "composite": is_composite})
    function, start, end = np.array(numbers)[:, ~is_composite]
    activations = make_activations(start * SECOND, end * SECOND, function, np.zeros(len(start)))
    activations = replace(activations, execution=1.0 * (end - start))
    return activations, build_lineage(records, activations)


#: The caller works from 0 to 2 s and from 8 to 10 s. The stranger runs the same function as the first branch.
FAN_OUT = (
    ("caller", None, 0, 0, 10),
    ("b1", "caller", 1, 2, 8),
    ("b2", "caller", 2, 3, 7),
    ("stranger", None, 1, 5, 9),
)


def test_only_work_on_different_requests_counts_as_exposure():
    exposure = compute_work_exposure(*build(*FAN_OUT))
    matrix = to_matrix(exposure, (4, 3)).toarray()
    expected = [[0, 1 / 4, 0], [0, 3 / 6, 0], [0, 2 / 4, 0], [1 / 4, 3 / 4, 2 / 4]]
    assert matrix.real == pytest.approx(np.array(expected))
    assert matrix.imag[:, 1].tolist() == [0, 1, 1, 0]
    assert exposure.meets_own_request.tolist() == [False, True, True, False]


def test_a_callers_design_omits_its_wait_and_its_callees():
    activations, lineage = build(*FAN_OUT)
    sizes = lineage.mean_of_relatives(activations.function, np.array([1.0, 2.0, np.nan, 8.0]))
    np.testing.assert_equal(sizes, [2.0, 1.0, 1.5, np.nan])
    options = EstimatorOptions(column_overlaps=0.0, placebo_overlaps=0.0)
    design = next(
        iter_work_designs(activations, compute_work_exposure(activations, lineage), options, lineage, sizes)
    )
    assert design.work_share[:3].tolist() == [0.4, 1, 1]
    assert design.execution.tolist() == [4.0]
    assert design.concurrency.total == pytest.approx([1.4])


def test_a_caller_waits_for_the_steps_of_a_sequence():
    _, lineage = build(("a", None, 0, 0, 10), ("s", "a", SEQUENCE, 1, 9), ("b", "s", 1, 1, 4), ("c", "s", 2, 5, 9))
    assert (lineage.work_time() / SECOND).tolist() == [3, 3, 4]


def test_a_parent_does_not_wait_for_children_that_often_outlast_it():
    _, lineage = build(("a", None, 0, 0, 5), ("b", "a", 1, 1, 3), ("c", None, 0, 10, 15), ("d", "c", 1, 11, 17))
    assert (lineage.work_time() / SECOND).tolist() == [5, 2, 5, 6]


def test_cycles_and_missing_parents_still_connect_activations():
    activations, lineage = build(
        ("a", "b", 0, 0, 1), ("b", "a", 1, 2, 3), ("c", "lost", 2, 4, 5), ("d", "lost", 2, 4, 5), ("e", "e", 3, 6, 7)
    )
    assert lineage.linked_functions(activations.function) == {(0, 1), (1, 0), (2, 2)}
    assert (lineage.work_time() == SECOND).all()
