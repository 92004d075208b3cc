"""Tests of the window model on small clusters whose latency is computed from known causes."""

from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from featurestore.array_types import Floats
from featurestore.schemas import WINDOW_EXPLANATIONS
from interference.windows.analysis import analyze_windows
from interference.windows.latency.noise import NoiseModel, Whitener, find_gaps
from interference.windows.panel.panel import build_panel

WINDOW_COUNT, WINDOW_S = 240, 15


def bursts(seed: int) -> Floats:
    """Return 1 in about a third of the minutes, and 0 in the others."""
    return (np.random.default_rng(seed).random(WINDOW_COUNT // 4) < 0.35).repeat(4).astype(float)


def noise(seed: int, sd: float = 0.03) -> Floats:
    return np.random.default_rng(seed).lognormal(0, sd, WINDOW_COUNT)


def blur(values: Floats) -> Floats:
    """Return what the windows show of a counter that is scraped in the middle of each, and interpolated."""
    return np.convolve(values, [0.25, 0.5, 0.25], "same")


HOG, INNOCENT = bursts(1), bursts(2)


def pod(workload: str, node: str, **measurements: Any) -> pd.DataFrame:
    time = pd.date_range("2026-01-01", periods=WINDOW_COUNT, freq=f"{WINDOW_S}s", tz="UTC")
    identity = {"workload": workload, "pod": f"{workload}-{node}", "node": node, "node_type": ""}
    return pd.DataFrame({"time": time, "seconds": WINDOW_S, **identity, **measurements})


def service(name: str, node: str, factor: Floats | float = 1.0, **measurements: Any) -> pd.DataFrame:
    """Return a pod whose requests take 20 ms times `factor`."""
    measurements = {"requests": 100.0, "cpu_cores": 0.1} | measurements
    latency = 0.02 * factor * noise(sum(f"{name}{node}".encode()))
    return pod(name, node, latency_sum_s=measurements["requests"] * latency, **measurements)


def neighbours() -> list[pd.DataFrame]:
    return [pod("hog", "a", cpu_cores=HOG), pod("innocent", "a", cpu_cores=2 * INNOCENT)]


def to_table(*pods: pd.DataFrame) -> pa.Table:
    return pa.Table.from_pandas(pd.concat(pods), preserve_index=False)


def analyze(*pods: pd.DataFrame, **arguments: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the pairs of the victim `web` by aggressor, and the assessments by workload."""
    result = analyze_windows(to_table(*pods), **arguments)
    pairs = result.pairs.to_pylist()
    assessments = {row["workload"]: row for row in result.workload_assessments.to_pylist()}
    codes = {row["reason"] for row in assessments.values()}
    assert codes <= {"", *WINDOW_EXPLANATIONS}
    return {pair["aggressor"]: pair for pair in pairs if pair["victim"] == "web"}, assessments


def blamed(pairs: dict[str, Any]) -> set[str]:
    return {name for name, pair in pairs.items() if pair["verdict"] in ("found", "suspected")}


def test_clears_the_neighbours_of_alike_replicas_without_a_joint_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("interference.windows.latency.regression._fit_jointly", None)
    pairs, _ = analyze(*(service("web", node) for node in "abcd"), *neighbours())
    assert {name for name, pair in pairs.items() if pair["probability"] <= 0.1} == {"hog", "innocent"}


@pytest.mark.parametrize("other_nodes", ["", "b"], ids=["one replica on one node", "two replicas"])
def test_names_the_aggressor_and_clears_a_heavier_neighbour(other_nodes: str) -> None:
    replicas = [service("web", node) for node in other_nodes]
    pairs, assessments = analyze(service("web", "a", 1 + 0.5 * blur(HOG)), *replicas, *neighbours())
    hog = pairs["hog"]
    assert (hog["status"], hog["resource"], hog["signal"], hog["shared_minutes"]) == (
        "observed",
        "cpu",
        "latency",
        60,
    )
    assert hog["probability"] > 0.99
    assert hog["low"] < 0.5 < hog["high"]
    assert hog["slowdown"] == pytest.approx(0.5, abs=0.05)
    assert hog["affected_share"] == pytest.approx(HOG.mean() / (1 + len(replicas)))
    assert pairs["innocent"]["probability"] < 0.05
    assert assessments["web"]["replicas"] == 1 + len(replicas)


@pytest.mark.slow
def test_names_the_resource_that_explains_the_latency() -> None:
    backup = pod("backup", "a", cpu_cores=INNOCENT, disk_bytes_per_s=5e7 * HOG)
    pairs, _ = analyze(service("web", "a", 1 + 0.3 * HOG), backup)
    assert (pairs["backup"]["resource"], round(pairs["backup"]["slowdown"], 1)) == ("disk", 0.3)


@pytest.mark.slow
def test_a_trickle_of_network_traffic_is_not_named_as_the_cause() -> None:
    job = pod("job", "a", cpu_cores=HOG * noise(3, 0.2), network_bytes_per_s=2e5 * HOG)
    assert analyze(service("web", "a", 1 + 0.3 * HOG), job)[0]["job"]["resource"] == "cpu"


@pytest.mark.slow
def test_a_steady_neighbour_of_few_replicas_is_only_suspected() -> None:
    stray_io = pod("idle", "a", cpu_cores=0.001, disk_bytes_per_s=1e3 * HOG)
    replicas = [service("web", node, 2.0 if node in "ab" else 1.0) for node in "abcdefgh"]
    pairs, _ = analyze(*replicas, *(pod("steady", node, cpu_cores=noise(5, 0.08)) for node in "ab"), stray_io)
    assert pairs["steady"]["reason"] == "levels_only"
    assert (pairs["idle"]["status"], pairs["idle"]["reason"]) == ("unknown", "low_usage")


@pytest.mark.slow
@pytest.mark.parametrize("types_differ", [False, True])
def test_many_replicas_confirm_a_steady_neighbour_unless_the_node_type_explains_it(types_differ: bool) -> None:
    slow = [service("web", node, 1.5).assign(node_type="old" * types_differ) for node in "abcde"]
    steady = [pod("steady", node, cpu_cores=noise(ord(node), 0.08)) for node in "abcde"]
    pods = [*slow, *(each.assign(node_type="old" * types_differ) for each in steady)]
    pairs, _ = analyze(*pods, *(service("web", node) for node in "fghijk"))
    if types_differ:
        assert pairs["steady"]["reason"] == "steady_usage"
    else:
        assert pairs["steady"]["reason"] == "many_nodes"
        assert pairs["steady"]["slowdown"] == pytest.approx(0.5, abs=0.08)


def test_reports_a_slow_replica_with_what_is_different_about_its_node() -> None:
    replicas = [service("web", "a", 1.6), *(service("web", node) for node in "bc")]
    [cause] = analyze_windows(to_table(*replicas, pod("steady", "a", cpu_cores=1.0))).node_causes.to_pylist()
    assert (cause["cause"], cause["node"], cause["victims"]) == ("slow_replica", "a", ["web"])
    assert cause["slowdown"] == pytest.approx(0.6, abs=0.06)
    assert "steady" in cause["detail"]


def stall_nodes() -> list[pd.DataFrame]:
    """Return services that take 1.4 times as long on the nodes a and b. Auth and tax run nowhere else."""
    stalls = {node: 1 + 0.4 * noise(ord(node), 0.3) for node in "ab"}
    placement = {"web": "abcde", "cart": "abcde", "auth": "ab", "tax": "ab"}
    return [service(name, node, stalls.get(node, 1.0)) for name, nodes in placement.items() for node in nodes]


@pytest.mark.slow
def test_nodes_on_which_several_services_are_always_slow_are_slow_nodes() -> None:
    result = analyze_windows(to_table(*stall_nodes()))
    causes = result.node_causes.to_pandas()
    assert causes[["cause", "node"]].drop_duplicates().to_numpy().tolist() == [["slow_node", "a"], ["slow_node", "b"]]
    assert causes["slowdown"].to_numpy() == pytest.approx(0.4, abs=0.04)


@pytest.mark.slow
def test_slow_replicas_on_a_busy_node_do_not_make_it_a_slow_node() -> None:
    steady = [pod("steady", node, cpu_cores=6.0, node_cpu_cores=8.0) for node in "ab"]
    causes = analyze_windows(to_table(*stall_nodes(), *steady)).node_causes
    assert set(causes["cause"].to_pylist()) == {"slow_replica"}


@pytest.mark.parametrize(("slow_parts", "is_suspect"), [([5], True), ([1, 5, 8, 9], False)])
def test_one_run_of_a_job_is_no_shared_cause_if_the_service_is_often_slow(slow_parts: Any, is_suspect: bool) -> None:
    part = np.arange(WINDOW_COUNT) // 20
    replicas = [service("web", node, 1 + 0.5 * np.isin(part, slow_parts)) for node in "abc"]
    pairs, _ = analyze(*replicas, pod("job", "a", cpu_cores=1.0 * (part == 5)))
    assert (pairs["job"]["status"] == "shared_cause", blamed(pairs)) == (is_suspect, set())


def test_a_slow_node_is_reported_instead_of_the_pods_that_need_more_cpu_time_on_it() -> None:
    """From minute 20 to 40, everything on node a takes 1.6 times as long."""
    slow = np.where((np.arange(WINDOW_COUNT) // 80) == 1, 1.6, 1.0)
    pods = [
        each
        for node, factor in (("a", slow), ("b", 1.0), ("c", 1.0))
        for each in (
            *(service(name, node, factor, cpu_cores=0.2 * factor) for name in ("web", "cart")),
            pod("consumer", node, cpu_cores=factor * noise(ord(node))),
        )
    ]
    result = analyze_windows(to_table(*pods))
    [cause] = result.node_causes.to_pylist()
    start = pd.Timestamp("2026-01-01", tz="UTC").timestamp()
    assert (cause["cause"], cause["node"], cause["periods"]) == ("slow_node", "a", [[start + 1200, start + 2400]])
    # Two services lose 12 ms on 100 requests in a third of the windows.
    loss = result.slices[0].other_loss.groupby("cause")["request_s"].sum()
    assert loss.to_dict() == pytest.approx({"slow_node": 2 * 1.2 * 80}, rel=0.1)
    assert not any((value or 0) >= 0.5 for value in result.pairs["probability"].to_pylist())


@pytest.mark.slow
def test_an_overcommitted_node_is_reported_instead_of_its_small_pods() -> None:
    usage = [0.5 + 0.3 * bursts(seed) + 0.3 * HOG for seed in range(10, 20)]
    factor = 1 + 0.25 * np.maximum(sum(usage) - 7, 0)
    small = [pod(f"small-{number}", "a", cpu_cores=cores) for number, cores in enumerate(usage)]
    pods = [*small, service("web", "a", factor), service("web", "b"), service("web", "c")]
    result = analyze_windows(to_table(*(each.assign(node_cpu_cores=10.0) for each in pods)))
    assert result.node_causes.select(["cause", "node"]).to_pylist() == [{"cause": "overcommitted_node", "node": "a"}]
    assert not any((value or 0) >= 0.5 for value in result.pairs["probability"].to_pylist())


@pytest.mark.slow
def test_a_pod_that_is_too_small_to_be_the_cause_is_not_blamed() -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.5 * HOG), pod("shipper", "a", cpu_cores=0.01 + 0.03 * HOG))
    assert (pairs["shipper"]["status"], pairs["shipper"]["reason"]) == ("unknown", "usage_too_small")


@pytest.mark.slow
def test_finds_an_aggressor_that_only_adds_slow_requests() -> None:
    slow = np.random.default_rng(0).poisson(20 * (1 + HOG)).astype(float)
    pairs, _ = analyze(service("web", "a", requests=1000.0, slow_requests=slow), *neighbours())
    assert (blamed(pairs), pairs["hog"]["slowdown"]) == ({"hog"}, pytest.approx(0, abs=0.02))
    assert pairs["hog"]["slow_request_increase"] == pytest.approx(1.0, abs=0.3)


def test_a_single_incident_with_noisy_usage_is_not_cleared() -> None:
    """Only in the second half hour, 12,000 requests take 30 ms instead of 20 ms."""
    incident = (np.arange(WINDOW_COUNT) >= 120).astype(float)
    drift = np.exp(np.random.default_rng(3).normal(0, 0.01, WINDOW_COUNT).cumsum())
    pods = [service("web", "a", (1 + 0.5 * incident) * drift), pod("job", "a", cpu_cores=incident * noise(8, 0.4))]
    pairs, _ = analyze(*pods, *neighbours())
    assert pairs["job"]["probability"] >= 0.5


@pytest.mark.slow
def test_a_workload_that_is_rarely_busy_is_measured_within_its_bursts() -> None:
    rare = (np.arange(WINDOW_COUNT) % 40 < 3).astype(float)
    pairs, _ = analyze(service("web", "a", 1 + 0.6 * blur(rare)), pod("rare", "a", cpu_cores=rare))
    assert pairs["rare"]["slowdown"] == pytest.approx(0.6, abs=0.08)
    assert pairs["rare"]["low"] < 0.6 < pairs["rare"]["high"]


def test_harm_that_reaches_other_nodes_is_reported_separately() -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.4 * HOG), service("web", "b", 1 + 0.4 * HOG), *neighbours())
    assert (pairs["hog"]["status"], blamed(pairs)) == ("shared_cause", set())
    assert pairs["hog"]["remote_slowdown"] == pytest.approx(0.4, abs=0.05)


@pytest.mark.slow
def test_aggressors_on_one_schedule_that_together_reach_all_replicas_are_suspected() -> None:
    replicas = [service("web", node, 1 + 0.4 * HOG) for node in "abcd"]
    hogs = [pod("east" if node in "ab" else "west", node, cpu_cores=HOG * noise(ord(node))) for node in "abcd"]
    pairs, _ = analyze(*replicas, *hogs, pod("innocent", "a", cpu_cores=INNOCENT))
    assert blamed(pairs) == {"east", "west"}
    assert (pairs["east"]["reason"], pairs["east"]["probability"]) == ("busy_everywhere", None)


@pytest.mark.slow
def test_workloads_on_one_schedule_share_a_cause_if_replicas_elsewhere_are_as_slow() -> None:
    replicas = [service("web", node, 1 + 0.4 * HOG) for node in "abcd"]
    pairs, _ = analyze(*replicas, *(pod(name, node, cpu_cores=HOG) for name in ("east", "west") for node in "ab"))
    assert {pair["status"] for pair in pairs.values()} == {"shared_cause"}


def test_corrects_usage_that_is_reported_late() -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.5 * HOG), pod("hog", "a", cpu_cores=np.roll(HOG, 2)))
    assert pairs["hog"]["slowdown"] == pytest.approx(0.5, abs=0.08)


@pytest.mark.slow
def test_finds_the_aggressor_when_clients_wait_for_each_response() -> None:
    factor = 1 + 0.5 * HOG
    pairs, _ = analyze(service("web", "a", factor, requests=100 / factor), *neighbours())
    assert pairs["hog"]["slowdown"] == pytest.approx(0.5, abs=0.05)


@pytest.mark.slow
def test_a_slow_node_is_not_blamed_on_a_service_that_it_also_slows() -> None:
    factor = 1 + 0.5 * HOG
    pairs, _ = analyze(*(service(name, "a", factor, cpu_cores=0.5 * factor) for name in ("web", "cart")))
    assert (list(pairs), blamed(pairs)) == (["cart"], set())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "measurements"),
    [("cpu_limit", {"throttled_ratio": 0.3 * HOG}), ("own_load", {"requests": 100 + 200 * HOG})],
)
def test_self_inflicted_slowness_is_reported_as_such(cause: str, measurements: dict[str, Floats]) -> None:
    follower = pod("follower", "a", cpu_cores=(0.3 + HOG) * noise(7, 0.2))
    pairs, assessments = analyze(service("web", "a", 1 + 0.4 * HOG, **measurements), follower)
    causes = {name: value for name, value in assessments["web"].items() if name.endswith("_slowdown") and value}
    assert causes == {f"{cause}_slowdown": pytest.approx(0.4, abs=0.06)}
    assert not blamed(pairs)


def test_a_backend_that_is_slow_for_several_services_blames_no_neighbour() -> None:
    factor = 1 + 0.4 * bursts(3)
    pairs, _ = analyze(service("web", "a", factor), service("cart", "b", factor), *neighbours())
    assert not blamed(pairs)


@pytest.mark.slow
@pytest.mark.parametrize("call", [("web", "hog"), ("hog", "web")])
def test_callers_and_callees_are_related(call: tuple[str, str]) -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.5 * HOG), *neighbours(), calls=[call])
    assert (pairs["hog"]["status"], pairs["hog"]["probability"]) == ("related", None)


def test_cpu_pressure_replaces_latency_without_counting_own_throttling() -> None:
    waiting = (0.2 * (0.02 + 0.5 * HOG) + 0.3 * INNOCENT) * noise(4)
    web = pod("web", "a", cpu_cores=0.2, cpu_pressure=waiting, throttled_ratio=0.5 * INNOCENT)
    pairs, _ = analyze(web, *neighbours())
    assert (blamed(pairs), pairs["hog"]["signal"]) == ({"hog"}, "cpu_pressure")
    assert pairs["hog"]["added_wait"] == pytest.approx(0.5, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("web", "reason"),
    [
        (pod("web", "a", cpu_cores=0.2), "no_latency_signal"),
        (pod("web", "a", cpu_cores=0.2, cpu_pressure=0.0, requests=0.0, latency_sum_s=0.0), "no_latency_signal"),
        (service("web", "a", 1 + HOG).head(10), "too_little_history"),
        (service("web", "a", 1 + HOG).assign(pod=np.arange(WINDOW_COUNT).astype(str)), "too_little_history"),
        (service("web", "b", 1 + HOG), "no_neighbours"),
    ],
    ids=["no metric", "zero pressure", "short history", "pods that live for one window", "alone"],
)
def test_insufficient_data_gives_a_reason(web: pd.DataFrame, reason: str) -> None:
    pairs, assessments = analyze(web, *neighbours())
    assert (pairs, assessments["web"]["assessed"], assessments["web"]["reason"]) == ({}, False, reason)


def test_no_windows_and_a_single_window_give_no_pairs() -> None:
    assert analyze(service("web", "a").head(0)) == ({}, {})
    assert analyze(service("web", "a").head(1))[1]["web"]["reason"] == "too_little_history"


@pytest.mark.slow
def test_tolerates_counter_resets_gaps_duplicates_and_missing_usage() -> None:
    web, hog = service("web", "a", 1 + 0.5 * HOG), pod("hog", "a", cpu_cores=HOG)
    web.loc[[20, 50, 90], "latency_sum_s"] = [-300.0, 5_000.0, np.inf]
    hog.loc[[0, 1, 70, 130], "cpu_cores"] = [np.nan, np.nan, -40.0, 900.0]
    rows = pd.concat([web.drop(range(150, 180)), web.head(30), hog.drop([33, 101]), hog.head(100)])
    pairs, _ = analyze(rows.sample(frac=1, random_state=0))
    assert pairs["hog"]["probability"] >= 0.9
    assert 0.05 < pairs["hog"]["low"] < 0.5 < pairs["hog"]["high"]


@pytest.mark.slow
def test_neighbours_that_are_always_busy_together_are_unknown() -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.5 * HOG), *(pod(name, "a", cpu_cores=HOG) for name in "xy"))
    assert [pair["reason"] for pair in pairs.values()] == ["too_little_evidence"] * 2


@pytest.mark.parametrize(("burst_windows", "window_s"), [(1, 15), (400, 300)])
def test_windows_are_summed_only_if_that_keeps_the_bursts(burst_windows: int, window_s: int) -> None:
    busy = (np.random.default_rng(0).random(6_000 // burst_windows) < 0.5).repeat(burst_windows)
    time = pd.date_range("2026-01-01", periods=len(busy), freq=f"{WINDOW_S}s", tz="UTC")
    rows = pod("hog", "a").iloc[np.zeros(len(busy), int)].assign(time=time, cpu_cores=1.0 * busy)
    panel = build_panel(to_table(rows))
    assert panel
    assert panel.window_s == window_s


def test_whitening_inverts_the_covariance_of_drift_plus_noise() -> None:
    series, window = np.array([0, 0, 0, 1, 1]), np.array([0, 1, 4, 2, 3])
    variance, model = np.array([1.0, 2.0, 0.5, 1.0, 3.0]), NoiseModel(persistence=0.8, drift_ratio=0.36)
    drift = 0.8 ** np.abs(window[:, None] - window) * (series[:, None] == series)
    whitening = Whitener(model, find_gaps(series, window), variance).apply(np.eye(5))
    covariance = drift + np.diag(variance)
    assert whitening @ covariance @ whitening.T == pytest.approx(np.eye(5), abs=1e-9)
    weights = np.arange(10.0).reshape(5, 2)
    expected = np.diag(weights.T @ covariance @ weights)
    assert Whitener(model, find_gaps(series, window), variance).measure_variance(weights) == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("exponents", [(-44, 30), (-3, 9)])
def test_absurd_numbers_of_one_service_do_not_affect_the_others(exponents: tuple[int, int]) -> None:
    requests, latency = 10 ** np.random.default_rng(0).uniform(*exponents, (2, WINDOW_COUNT))
    hostile = pod("hostile", "a", cpu_cores=0.1, requests=requests, latency_sum_s=latency)
    assert blamed(analyze(service("web", "a", 1 + 0.5 * HOG), hostile, *neighbours())[0]) == {"hog"}


def test_job_that_runs_next_to_all_replicas_at_once_is_suspected() -> None:
    replicas = [service("web", node, 1 + 0.5 * HOG) for node in "abcd"]
    runs = [pod("job", node, cpu_cores=2 * noise(ord(node), 0.08))[HOG > 0] for node in "abcd"]
    pairs, _ = analyze(*replicas, *runs)
    assert (pairs["job"]["status"], blamed(pairs)) == ("observed", {"job"})


@pytest.mark.slow
def test_screening_keeps_the_suspect_of_one_short_incident() -> None:
    incident = (np.arange(WINDOW_COUNT) // 4 == 25).astype(float)
    replicas = [service("web", node, 1 + 0.15 * incident * (node == "a")) for node in "abcd"]
    assert blamed(analyze(*replicas, pod("hog", "a", cpu_cores=incident))[0]) == {"hog"}


@pytest.mark.slow
def test_finds_a_weak_aggressor_behind_a_strong_one_among_many_neighbours() -> None:
    weak = bursts(3) * (1 - HOG)
    replicas = [service("web", "a", 1 + 2 * HOG + 0.2 * weak), *(service("web", node) for node in "bcd")]
    crowd = [pod(f"other-{number}", "abcd"[number % 4], cpu_cores=bursts(10 + number)) for number in range(30)]
    pods = [*replicas, *crowd, pod("hog", "a", cpu_cores=HOG), pod("weak", "a", cpu_cores=weak)]
    pairs, _ = analyze(*(each.assign(node_cpu_cores=64.0) for each in pods))
    assert blamed(pairs) == {"hog", "weak"}
    assert [pairs[name]["slowdown"] for name in ("hog", "weak")] == pytest.approx([2, 0.2], rel=0.2)


@pytest.mark.slow
@pytest.mark.parametrize(("heavy_slowdown", "is_found"), [(0.0, False), (0.5, True)])
def test_a_light_user_is_only_suspected_if_a_heavy_one_does_no_harm(heavy_slowdown: float, is_found: bool) -> None:
    replicas = [service("web", "a", 1 + 0.3 * HOG + heavy_slowdown * INNOCENT), service("web", "b")]
    pairs, _ = analyze(*replicas, pod("light", "a", cpu_cores=0.2 * HOG), pod("heavy", "a", cpu_cores=2 * INNOCENT))
    assert "light" in blamed(pairs)
    assert (pairs["light"]["verdict"] == "found") == is_found
    assert pairs["light"]["probability"] > 0.99


@pytest.mark.slow
def test_the_slowdown_does_not_exceed_what_the_exposed_replica_showed() -> None:
    """The replica takes 40 ms instead of 20 ms whether the hog gets half a core or a whole one."""
    hog = pod("hog", "a", cpu_cores=HOG * (0.5 + 0.5 * INNOCENT))
    pairs, _ = analyze(service("web", "a", 1 + HOG), service("web", "b", 1.5), hog)
    assert pairs["hog"]["slowdown"] == pytest.approx(1, abs=0.2)
    assert pairs["hog"]["baseline_latency_s"] == pytest.approx(0.02, rel=0.1)


@pytest.mark.slow
def test_one_short_burst_in_noisy_latency_is_too_little_to_clear_a_neighbour() -> None:
    burst = (np.arange(WINDOW_COUNT) // 4 == 30).astype(float)
    replicas = [service("web", node, noise(ord(node), 0.1)) for node in "abcd"]
    crowd = [pod(f"other-{number}", "b", cpu_cores=bursts(10 + number)) for number in range(10)]
    pairs, _ = analyze(*replicas, *crowd, pod("once", "a", cpu_cores=burst))
    assert (pairs["once"]["status"], pairs["once"]["reason"]) == ("unknown", "brief_overlap")


@pytest.mark.slow
def test_an_aggressor_that_stopped_does_not_hide_one_that_started() -> None:
    is_late = np.arange(WINDOW_COUNT) >= 120
    old, new = (1 - INNOCENT) * ~is_late, HOG * is_late
    pods = [service("web", "a", 1 + old + 0.5 * new), pod("old", "a", cpu_cores=old), pod("new", "a", cpu_cores=new)]
    pairs, _ = analyze(*pods)
    assert pairs["new"]["slowdown"] == pytest.approx(0.5, rel=0.15)


@pytest.mark.slow
def test_steady_aggressors_that_each_slow_half_of_the_replicas_are_not_cleared() -> None:
    nodes = "abcdefghijkl"
    steady = [pod(f"steady-{ord(node) % 2}", node, cpu_cores=2.0) for node in nodes]
    pairs, _ = analyze(*(service("web", node, 1.35) for node in nodes), *steady)
    assert [pair["reason"] for pair in pairs.values()] == ["steady_usage"] * 2


@pytest.mark.slow
def test_the_size_is_right_if_the_victim_also_needs_more_cpu_time() -> None:
    factor = 1 + 0.5 * HOG
    replicas = [service("web", "a", factor, cpu_cores=0.1 * factor), service("web", "b")]
    pairs, _ = analyze(*replicas, pod("hog", "a", cpu_cores=0.05 + 3 * HOG))
    assert pairs["hog"]["slowdown"] == pytest.approx(0.5, abs=0.07)


@pytest.mark.slow
@pytest.mark.parametrize("victim_nodes", ["ac", "abcd"])
def test_the_size_is_right_if_a_job_makes_the_victim_need_more_cpu_time(victim_nodes: str) -> None:
    pods = []
    for node in "abcd":
        busy = bursts(ord(node)) * (node in "ab")
        factor = 1 + 0.5 * blur(busy)
        if node in victim_nodes:
            pods.append(service("web", node, factor, cpu_cores=0.1 * factor))
        pods.append(pod("job", node, cpu_cores=3 * noise(ord(node)))[busy > 0])
    pairs, _ = analyze(*pods)
    assert pairs["job"]["slowdown"] == pytest.approx(0.5, abs=0.05)
