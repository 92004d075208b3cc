"""A full fit carries over only those old statistics that are backed by data."""

import numpy as np
import pyarrow as pa
import pytest

from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats
from featurestore.functions.incremental.training_state import PartitionStats, StateHeader, TrainingState
from featurestore.training.engines.state_carry_over import extract_carried_over

NONE = np.zeros(0)
NO_CODES = np.zeros(0, np.int64)


@pytest.fixture
def no_activations():
    names, codes = pa.array([], pa.string()), np.zeros(0, np.int32)
    arrays = (names, names, names, names, (), codes, codes, codes, codes, NO_CODES, NO_CODES, NONE)
    return Activations(*arrays, np.zeros(0, bool), NO_CODES, np.zeros(0, bool))


def state_with(stats):
    """A training state of two functions whose only partition is a correction with the given statistics."""
    head = StateHeader(
        model="m",
        fitted_at=9,
        since=0,
        committed_until=5,
        code_version="1",
        hyperparameters={},
        declarations_digest="",
        names=("f", "g"),
        node_types=("t",),
        rows=0.0,
        full_fit_rows=9.0,
        drift={},
    )
    point = LinearizationPoint(
        victim=0,
        types=np.array([0]),
        log_baselines=np.zeros(1),
        columns=NO_CODES,
        slowdown=NONE,
        se_factors=NONE,
        noise=0.1,
    )
    return TrainingState(head, {0: point}, {0: stats}, partitions=[PartitionStats(5, 5, 0.0, {0: stats})])


def test_correction_without_data_is_dropped(no_activations):
    """Older training states can hold a score without information, which would imply arbitrary slowdowns."""
    correction = SufficientStats(
        types=np.array([0]), columns=np.array([1]), gram=np.zeros((3, 3)), rhs=np.array([9.0, 3.0, 0.0])
    )
    carried_over, _ = extract_carried_over(state_with(correction), no_activations, 7, 1e9)
    assert (carried_over.stats, carried_over.points) == ({}, {})


def test_statistics_with_data_are_carried_over(no_activations):
    observed = SufficientStats(
        types=np.array([0]), columns=np.array([1]), gram=np.eye(3), rhs=np.array([9.0, 3.0, 0.0]), rows=4.0
    )
    carried_over, _ = extract_carried_over(state_with(observed), no_activations, 7, 1e9)
    assert list(carried_over.stats) == [0]
