"""Cleaning and summing the stored windows."""

import numpy as np
import pytest

from featurestore.numeric.latency import is_plausible_latency
from tests.support.window_model import pod, service, to_panel


def test_counts_are_summed_and_rates_averaged():
    web = pod(
        "web",
        "a",
        requests=[300.0, 900, 600],
        latency_sum_s=[3.0, 6, -1],
        slow_requests=[1.0, 2, 4],
        cpu_cores=[1.0, np.nan, 3],
        throttled_ratio=[0.2, 0.4, 7],
    )
    panel = to_panel(web, pod("x", "b", cpu_cores=[0.001] * 4, node_cpu_cores=8.0, node_type="big"), window_s=600)
    assert panel.requests.tolist() == [1200, 0, 0, 0]
    assert panel.latency_sum.tolist() == [9, 0, 0, 0]
    assert panel.slow_requests.tolist() == [3, 0, 0, 0]
    assert panel.presence.tolist() == [1, 0.5, 1, 1]
    assert panel.request_rate[:2].tolist() == [2, 2]
    assert panel.usage[:2, 0].tolist() == [1, 3]
    assert panel.throttled[:2] == pytest.approx([0.3, 1])
    assert panel.busy_usage[:, 0] == pytest.approx([2.8, 0])
    assert (panel.total_requests.tolist(), panel.total_latency.tolist()) == ([1200, 0], [9, 0])
    assert (panel.window_start.tolist(), panel.hours.tolist()) == ([0, 600], [0])
    assert (panel.node_types, panel.node_cores[1]) == (["", "big"], 8)


def test_missed_scrapes_are_filled_and_long_gaps_shortened():
    panel = to_panel(*(service("web", "a", [0], first=first, cpu_cores=first) for first in (0, 3, 3, 7, 900)))
    assert panel.window.tolist() == [0, 1, 2, 3, 7, 107]
    assert panel.usage[:, 0].tolist() == [0, 0, 0, 3, 7, 900]
    assert panel.requests.tolist() == [10, 0, 0, 10, 10, 10]


@pytest.mark.parametrize(
    "fault", [{"node": ""}, {"node": None}, {"pod": None}, {"workload": None}, {"seconds": 0}, {"time": None}]
)
def test_rows_without_identity_or_period_are_dropped(fault):
    first, second = service("web", "a", [0, 0])
    assert len(to_panel([first, second | fault]).pod) == 1


def test_implausible_latency():
    flags = is_plausible_latency(np.array([1, 0, 1e10, 1, 1]), np.array([1, 1, 1, 0, 1e16]))
    assert flags.tolist() == [True, False, False, False, False]


@pytest.mark.parametrize(("windows", "warm_up_s", "ignored"), [(10, 285, 1), (40, 600, 2)])
def test_only_a_new_pod_warms_up(windows, warm_up_s, ignored):
    panel = to_panel(
        service("new", "a", np.zeros(windows), first=5),
        service("old", "a", [0] * 9, first=1),
        service("old", "b", [0] * 9, first=4),
    )
    assert np.flatnonzero(panel.requests == 0).tolist() == list(range(ignored))
    assert panel.warm_up[2] == pytest.approx(np.exp(-750 / warm_up_s))


def test_the_busy_usage_of_a_rarely_busy_workload_is_that_of_its_bursts():
    assert to_panel(pod("job", "a", cpu_cores=[0.1] * 97 + [2, 3, 4])).busy_usage[0, 0] == pytest.approx(3.8)


def test_window_length_ignores_rare_lengths_and_is_at_least_ten_seconds():
    short = pod("a", "a", seconds=4, cpu_cores=np.ones(100))
    assert to_panel(short, pod("b", "a", seconds=60, cpu_cores=[1])).window_s == 12
    assert to_panel(short, pod("b", "a", seconds=60, cpu_cores=[1, 1])).window_s == 60


@pytest.mark.parametrize(("pods", "windows", "expected"), [(4, 5, 1), (12, 5, 3), (12, 4, 1)])
def test_the_pods_on_a_node_count_as_at_most_four_busy_ones(pods, windows, expected):
    jobs = [pod("job", node, cpu_cores=np.ones(windows), pod=str(number)) for number in range(pods) for node in "ab"]
    assert to_panel(*jobs, pod("web", "a", cpu_cores=np.ones(400))).busy_usage[0, 0] == expected


@pytest.mark.parametrize(
    ("delay", "effect", "corrected"), [(2, 0.5, 2), (-1, 0.5, -1), (1.5, 0.5, 1.5), (0.2, 0.5, 0), (2, 0, 0)]
)
def test_only_a_clear_delay_of_the_usage_is_corrected(delay, effect, corrected):
    rng = np.random.default_rng(0)
    time = np.arange(200.0)
    busy = rng.random(40).repeat(5)
    clock = {"first": 1000, "seconds": 30, "throttled_ratio": time / 200}
    hog = pod("hog", "a", cpu_cores=np.interp(time - delay, time, busy), **clock)
    web = service("web", "a", effect * busy + rng.normal(0, 0.02, 200), **clock)
    expected = np.tile(np.clip(time + corrected, 0, 199), 2)
    assert 200 * to_panel(hog, web).throttled == pytest.approx(expected, abs=0.05)
