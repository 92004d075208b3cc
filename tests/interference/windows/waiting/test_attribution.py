"""Measured waiting is attributed to neighbours, to the pod itself and to work outside pods."""

import numpy as np
import pytest

from featurestore.numeric.queueing import has_many_idle_cpus, predict_queue_wait
from interference.windows.analysis import analyze_windows, fit_slice, pool_slices
from interference.windows.panel.signals import read_pressure
from interference.windows.types import WindowOptions
from interference.windows.waiting.attribution import fit_waiting
from tests.support.window_model import activity_of, pod, service, to_panel, to_windows

BUSY = np.tile([0.0, 0, 1, 1], 10)
OTHER = np.tile([0.0, 1], 20)
ALWAYS = np.ones(40)


def judge(*pods):
    return analyze_windows(to_windows(*pods)).pairs.to_pandas().set_index("aggressor")


def fit(*pods):
    panel = to_panel(*pods)
    signal = read_pressure(panel, panel.workloads.index("web"))
    hourly_s = fit_waiting(panel, activity_of(panel), signal, WindowOptions()).hourly_s
    return {part: seconds.sum() for part, seconds in hourly_s.items()}


def steady_pair(hog_request=0.1, **changes):
    values = {"cpu_cores": 0.1, "cpu_pressure": 0.12 * ALWAYS, "node_cpu_cores": 1.0, "cpu_request_cores": 0.1}
    return pod("web", "a", **values | changes), pod("hog", "a", cpu_cores=0.5 * ALWAYS, cpu_request_cores=hog_request)


def test_the_queue_is_close_to_erlangs_formula():
    waits = predict_queue_wait(np.array([0.75, 1.6, 1.0]), np.array([1.0, 2.0, np.nan]))
    assert waits == pytest.approx([0.75 / 0.25, 0.64 / 0.36, 0], rel=0.02)


@pytest.mark.slow
def test_a_pod_of_3m_waits_for_one_neighbour_and_not_for_a_heavier_one():
    web = pod("web", "a", cpu_cores=0.003, cpu_pressure=0.003 * (0.5 + 3 * BUSY))
    web[4]["cpu_pressure"] = 900.0
    web[9]["cpu_pressure"] = -5.0
    pairs = judge(web, pod("hog", "a", cpu_cores=BUSY), pod("innocent", "a", cpu_cores=2 * OTHER))
    assert pairs["reason"].to_dict() == {"hog": "wait_rises", "innocent": "cpu_pressure_only"}
    sizes = pairs.loc["hog", ["added_wait", "slowdown"]].tolist()
    assert sizes == pytest.approx([3, 3 / 1.5], rel=0.01)


def test_waiting_for_io_is_attributed_by_disk_usage():
    web = pod("web", "a", cpu_cores=0.1, cpu_pressure=0.1, io_pressure=0.1 * BUSY)
    pair = judge(web, pod("backup", "a", cpu_cores=OTHER, disk_bytes_per_s=2e7 * BUSY)).loc["backup"]
    assert pair[["verdict", "signal", "resource"]].tolist() == ["found", "io_pressure", "disk"]
    assert pair["slowdown"] == pytest.approx(0.5, rel=0.01)


@pytest.mark.parametrize(
    ("changes", "parts"),
    [
        ({}, {"crowding": 0.1, "unexplained": 0.02}),
        ({"throttled_ratio": 0.06}, {"crowding": 0.05, "unexplained": 0.01, "cpu_limit": 0.06}),
        ({"node_busy_ratio": 1.0}, {"crowding": 0.06, "unexplained": 0.06}),
        # The hog competes with 0.2 of its 0.5 cores, and a queue at 30 % utilisation waits 3/7 s per CPU second.
        ({"hog_request": 0.025}, {"crowding": 0.2 / 7, "unexplained": 0.12 - 0.2 / 7}),
        ({"node_cpu_cores": 32.0}, {"unexplained": 0.12}),
        ({"node_cpu_cores": np.nan, "memory_pressure": 0.3}, {"unexplained": 0.12, "memory": 0.3}),
        ({"cpu_full_pressure": 0.03}, {"crowding": 0.03, "own_threads": 0.09}),
        ({"cpu_cores": 0.005}, {"crowding": 0.12 * 0.5 / 0.505, "unexplained": 0.12 * 0.005 / 0.505}),
    ],
    ids=[
        "by usage",
        "own limit",
        "outside pods",
        "low weight",
        "idle node",
        "unknown size",
        "threads",
        "tiny requests",
    ],
)
def test_a_steady_wait_is_shared_out(changes, parts):
    totals = fit(*steady_pair(**changes))
    assert {part: seconds / 12_000 for part, seconds in totals.items() if seconds > 1} == pytest.approx(
        parts, rel=1e-4
    )


def test_a_steady_neighbour_is_found_and_more_slices_do_not_narrow_its_interval():
    part = fit_slice(to_windows(*steady_pair()))
    [once] = pool_slices([part]).pairs.to_pylist()
    [twice] = pool_slices([part, part]).pairs.to_pylist()
    assert (once["reason"], once["slowdown"]) == ("share_of_wait", pytest.approx(1 / 1.2))
    assert (twice["low"], twice["probability"]) == (pytest.approx(once["low"]), None)


def test_a_larger_share_of_the_wait_leaves_a_smaller_baseline():
    """Of 2.2 s per CPU second, the hog's share is 1 s ± 60 %. Without it, at least the CPU second remains."""
    interval = judge(*steady_pair()).loc["hog", ["low", "high"]].tolist()
    assert interval == pytest.approx([2.2 / (2.2 - 0.4) - 1, 2.2 / 1 - 1], rel=0.01)


@pytest.mark.slow
def test_waiting_keeps_a_latency_metric_from_clearing_a_pair():
    web = service("web", "a", 0 * BUSY, cpu_cores=0.1, cpu_pressure=0.01 + 0.2 * BUSY)
    pairs = judge(web, service("web", "b", 0 * BUSY), pod("hog", "a", cpu_cores=BUSY))
    assert pairs.loc["hog", "reason"] == "waiting_only"


def test_a_slice_obeys_the_options_and_gives_the_true_reason():
    windows = to_windows(*steady_pair(), pod("idle", "a", cpu_cores=1e-4, cpu_pressure=1e-4 * ALWAYS))
    workloads = fit_slice(windows, WindowOptions(window_s=600, min_windows=21)).workloads
    assert workloads["reason"].tolist() == ["no_latency_signal", "too_little_usage", "too_little_history"]


def test_a_pod_of_low_weight_that_takes_the_idle_time_does_not_hide_the_aggressor():
    noise = np.random.default_rng(0).lognormal(0, 0.1, 40)
    wait = 0.1 * (0.3 + 2 * BUSY) * noise
    pairs = judge(
        pod("web", "a", cpu_cores=0.1, cpu_pressure=wait, cpu_request_cores=0.1, node_cpu_cores=1.0),
        pod("hog", "a", cpu_cores=0.85 * BUSY, cpu_request_cores=0.3),
        pod("filler", "a", cpu_cores=0.9 - 0.85 * BUSY, cpu_request_cores=0.0),
    )
    assert pairs["verdict"].to_dict() == {"hog": "found", "filler": "unknown"}
    assert pairs.loc["hog", "added_wait"] == pytest.approx(2, rel=0.1)


def test_a_steady_pod_of_low_weight_is_not_blamed_for_a_long_wait():
    pairs = judge(*steady_pair(hog_request=0.005, cpu_cores=0.02, cpu_pressure=0.02 * ALWAYS))
    assert pairs.loc["hog", "verdict"] == "unknown"


def replicas(waits, **values):
    return [pod("web", node, cpu_cores=0.2, cpu_pressure=wait, **values) for node, wait in waits.items()]


def test_a_steady_neighbour_is_not_blamed_if_the_replicas_without_it_wait_as_long():
    web = replicas(dict.fromkeys("abc", 0.2 * ALWAYS), node_cpu_cores=2.0)
    assert judge(*web, pod("hog", "a", cpu_cores=1.4 * ALWAYS)).loc["hog", "verdict"] == "unknown"


@pytest.mark.slow
@pytest.mark.parametrize(("control_cores", "remaining_wait"), [(0.0, 0.05), (0.3, 0.05 / 4)])
def test_a_steady_neighbour_is_not_charged_with_the_wait_that_would_remain(control_cores, remaining_wait):
    """A queue with one server waits u / (1 - u), which is four times as long at 50 % utilisation as at 20 %."""
    pods = [pod("hog", "a", cpu_cores=0.6 * ALWAYS), pod("other", "b", cpu_cores=control_cores * ALWAYS)]
    for node, wait in {"a": 0.3, "b": 0.05}.items():
        pods += replicas({node: wait * ALWAYS}, cpu_full_pressure=wait, node_cpu_cores=1.0)
    assert judge(*pods).loc["hog", "slowdown"] == pytest.approx((0.2 + 0.3) / (0.2 + remaining_wait) - 1, rel=0.01)


@pytest.mark.parametrize(("hog_nodes", "cores", "verdict"), [("a", 4, "unknown"), ("abc", 15.7, "found")])
def test_waiting_on_all_nodes_at_once_is_blamed_only_on_a_neighbour_that_fills_them(hog_nodes, cores, verdict):
    web = replicas(dict.fromkeys("abc", 0.01 + 0.4 * BUSY), node_cpu_cores=16.0)
    hogs = [pod("hog", node, cpu_cores=cores * BUSY) for node in hog_nodes]
    assert judge(*web, *hogs).loc["hog", "verdict"] == verdict


def test_throttling_explains_only_as_much_waiting_as_on_a_quiet_node():
    web = replicas({"a": 0.25 * ALWAYS, "b": 0.01 * ALWAYS}, node_cpu_cores=2.0, throttled_ratio=0.25)
    totals = fit(*web, pod("hog", "a", cpu_cores=1.75 * ALWAYS))
    assert totals["cpu_limit"] == pytest.approx(2 * 0.01 * 12_000)


def test_the_waiting_of_a_starving_pod_counts():
    web = pod("web", "a", cpu_cores=0.003 - 0.0025 * BUSY, cpu_pressure=0.9 * BUSY)
    totals = fit(web, pod("hog", "a", cpu_cores=2 * BUSY))
    assert sum(totals.values()) == pytest.approx(0.45 * 12_000)


def test_a_neighbour_without_cpu_usage_is_not_called_one_too_many():
    web, _ = steady_pair()
    pairs = judge(web, pod("proxy", "a", cpu_cores=0.001, network_bytes_per_s=1e7 * BUSY))
    assert pairs.loc["proxy", "reason"] == "other_resource"


def test_another_neighbours_bursts_do_not_shrink_a_steady_slowdown():
    pods = steady_pair(cpu_pressure=0.12 + 0.5 * BUSY)
    pairs = judge(*pods, pod("job", "a", cpu_cores=0.4 * BUSY))
    assert pairs.loc["hog", "slowdown"] == pytest.approx(1 / 1.2, rel=0.02)


@pytest.mark.parametrize(
    ("busy", "cores", "expected"), [(0, 2, False), (1.9, 4, True), (4.1, 8, False), (47, 64, True), (49, 64, False)]
)
def test_many_idle_cpus(busy, cores, expected):
    assert has_many_idle_cpus(busy, cores) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({}, "wait_rises"),
        ({"node_cpu_cores": 32.0}, "idle_cpus"),
        ({"cpu_request_cores": 1.0, "cpu_limit_cores": 1.0}, "exclusive_cpus"),
        ({"cpu_request_cores": 1.0, "cpu_limit_cores": 2.0}, "wait_rises"),
        ({"cpu_request_cores": 1.5, "cpu_limit_cores": 1.5}, "wait_rises"),
        ({"cpu_request_cores": 1.0, "cpu_limit_cores": 1.0, "throttled_ratio": 0.02}, "wait_rises"),
    ],
)
def test_a_neighbour_is_accused_only_if_it_can_have_taken_the_cpu(values, reason):
    web = pod("web", "a", **{"cpu_cores": 0.5, "cpu_pressure": 0.4 * BUSY, "node_cpu_cores": 4.0} | values)
    hog = pod("hog", "a", cpu_cores=3 * BUSY)
    assert judge(web, hog).loc["hog", "reason"] == reason
    assert fit(web, hog)["crowding"] == pytest.approx(0.2 * 12_000 * (reason == "wait_rises"), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "verdict"), [("a", "suspected"), ("ab", "unknown")])
def test_a_database_that_may_have_exclusive_cpus_only_suspects_the_job_that_fills_its_node(nodes, verdict):
    settings = {"cpu_request_cores": 2.0, "cpu_limit_cores": 2.0, "node_cpu_cores": 8.0}
    database = [service("db", node, 0 * ALWAYS, cpu_cores=1.5, cpu_pressure=0.7, **settings) for node in nodes]
    job = pod("job", "a", cpu_cores=5.9 * ALWAYS, cpu_request_cores=5.0)
    assert judge(*database, job).loc["job", "verdict"] == verdict


def test_a_client_is_not_blamed_for_the_peaks_of_its_database_on_an_idle_node():
    rng = np.random.default_rng(0)
    load = np.repeat(rng.uniform(0.1, 1, 60), 4)
    cores = 0.8 * load * rng.lognormal(0, 0.1, 240)
    database = pod("db", "a", cpu_cores=cores, cpu_pressure=0.6 * load**2, node_cpu_cores=32.0)
    assert judge(database, pod("client", "a", cpu_cores=load)).loc["client", "reason"] == "idle_cpus"


@pytest.mark.slow
def test_a_weekend_with_a_short_queue_does_not_hide_a_steady_neighbour():
    def fit_day(traffic_cores):
        pods = [pod("hog", "a", cpu_cores=3.6 * ALWAYS)]
        for node, hog_cores in {"a": 3.6, "b": 0.0}.items():
            queue = predict_queue_wait(traffic_cores + hog_cores + 0.2, 8 * ALWAYS)
            pods += replicas({node: 0.2 * queue}, node_cpu_cores=8.0)
            pods += [pod(name, node, cpu_cores=traffic_cores / 6 * ALWAYS) for name in "uvwxyz"]
        return fit_slice(to_windows(*pods))

    pairs = pool_slices(2 * [fit_day(0.6)] + 5 * [fit_day(3.6)]).pairs.to_pandas()
    assert pairs.query("verdict == 'found'")["aggressor"].tolist() == ["hog"]
