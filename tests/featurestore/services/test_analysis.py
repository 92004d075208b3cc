"""Tests of the window model on small clusters whose latency is computed from known causes."""

import pickle
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from featurestore.array_types import Floats
from featurestore.functions.estimator import Estimator
from featurestore.schemas import WINDOW_EXPLANATIONS
from featurestore.services.analysis import analyze_windows
from featurestore.services.design import build_design
from featurestore.services.estimator import WindowModel
from featurestore.services.exposure import Activity
from featurestore.services.noise import NoiseModel, Whitener, find_gaps
from featurestore.services.panel import build_panel
from featurestore.services.signals import choose_signal
from featurestore.services.types import WindowDesign, WindowFit, WindowOptions
from pipeline.schemas import WINDOWS

WINDOW_COUNT, WINDOW_S = 240, 15


def bursts(seed: int) -> Floats:
    """Return 1 in about a third of the minutes, and 0 in the others."""
    return (np.random.default_rng(seed).random(WINDOW_COUNT // 4) < 0.35).repeat(4).astype(float)


def noise(seed: int, sd: float = 0.03) -> Floats:
    return np.random.default_rng(seed).lognormal(0, sd, WINDOW_COUNT)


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
    return pa.Table.from_pandas(pd.concat(pods).reindex(columns=WINDOWS.names), WINDOWS, preserve_index=False)


def analyze(*pods: pd.DataFrame, **arguments: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the pairs of the victim `web` by aggressor, and the assessments by workload."""
    result = analyze_windows(to_table(*pods), **arguments)
    pairs = result.pairs.to_pylist()
    assessments = {row["workload"]: row for row in result.workload_assessments.to_pylist()}
    codes = {pair["note"] for pair in pairs} | {row["reason"] for row in assessments.values()}
    assert codes <= {"", *WINDOW_EXPLANATIONS}
    return {pair["aggressor"]: pair for pair in pairs if pair["victim"] == "web"}, assessments


def blamed(pairs: dict[str, Any]) -> set[str]:
    return {name for name, pair in pairs.items() if (pair["probability"] or 0) >= 0.5}


@pytest.mark.parametrize("other_nodes", ["", "b"], ids=["one replica on one node", "two replicas"])
def test_names_the_aggressor_and_clears_a_heavier_neighbour(other_nodes: str) -> None:
    replicas = [service("web", node) for node in other_nodes]
    pairs, assessments = analyze(service("web", "a", 1 + 0.5 * HOG), *replicas, *neighbours())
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
    # While the hog is busy, each of 100 requests per window loses 10 ms.
    assert hog["latency_cost_s_per_day"] == pytest.approx(HOG.mean() * 86_400 / WINDOW_S, rel=0.1)
    assert pairs["innocent"]["probability"] < 0.05
    assert assessments["web"]["replicas"] == 1 + len(replicas)


def test_names_the_resource_that_explains_the_latency() -> None:
    backup = pod("backup", "a", cpu_cores=INNOCENT, disk_bytes_per_s=5e7 * HOG)
    pairs, _ = analyze(service("web", "a", 1 + 0.3 * HOG), backup)
    assert (pairs["backup"]["resource"], round(pairs["backup"]["slowdown"], 1)) == ("disk", 0.3)


def test_steady_and_idle_neighbours_are_unknown() -> None:
    stray_io = pod("idle", "a", cpu_cores=0.001, disk_bytes_per_s=1e3 * HOG)
    pairs, _ = analyze(
        service("web", "a", 2.0), service("web", "b"), pod("steady", "a", cpu_cores=noise(5)), stray_io
    )
    assert {name: (pair["status"], pair["note"], pair["probability"]) for name, pair in pairs.items()} == {
        "steady": ("unknown", "steady_usage", None),
        "idle": ("unknown", "low_usage", None),
    }


def test_a_workload_that_is_rarely_busy_is_measured_within_its_bursts() -> None:
    rare = (np.arange(WINDOW_COUNT) % 40 < 3).astype(float)
    pairs, _ = analyze(service("web", "a", 1 + 0.6 * rare), pod("rare", "a", cpu_cores=rare))
    assert pairs["rare"]["slowdown"] == pytest.approx(0.6, abs=0.08)


def test_harm_that_reaches_other_nodes_is_reported_separately() -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.4 * HOG), service("web", "b", 1 + 0.4 * HOG), *neighbours())
    assert (pairs["hog"]["status"], blamed(pairs)) == ("shared_cause", set())
    assert pairs["hog"]["remote_slowdown"] == pytest.approx(0.4, abs=0.05)


def test_corrects_usage_that_is_reported_late() -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.5 * HOG), pod("hog", "a", cpu_cores=np.roll(HOG, 2)))
    assert pairs["hog"]["slowdown"] == pytest.approx(0.5, abs=0.08)


def test_finds_the_aggressor_when_clients_wait_for_each_response() -> None:
    factor = 1 + 0.5 * HOG
    pairs, _ = analyze(service("web", "a", factor, requests=100 / factor), *neighbours())
    assert pairs["hog"]["slowdown"] == pytest.approx(0.5, abs=0.05)


def test_a_slow_node_is_not_blamed_on_a_service_that_it_also_slows() -> None:
    factor = 1 + 0.5 * HOG
    pairs, _ = analyze(*(service(name, "a", factor, cpu_cores=0.5 * factor) for name in ("web", "cart")))
    assert (list(pairs), blamed(pairs)) == (["cart"], set())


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


def test_reports_a_backend_that_is_slow_for_several_services() -> None:
    factor = 1 + 0.4 * bursts(3)
    pairs, assessments = analyze(service("web", "a", factor), service("cart", "b", factor), *neighbours())
    assert assessments["web"]["shared_backend_slowdown"] == pytest.approx(0.4, abs=0.12)
    assert not blamed(pairs)


@pytest.mark.parametrize("call", [("web", "hog"), ("hog", "web")])
def test_callers_and_callees_are_related(call: tuple[str, str]) -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.5 * HOG), *neighbours(), calls=[call])
    assert (pairs["hog"]["status"], pairs["hog"]["probability"]) == ("related", None)


def test_cpu_pressure_replaces_latency_without_counting_own_throttling() -> None:
    waiting = (0.2 * (0.02 + 0.5 * HOG) + 0.3 * INNOCENT) * noise(4)
    web = pod("web", "a", cpu_cores=0.2, cpu_pressure=-np.expm1(-waiting), throttled_ratio=0.5 * INNOCENT)
    pairs, _ = analyze(web, *neighbours())
    assert (blamed(pairs), pairs["hog"]["signal"]) == ({"hog"}, "cpu_pressure")
    assert pairs["hog"]["slowdown"] == pytest.approx(0.5, abs=0.1)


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


def test_tolerates_counter_resets_gaps_duplicates_and_missing_usage() -> None:
    web, hog = service("web", "a", 1 + 0.5 * HOG), pod("hog", "a", cpu_cores=HOG)
    web.loc[[20, 50, 90], "latency_sum_s"] = [-300.0, 5_000.0, np.inf]
    hog.loc[[0, 1, 70, 130], "cpu_cores"] = [np.nan, np.nan, -40.0, 900.0]
    rows = pd.concat([web.drop(range(150, 180)), web.head(30), hog.drop([33, 101]), hog.head(100)])
    pairs, _ = analyze(rows.sample(frac=1, random_state=0))
    assert pairs["hog"]["probability"] >= 0.9
    assert 0.05 < pairs["hog"]["low"] < 0.5 < pairs["hog"]["high"]


def test_neighbours_that_are_always_busy_together_are_unknown() -> None:
    pairs, _ = analyze(service("web", "a", 1 + 0.5 * HOG), *(pod(name, "a", cpu_cores=HOG) for name in "xy"))
    assert [pair["note"] for pair in pairs.values()] == ["too_little_evidence"] * 2


def test_victims_can_be_fitted_in_other_processes_in_any_order() -> None:
    def map_copies(function: Callable[[Any], Any], designs: Iterable[Any]) -> list[Any]:
        function, copies = pickle.loads(pickle.dumps((function, list(designs))))
        return [pickle.loads(pickle.dumps(function(design))) for design in reversed(copies)]

    pods = [service("web", "a", 1 + 0.5 * HOG), service("cart", "a"), *neighbours()]
    assert analyze(*pods, map_victims=map_copies) == analyze(*pods)


def test_partial_fit_adds_the_neighbours_of_a_later_period() -> None:
    def design(node: str, factor: Floats) -> WindowDesign:
        hogs = (pod("hog-1", "a", cpu_cores=HOG), pod("hog-2", "b", cpu_cores=INNOCENT))
        panel = build_panel(to_table(service("web", node, factor), *hogs))
        assert panel
        signal, _ = choose_signal(panel, panel.workloads.index("web"), WindowOptions())
        assert signal
        return build_design(panel, Activity(panel), signal, WindowOptions())[0]

    model: Estimator[WindowDesign, WindowFit] = WindowModel()
    table = model.fit([design("b", 1 + 0.2 * INNOCENT)]).partial_fit([design("a", 1 + 0.6 * HOG)]).predict()
    assert table.slowdown == pytest.approx([0.6, 0.2], abs=0.06)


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
    assert whitening @ (drift + np.diag(variance)) @ whitening.T == pytest.approx(np.eye(5), abs=1e-9)
