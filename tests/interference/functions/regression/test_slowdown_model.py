"""Selecting the aggressors and exposures that enter a regression."""

import numpy as np

from interference.functions.regression.slowdown_model import select_aggressors, select_exposures
from tests.support.functions.victim_designs import make_design


def test_aggressors_with_the_most_overlaps_get_columns():
    assert select_aggressors(np.array([3.0, 1.0, 9.0, 2.0, 5.0]), min_overlaps=2.0, max_count=3).tolist() == [0, 2, 4]


def test_other_co_runners_are_pooled_in_a_last_column():
    exposure = [[0.25, 0.0, 0.5], [1.0, 1.0, 1.0], [0.0, 0.0, 0.0], [0.0, 0.5, 0.0], [0.0, 2.0, 1.0]]
    design = make_design(np.ones(5), exposure, end_counts=np.arange(1, 9, dtype=np.uint16))

    exposures = select_exposures(design, np.array([0, 2, 3, 4]), np.array([1]), pool_others=True)

    assert exposures.matrix.toarray().tolist() == [[0, 0.75], [0, 0], [0.5, 0], [2, 1]]
    assert exposures.with_entries(exposures.end_counts).toarray().tolist() == [[0, 3], [0, 0], [6, 0], [7, 8]]
