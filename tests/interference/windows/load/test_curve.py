"""The load curve, and the regression behind it."""

import numpy as np
import pytest

from interference.windows.load.curve import fit_load
from interference.windows.panel.signals import read_latency
from interference.windows.ridge import fit_ridge
from interference.windows.types import WindowOptions
from tests.support.window_model import activity_of, pod, service, to_panel

FIRST = np.tile([0.0, 0, 1, 1], 20)
SECOND = np.tile([0.0, 1], 40)


def fit(here, elsewhere=0 * FIRST, **values):
    hogs = [pod(name, "a", cpu_cores=8 * busy, node_cpu_cores=16.0) for name, busy in (("x", FIRST), ("y", SECOND))]
    panel = to_panel(service("web", "a", here, **values), service("web", "b", elsewhere), *hogs)
    return fit_load(panel, activity_of(panel), read_latency(panel, 0), WindowOptions())


def test_two_neighbours_that_only_together_fill_the_node_share_the_loss():
    load = fit(np.log(2) * FIRST * SECOND)
    # Each doubles the latency in half of its busy windows.
    assert load.slowdown == pytest.approx([0.5, 0.5], abs=0.01)
    assert load.slowness[:80] == pytest.approx(np.log(2) * FIRST * SECOND, abs=0.01)


def test_harmless_cores_get_no_part_of_the_loss():
    load = fit(np.log(1.5) * FIRST)
    assert load.slowdown == pytest.approx([0.5, 0], abs=0.01)


def test_slowness_on_all_nodes_gives_no_curve():
    assert fit(FIRST, FIRST) is None


def test_ridge_agrees_with_least_squares_and_whites_errors():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(200, 2))
    y = -x.sum(axis=1) + x[:, 0] ** 2 * rng.normal(size=200)
    result = fit_ridge(x, y, np.full(2, 1e4), np.arange(200), n_signed=1, n_removed=0)
    first = x[:, 0]
    slope = first @ y / (first @ first)
    error = np.linalg.norm(first * (y - slope * first)) / (first @ first)
    assert result.effects == pytest.approx([slope, 0])
    assert result.measure_errors(np.eye(2)) == pytest.approx([error, 0], rel=1e-4)


def test_a_neighbour_is_also_credited_with_the_cpu_time_that_it_costs_the_others():
    inflation = 1 + 0.5 * FIRST
    others = (0.15 + 0.15 * SECOND) * inflation
    load = 0.5 * FIRST + others
    panel = to_panel(
        service("web", "a", load, cpu_cores=0.01 * inflation, node_cpu_cores=1.0),
        service("web", "b", 0 * load, cpu_cores=0.01),
        pod("x", "a", cpu_cores=0.5 * FIRST),
        pod("y", "a", cpu_cores=others),
    )
    result = fit_load(panel, activity_of(panel), read_latency(panel, 0), WindowOptions())
    # x adds its own 0.5 cores, and on average 0.11 to y. Its own cores alone would give 0.65.
    assert result.slowdown[0] == pytest.approx(np.expm1(0.61), abs=0.07)
