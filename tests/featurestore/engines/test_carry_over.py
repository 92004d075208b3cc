"""What a full fit takes over from the state before."""

import numpy as np
import pyarrow as pa
import pytest

from featurestore.engines.carry_over import carry_over_prior
from featurestore.features.activations import Activations
from featurestore.model.incremental.checkpoint import Checkpoint, CheckpointHeader, PartitionStats
from featurestore.model.incremental.statistics import LinearizationPoint, SufficientStats

NONE = np.zeros(0)
NO_CODES = np.zeros(0, np.int64)


@pytest.fixture
def nobody():
    """Not a single run."""
    texts, codes = pa.array([], pa.string()), np.zeros(0, np.int32)
    given = (texts, texts, texts, texts, (), codes, codes, codes, codes, NO_CODES, NO_CODES, NONE)
    return Activations(*given, np.zeros(0, bool), NO_CODES, np.zeros(0, bool))


def state(block):
    """A state of two functions whose only step is *block*, a correction."""
    head = CheckpointHeader(
        model="m",
        made=9,
        since=0,
        closed=5,
        code_version="1",
        basis={},
        outside="",
        names=("f", "g"),
        node_types=("t",),
        rows=0.0,
        fitted=9.0,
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
    return Checkpoint(head, {0: point}, {0: block}, partitions=[PartitionStats(5, 5, 0.0, {0: block})])


def test_a_correction_without_a_day_is_not_taken_over(nobody):
    """As states held it that were stored before: a pull of its own, which would say anything at all."""
    alone = SufficientStats(
        types=np.array([0]), columns=np.array([1]), gram=np.zeros((3, 3)), rhs=np.array([9.0, 3.0, 0.0])
    )
    past, _ = carry_over_prior(state(alone), nobody, 7, 1e9)
    assert (past.stats, past.points) == ({}, {})


def test_what_days_have_evidence_of_is_taken_over(nobody):
    days = SufficientStats(
        types=np.array([0]), columns=np.array([1]), gram=np.eye(3), rhs=np.array([9.0, 3.0, 0.0]), rows=4.0
    )
    past, _ = carry_over_prior(state(days), nobody, 7, 1e9)
    assert list(past.stats) == [0]
