"""Test the held-out accuracy of the dominant resource on fits with a known result."""

import numpy as np
import pytest

from benchmarks.interference.dominant_resource import cross_validate_classifier
from featurestore.functions.types import VictimFit
from featurestore.profiles.function_profiles import RESOURCES

LABELS = np.repeat(np.array(RESOURCES), 10)


def make_fit(victim: int, slowdown: np.ndarray) -> VictimFit:
    empty = np.zeros(0)
    zeros = np.zeros(len(LABELS))
    return VictimFit(
        victim=victim,
        rows=100,
        reason="",
        slowdown=slowdown,
        se=np.where(np.isfinite(slowdown), 0.01, np.nan),
        placebo=zeros,
        placebo_se=zeros,
        effective_overlaps=zeros,
        activations=zeros.astype(np.int64),
        columns=empty.astype(np.int64),
        log_slowdown=empty,
        precision=np.zeros((0, 0)),
        inflation=empty,
    )


def test_separable_classes_are_predicted_perfectly_and_beat_the_majority_class():
    """With four equal classes, a constant prediction has precision 1/4 and recall 1 in one class only."""
    slowdowns = np.where(LABELS[:, None] == LABELS, 1.0, 0.0)
    slowdowns[0, 1:5] = np.nan  # These pairs never overlapped.
    scores, majority = cross_validate_classifier(
        [[make_fit(victim, row) for victim, row in enumerate(slowdowns)]], [LABELS]
    )
    assert scores == [1.0]
    assert majority == [pytest.approx(2 * 0.25 / 1.25 / 4)]
