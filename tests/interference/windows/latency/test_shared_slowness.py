"""Slowness that replicas, nodes and services have in common."""

import numpy as np
import pytest

from interference.windows.latency.shared_slowness import SharedSlowness
from tests.support.window_model import (
    activity_of,
    service,
    to_panel,
)


def share(*pods):
    panel = to_panel(*pods)
    residual = np.log(panel.latency_sum / panel.requests)
    residuals = {code: (panel.rows_of(code), residual[panel.rows_of(code)]) for code in range(len(panel.workloads))}
    return SharedSlowness(panel, activity_of(panel), residuals)


def test_a_node_is_as_slow_as_its_other_services_after_shrinkage():
    quiet = [0.0] * 9
    shared = share(
        service("api", "a", [0.2, *quiet]),
        *(service("web", node, [value, *quiet]) for node, value in {"a": 0.9, "b": 0.3, "c": 0.3}.items()),
    )
    assert shared.local[::10] == pytest.approx([0.2, 0.6, -0.3, -0.3])
    # The mean deviation of web is 1.2 / 30, and the prior variance is 0.01.
    slowness = 0.6 * 0.01 / (0.01 + 0.04**2 + 0.001)
    assert shared.measure_node_slowness(np.arange(2)).ravel() == pytest.approx([slowness, slowness - 0.1, 0, 0])


def test_peers_are_the_services_that_change_together_despite_an_outlier():
    backend, other = np.random.default_rng(0).normal(0, 0.1, (2, 100))
    peer = backend + 5 * (np.arange(100) == 50)
    shared = share(
        *(
            service(name, name, series)
            for name, series in zip("abcde", (backend, peer, other, -backend, backend), strict=True)
        )
    )
    assert shared.find_peers(0, excluded=[4]).ravel() == pytest.approx(peer, abs=1e-5)
