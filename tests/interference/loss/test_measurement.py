"""The hourly loss in exact data. A request usually takes 1 s, and a window has ten."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from featurestore.arrow_conversion import to_frame
from featurestore.records.causes import Cause
from interference.loss.activations import measure_activations
from interference.loss.attribution import KnownCause
from interference.loss.windows import measure_windows
from interference.windows.analysis import fit_slice
from interference.windows.panel.quiet_times import VictimRows, expect_quiet, remove_noise
from tests.support.window_model import pod, service, to_windows

#: Three hours, each with six busy windows.
BUSY = np.tile([0.0, 1, 1, 0], 9)
OTHER = np.tile([0.0, 0, 1, 1], 9)
ALWAYS = np.ones(36)
HOG = KnownCause(Cause.NEIGHBOUR, "web", "hog", busy_usage=2.0)


def by_hour(*values):
    return np.repeat(values, 12)


def measure(*pods, causes=(HOG,), usage=2 * BUSY):
    windows = to_windows(*pods, pod("hog", "a", cpu_cores=usage))
    return to_frame(measure_windows(windows, fit_slice(windows), causes))


def web(factor, node="a", **values):
    return service("web", node, np.log(factor), cpu_cores=0.1, **values)


def test_each_hour_has_its_own_loss_even_if_the_windows_are_repeated():
    replica = web(1 + by_hour(0.5, 0, 2) * BUSY)
    loss = measure(replica, replica, web(ALWAYS, "b"))
    expected = {"request_s": [30, 0, 120], "slowdown": [0.5, 0, 2], "affected_latency_s": [90, 60, 180]}
    expected |= {"usual_latency_s": [60] * 3, "requests": [240] * 3}
    for name, values in expected.items():
        assert loss[name].tolist() == pytest.approx(values), name
    assert loss["last_seen"].dropna().dt.strftime("%H:%M").tolist() == ["00:55", "02:55"]


def test_a_second_export_with_shifted_windows_adds_no_loss():
    replica = web(1 + BUSY)
    shifted = [row | {"time": row["time"] + 100} for row in replica]
    loss = measure(replica, shifted, web(ALWAYS, "b"))
    assert loss["request_s"].tolist() == pytest.approx([60] * 3)
    assert loss["pod_s"].tolist() == pytest.approx([7200] * 3)


def test_slowness_that_the_replicas_elsewhere_share_is_no_loss():
    loss = measure(web(1 + 2 * BUSY), web(1 + BUSY, "b"), web(1 + BUSY, "c"))
    assert loss["request_s"].tolist() == pytest.approx([60] * 3, rel=0.1)


@pytest.mark.slow
def test_a_fixed_aggressor_gets_no_part_of_another_ones_harm():
    loss = measure(web(1 + OTHER), pod("job", "a", cpu_cores=2 * OTHER), causes=[HOG, HOG._replace(aggressor="job")])
    assert loss.groupby("aggressor")["request_s"].sum().to_dict() == pytest.approx({"hog": 0, "job": 180}, rel=0.01)


@pytest.mark.slow
def test_the_slowdown_by_an_aggressor_that_is_never_idle_refers_to_its_rise():
    """At 40 % of its busy usage, a request takes 1.2 s. All of that usage adds 0.5 s, but only 0.3 s is observed."""
    activity = 0.4 + 0.6 * BUSY
    loss = measure(web(1 + 0.5 * activity), usage=2 * activity)
    assert loss["slowdown"].tolist() == pytest.approx([0.5 / 1.2] * 3)
    assert loss["request_s"].tolist() == pytest.approx([60 * 0.3] * 3)


@pytest.mark.slow
@pytest.mark.parametrize("slowdown", [1.0, 0.0])
def test_aggressors_that_are_always_busy_together_are_only_shown_harmless_together(slowdown):
    causes = [HOG, HOG._replace(aggressor="job")]
    loss = measure(web(1 + slowdown * BUSY), pod("job", "a", cpu_cores=2 * BUSY), causes=causes)
    pairs = loss.query("cause == 'neighbour'")
    could_be_harmful = pairs["slowdown"] + pairs["slowdown_error"] > 0.5
    assert could_be_harmful.tolist() == [bool(slowdown)] * 6
    assert loss["request_s"].sum() == pytest.approx(180 * slowdown, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(("others", "expected"), [([], np.nan), ([web(ALWAYS, "b")], 120)])
def test_a_steady_neighbour_needs_a_replica_elsewhere(others, expected):
    loss = measure(web(2 * ALWAYS), *others, usage=2 * ALWAYS)
    assert loss["request_s"].tolist() == pytest.approx([expected] * 3, nan_ok=True)


def test_an_hour_without_requests_loses_nothing_and_one_without_the_metric_is_unknown():
    requests = by_hour(10, 0, np.nan)
    loss = measure(pod("web", "a", requests=requests, latency_sum_s=requests * (1 + BUSY)))
    assert loss["request_s"].tolist() == pytest.approx([60, 0, np.nan], nan_ok=True)
    assert loss["is_measured"].tolist() == [True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize(("cores", "expected"), [(2.2, [720, 360, 0]), (32.0, [0, 0, 0])])
def test_a_computed_share_is_bounded_by_the_measured_waiting_and_the_nodes_load(cores, expected):
    """On average the pod waits for 20 % of the time, which is 720 s an hour."""
    wait = by_hour(0.5, 0.1, 0)
    replica = pod("web", "a", cpu_cores=0.1, cpu_pressure=wait, cpu_full_pressure=wait, node_cpu_cores=cores)
    loss = measure(replica, causes=[HOG._replace(signal="cpu_pressure")], usage=2 * ALWAYS)
    assert loss.query("aggressor == 'hog'")["wait_s"].tolist() == pytest.approx(expected)
    assert loss["wait_s"].sum() == pytest.approx(0.6 * 3600)


@pytest.mark.slow
def test_a_limit_costs_what_the_throttled_windows_lose():
    loss = measure(web(1 + OTHER, throttled_ratio=0.3 * OTHER), causes=[KnownCause(Cause.CPU_LIMIT, "web")])
    assert loss["request_s"].tolist() == pytest.approx([60] * 3)


@pytest.mark.slow
def test_a_neighbour_is_not_charged_with_the_delay_of_replicas_without_it():
    """In the last hour, a lock adds 5 s to each request. The other replica has a neighbour of its own."""
    lock = 5 * by_hour(0, 0, 1) * BUSY
    replicas = web(1 + BUSY + lock), web(1 + 0.2 * BUSY + lock, "b"), pod("other", "b", cpu_cores=2 * BUSY)
    loss = measure(*replicas, causes=[HOG, HOG._replace(aggressor="other")])
    assert loss.query("aggressor == 'hog'")["request_s"].tolist() == pytest.approx([60] * 3, rel=0.2)


@pytest.mark.parametrize(("excess", "loss"), [([5, 3, -1, 2], [5, 0, 0, 0]), ([5, 3, -1, 3], [5, 2.5, 0, 2.5])])
def test_noise_is_no_loss(excess, loss):
    assert remove_noise(np.array(excess, float), np.ones(4)).tolist() == loss


def test_the_reference_follows_the_load_but_is_not_extrapolated():
    load = np.append(np.tile([0.0, 1], 30), 5)
    rows = VictimRows(np.zeros(61, int), np.arange(61), np.zeros(61, int), 1, np.zeros(61, int))
    expected = expect_quiet(rows, 2**load, np.ones(61), load[:, None], load < 5, is_local=True)
    assert expected.total[-3:] == pytest.approx([1, 2, 2], rel=0.01)
    assert expected.variance[-1] == pytest.approx(0.04**2, rel=0.01)


def test_a_function_loses_what_its_overlapped_activations_take_longer():
    start = 300.0 * np.arange(36)
    latency = 1 + by_hour(0.5, 0, 2) * BUSY
    victim = pd.DataFrame(
        {"workload": "web", "node": "a", "start": start, "end": start + latency, "latency_s": latency}
    )
    hog = pd.DataFrame({"workload": "hog", "node": np.where(BUSY, "a", "b"), "start": start, "end": start + 9})
    model = {"sensitivity": 0.0, "pressure": 1.0, "baseline_s": 1.0, "node_share": 0.0}
    loss = measure_activations(pd.concat([victim, hog], ignore_index=True).assign(level=1.0, **model), [HOG])
    by_cause = to_frame(loss).groupby("cause")
    assert by_cause.get_group("neighbour")["request_s"].tolist() == pytest.approx([3, 0, 12])
    assert by_cause.get_group("traffic")["usual_latency_s"].tolist() == pytest.approx([12] * 3)


def test_many_small_pods_are_busy_together():
    others = [pod("hog", "a", cpu_cores=0.4 * BUSY, pod=str(number)) for number in range(19)]
    loss = measure(web(1 + BUSY), *others, usage=0.4 * BUSY)
    assert loss["request_s"].tolist() == pytest.approx([60] * 3)


def test_a_computed_share_of_waiting_is_found_next_to_shares_of_the_load():
    replica = pod("web", "a", cpu_cores=0.1 * ALWAYS, cpu_pressure=0.2, cpu_full_pressure=0.2, node_cpu_cores=2.2)
    windows = to_windows(replica, pod("hog", "a", cpu_cores=2 * ALWAYS))
    estimates = fit_slice(windows)
    shares = estimates.other_loss.query("cause == 'crowding'").assign(aggressor="job", request_s=1.0, wait_s=np.nan)
    estimates = replace(estimates, other_loss=pd.concat([estimates.other_loss, shares], ignore_index=True))
    loss = to_frame(measure_windows(windows, estimates, [HOG._replace(signal="cpu_pressure")]))
    assert loss.query("aggressor == 'hog'")["wait_s"].tolist() == pytest.approx([0.2 * 3600] * 3)
