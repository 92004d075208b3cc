"""Ordinary clusters get the true answer, however their workloads are divided into namespaces."""

import numpy as np
import pytest

from diagnosis.incidents.procedure import find_incidents
from interference.windows.analysis import analyze_windows
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.incident_nodes import GIB, PRESSURES, SketchedNode
from tests.support.window_model import pod, service, to_windows

pytestmark = pytest.mark.slow

BURST = slice(80, 100)
WEB = "shop/deployment/web"
HOG = "batch/deployment/hog"


def estimate_slowdown(rows: list, aggressor: str = HOG) -> float:
    pairs = analyze_windows(to_windows(*rows)).pairs.to_pylist()
    [pair] = [each for each in pairs if (each["victim"], each["aggressor"]) == (WEB, aggressor)]
    assert pair["verdict"] == "found"
    return pair["slowdown"]


def run_web(rng: np.random.Generator, slowdown: np.ndarray, **columns) -> list:
    """Return three replicas, of which the one on node a has the slowdown."""
    noise = {node: rng.normal(0, 0.03, len(slowdown)) for node in "abc"}
    noise["a"] += np.log1p(slowdown)
    return [service(WEB, node, latency, **{"cpu_cores": 0.2, **columns}) for node, latency in noise.items()]


@pytest.mark.parametrize(("late", "burst", "averaged"), [(2, 4, 1), (0, 8, 4)], ids=["30 s late", "rate over 1 min"])
def test_late_usage_hides_no_aggressor(late: int, burst: int, averaged: int) -> None:
    rng = np.random.default_rng(0)
    busy = (rng.random(480 // burst) < 0.35).repeat(burst).astype(float)
    reported = np.convolve(np.roll(busy, late), np.ones(averaged) / averaged)[:480]
    rows = [pod(HOG, "a", seconds=15, cpu_cores=2 * reported), *run_web(rng, 0.5 * busy, seconds=15)]
    assert estimate_slowdown(rows) == pytest.approx(0.5, rel=0.25)


@pytest.mark.parametrize(("aggressor", "missing_share"), [(HOG, 0.3), ("shop/deployment/hog", 0.0)])
def test_a_bursting_service_is_found_despite_gaps_in_its_usage(aggressor: str, missing_share: float) -> None:
    rng = np.random.default_rng(0)
    busy = (rng.random(96) < 0.35).repeat(3).astype(float)
    scraped = np.where(np.arange(288) % 72 >= 72 * (1 - missing_share), np.nan, 1.0)
    hog = service(aggressor, "a", rng.normal(0, 0.03, 288), cpu_cores=(0.05 + 2 * busy) * scraped)
    on_a = service(WEB, "a", rng.normal(0, 0.03, 288) + np.log1p(0.5 * busy), cpu_cores=0.2 * scraped)
    elsewhere = run_web(rng, busy)[1:]
    assert estimate_slowdown([hog, on_a, *elsewhere], aggressor) == pytest.approx(0.5, rel=0.25)


def slow_down_node(is_slow: np.ndarray, bystander: str) -> list[tuple[str, str]]:
    """Make node a 60 % slower, check that no pod is accused, and return the causes of the nodes.

    The bystander is a DNS server that mostly waits and is only 8 % slower, or a worker that always uses one core.
    """
    rng = np.random.default_rng(0)
    rows = []
    for node in "abcd":
        factor = 1 + 0.6 * is_slow * (node == "a")

        def use(cores: np.ndarray | float) -> dict:
            return {"cpu_cores": cores * rng.lognormal(0, 0.03, 288), "node_cpu_cores": 16.0}

        for number in range(5):
            latency = np.log(factor) + rng.normal(0, 0.03, 288)
            rows.append(service(f"shop/deployment/s{number}", node, latency, **use(0.5 * factor)))
        rows.append(pod("shop/deployment/consumer", node, **use(2 * factor)))
        if bystander.endswith("dns"):
            latency = 0.08 * (factor > 1) + rng.normal(0, 0.03, 288)
            rows.append(service(bystander, node, latency, **use(0.05 * factor)))
        else:
            rows.append(pod(bystander, node, **use(1.0)))
    result = analyze_windows(to_windows(*rows))
    assert "found" not in result.pairs["verdict"].to_pylist()
    return sorted({(each["cause"], each["node"]) for each in result.node_causes.to_pylist()})


@pytest.mark.parametrize("bystander", ["kube-system/daemonset/dns", "batch/deployment/worker"])
def test_one_bystander_does_not_hide_a_slow_node(bystander: str) -> None:
    assert slow_down_node(np.isin(np.arange(288) // 12, [4, 11, 19]), bystander) == [("slow_node", "a")]


def test_brief_slowness_of_a_node_accuses_nobody() -> None:
    is_slow = (np.arange(288) % 3 == 0) & (np.random.default_rng(1).random(288) < 0.4)
    slow_down_node(is_slow, "batch/deployment/worker")


def list_causes(node: SketchedNode, without: tuple[P, ...] = ()) -> list[str]:
    """Return the cause of each incident, followed by its culprits."""
    incidents = find_incidents(node.build(without))
    return [" ".join([each.cause, *(one.workload.split("/")[2] for one in each.culprits)]) for each in incidents]


def add_victim(
    node: SketchedNode, name: str, cores: float, cost: float = 1.0, traffic: float = 1.0, steps: slice = BURST
) -> None:
    """Add a service that waits for a CPU, while its CPU time per request and its traffic rise by two factors."""
    victim = node.add(name)
    victim[P.CPU][:] = cores
    victim[P.CPU][steps] *= cost * traffic
    victim[P.REQUESTS][steps] *= traffic
    victim[P.REQUEST_TIME][steps] *= 3 * traffic
    victim[P.CPU_WAIT][steps] = 0.4


@pytest.mark.parametrize("namespace", ["shop", "kube-system"])
def test_tiny_services_with_more_requests_do_not_hide_a_slow_node(namespace: str) -> None:
    node = SketchedNode()
    for number, cores in enumerate([2.6, 0.5, 0.5, 0.5]):
        add_victim(node, f"shop/deployment/s{number}", cores, cost=1.9)
    for number in range(2):
        add_victim(node, f"{namespace}/deployment/tiny{number}", 0.01, cost=1.9, traffic=1.15)
    assert list_causes(node) == ["node"]


@pytest.mark.parametrize("namespaces", [("shop", "shop"), ("kube-system", "monitoring")])
def test_tiny_services_do_not_turn_a_traffic_peak_into_a_slow_node(namespaces: tuple[str, str]) -> None:
    node = SketchedNode()
    for number, cores in enumerate([1.2, 1.1, 0.9, 0.8]):
        add_victim(node, f"shop/deployment/s{number}", cores, traffic=1.9)
    for number, namespace in enumerate(namespaces):
        add_victim(node, f"{namespace}/deployment/tiny{number}", 0.01, cost=1.15)
    assert list_causes(node) == ["crowding"]


@pytest.mark.parametrize("namespace", ["batch", "shop"])
def test_a_job_is_no_culprit_if_ten_of_twelve_services_are_well(namespace: str) -> None:
    node = SketchedNode()
    for name in ("ledger", "invoices"):
        node.add(f"billing/deployment/{name}")[P.REQUEST_TIME][BURST] *= 3
    for number in range(10):
        node.add(f"shop/deployment/healthy{number}")
    node.add(f"{namespace}/job/report", is_service=False)[P.CPU][BURST] = 4.6
    assert list_causes(node, PRESSURES) == ["unknown"]


@pytest.mark.parametrize("namespace", ["batch", "shop"])
def test_a_killed_pod_is_no_culprit_for_its_restart(namespace: str) -> None:
    node = SketchedNode()
    web = node.add(WEB)
    node.add(f"{namespace}/deployment/hog", is_service=False)[P.RSS][78:84] = 29.7 * GIB
    node.end(web, 82)
    web[P.CPU][84:87] = 7.5
    add_victim(node, "kube-system/deployment/dns", 0.1, steps=slice(84, 87))
    causes = list_causes(node)
    assert "neighbour hog" in causes
    assert "neighbour web" not in causes


@pytest.mark.parametrize("namespace", ["data", "shop"])
def test_each_victim_is_explained_by_the_minutes_of_its_own_harm(namespace: str) -> None:
    node = SketchedNode(n_steps=200)
    add_victim(node, WEB, 0.02)
    node.add(f"{namespace}/deployment/worker", is_service=False)[P.CPU_WAIT][50:180] = 0.5
    node.add(HOG, is_service=False)[P.CPU][BURST] = 7.0
    backup = node.add("batch/deployment/backup", is_service=False)
    backup[P.CPU][50:180] = 7.5
    backup[P.CPU][BURST] = 0.5
    # The backup pauses during the burst, so only the hog is a culprit of those minutes.
    assert list_causes(node) == ["neighbour backup", "neighbour hog", "neighbour backup"]
    has_web = [WEB in {each.workload for each in incident.victims} for incident in find_incidents(node.build())]
    assert has_web == [False, True, False]
