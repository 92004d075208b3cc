"""Irrelevant changes change no cause. ``python -m benchmarks.histories.invariance`` checks more histories."""

import pytest

from benchmarks.histories.invariance import check_history


@pytest.mark.extended
@pytest.mark.parametrize("seed", [7, 12])
def test_namespaces_and_idle_pods_change_no_cause_and_missing_metrics_add_no_culprit(seed: int) -> None:
    assert check_history(seed) == []
