"""The responses that are measured on a victim."""

import numpy as np
import pytest

from interference.windows.panel.signals import read_latency, read_pressure, read_slow_requests, select_for_fit
from interference.windows.types import WindowOptions
from tests.support.window_model import (
    pod,
    service,
    to_panel,
)


def choose(*pods, min_windows=2, **options):
    panel = to_panel(*pods)
    return select_for_fit(panel, read_latency(panel, 0), WindowOptions(min_windows=min_windows, **options))


def test_latency_is_noisier_with_fewer_requests():
    web = pod("web", "a", requests=[5.0, 10, 0, 20], latency_sum_s=10.0, cpu_cores=1.0, cpu_pressure=0.1)
    signal = choose(web, min_windows=3)
    assert (signal.name, signal.noise.tolist()) == ("latency", [1.5, 1, 0.75])
    assert np.exp(signal.response) == pytest.approx([2, 1, 0.5])
    assert choose(web, min_windows=4) is None


def test_spikes_are_dropped_but_steps_are_kept():
    signal = choose(service("web", "a", [1, 5, 1, 1.1, 5, 9, 8.9, 1]))
    assert signal.rows.tolist() == [0, 2, 3, 4, 5, 6, 7]


def test_pressure_is_the_time_running_or_waiting_per_cpu_second():
    web = pod("web", "a", cpu_cores=[0.25, 0.5, 0.75, 1e-5], cpu_pressure=[0.1, 0.1, 1.2, 0.1], io_pressure=0.5)
    signal = read_pressure(to_panel(web, pod("web", "b", cpu_cores=[1.0], cpu_pressure=0.0)), 0)
    assert np.exp(signal.response) == pytest.approx([3.4, 2.2, 3])
    assert signal.noise == pytest.approx([1.5, 1, 5 / 6])
    assert signal.measure_work(to_panel(web)).tolist() == [1, 1, 1]


@pytest.mark.parametrize(("max_rows", "kept"), [(14, 14), (12, 12), (1, 9)])
def test_the_nodes_with_most_rows_are_kept(max_rows, kept):
    pods = [service("web", str(size), np.zeros(size)) for size in (2, 3, 4, 5)]
    assert len(choose(*pods, min_windows=2, max_rows=max_rows).rows) == kept


def test_the_tail_needs_enough_slow_requests_and_rows():
    def read(slow):
        web = pod("web", "a", requests=100.0, latency_sum_s=1.0, slow_requests=slow)
        return read_slow_requests(to_panel(web), choose(web))

    assert np.exp(read([10.0] * 15 + [30]).response[-2:]) == pytest.approx([5, 7])
    assert read([10.0] * 15) is None
    assert read([6.0] * 16) is None
