"""The responses that are measured on a victim."""

import numpy as np
import pytest

from featurestore.services.signals import choose_signal, read_slow_requests
from featurestore.services.types import WindowOptions
from tests.support.window_model import (
    pod,
    service,
    to_panel,
)


def choose(*pods, **options):
    return choose_signal(to_panel(*pods), 0, WindowOptions(**options))


def test_latency_is_noisier_with_fewer_requests():
    web = pod("web", "a", requests=[5.0, 10, 0, 20], latency_sum_s=10.0, cpu_cores=1.0, cpu_pressure=0.1)
    signal, is_enough = choose(web, min_windows=3)
    assert (signal.name, is_enough, signal.noise.tolist()) == ("latency", True, [1.5, 1, 0.75])
    assert np.exp(signal.response) == pytest.approx([2, 1, 0.5])
    assert choose(web, min_windows=4)[0].name == "cpu_pressure"
    assert not choose(web, min_windows=5)[1]


def test_spikes_are_dropped_but_steps_are_kept():
    signal, _ = choose(service("web", "a", [1, 5, 1, 1.1, 5, 9, 8.9, 1]))
    assert signal.rows.tolist() == [0, 2, 3, 4, 5, 6, 7]


def test_pressure_is_waiting_per_cpu_second_without_own_throttling():
    waiting = np.array([0.05, 0.1 + 0.1, 0.2, 0.5])
    web = pod(
        "web", "a", cpu_cores=[0.25, 0.5, 3, 0.001], throttled_ratio=[0, 0.4, 0, 0], cpu_pressure=-np.expm1(-waiting)
    )
    signal, _ = choose(web)
    assert np.exp(signal.response) == pytest.approx([1.2] * 3)
    assert 1.5 * signal.noise == pytest.approx([1.5, 5, 0.75])
    assert signal.measure_work(to_panel(web)).tolist() == [1, 1, 1]


@pytest.mark.parametrize(("max_rows", "kept"), [(14, 14), (12, 12), (1, 9)])
def test_the_nodes_with_most_rows_are_kept(max_rows, kept):
    pods = [service("web", str(size), np.zeros(size)) for size in (2, 3, 4, 5)]
    assert len(choose(*pods, min_windows=2, max_rows=max_rows)[0].rows) == kept


def test_the_tail_needs_enough_slow_requests_and_rows():
    def read(slow):
        web = pod("web", "a", requests=100.0, latency_sum_s=1.0, slow_requests=slow)
        return read_slow_requests(to_panel(web), choose(web)[0])

    assert np.exp(read([10.0] * 15 + [30]).response[-2:]) == pytest.approx([5, 7])
    assert read([10.0] * 15) is None
    assert read([6.0] * 16) is None
