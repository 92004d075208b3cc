"""The correction of CPU usage on slow nodes."""

import numpy as np
import pytest

from interference.windows.load.cpu_inflation import estimate_cpu_inflation
from tests.support.window_model import (
    pod,
    service,
    to_panel,
)


def during_incident(factor):
    return np.repeat([1, factor, 1], [8, 4, 8])


def test_a_slow_node_inflates_the_pods_whose_usage_follows_it():
    slow = during_incident(2.0)
    panel = to_panel(
        service("api", "a", 0, cpu_cores=slow),
        pod("busy", "a", cpu_cores=3 * slow),
        pod("capped", "a", cpu_cores=[2] * 20),
        pod("far", "b", cpu_cores=slow),
    )
    assert estimate_cpu_inflation(panel) == pytest.approx(np.concatenate([slow, slow, np.ones(40)]), rel=1e-3)


@pytest.mark.parametrize(("other", "expected"), [(1.05, 1.05), (1.0, 1.0), (0.95, 1.0)])
def test_a_small_change_is_corrected_only_if_another_service_shares_it(other, expected):
    panel = to_panel(
        service("api", "a", 0, cpu_cores=during_incident(1.05)),
        service("web", "a", 0, cpu_cores=during_incident(other)),
    )
    assert estimate_cpu_inflation(panel)[:20] == pytest.approx(during_incident(expected))


@pytest.mark.parametrize("work", ["requests", "network_bytes_per_s"])
def test_real_work_is_no_inflation(work):
    values = {"requests": 10.0, work: 1e6 * during_incident(3)}
    assert estimate_cpu_inflation(to_panel(pod("api", "a", cpu_cores=during_incident(2), **values))) == pytest.approx(
        1
    )
