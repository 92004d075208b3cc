"""Means of a step function."""

import numpy as np

from featurestore.numeric.step_function import StepFunction


def test_means_over_unsorted_intervals():
    # The value is 1 from 10 to 20, 3 until 30, and 2 until 40.
    function = StepFunction.from_intervals(np.array([10, 20]), np.array([30, 40]), np.array([1.0, 2.0]))
    start, end = np.array([[35, 0, 20, 50, 15, 0], [45, 10, 30, 60, 25, 60]])
    assert function.mean(start, end).tolist() == [1, 0, 3, 0, 2, 1]
