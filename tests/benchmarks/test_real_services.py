"""The comparison of arms in the trial of real services."""

import numpy as np
import pytest

from benchmarks.trial.real_services import PodRecord, measure_change


def test_change_is_the_geometric_mean_over_services_with_both_arms() -> None:
    durations = {
        ("a", "advised"): 1.0,
        ("a", "held-out"): 2.0,
        ("b", "advised"): 10.0,
        ("b", "held-out"): 80.0,
        ("c", "advised"): 500.0,
    }
    pods = [PodRecord(service, arm, "node", np.full(3, value)) for (service, arm), value in durations.items()]

    # The ratios 1/2 and 1/8 have the geometric mean 1/4. With one pod per arm, every resample is the same.
    assert measure_change(pods, np.mean) == pytest.approx((-0.75, -0.75, -0.75))
