"""An aggressor with unequal or many small pods, next to a harmless neighbour that is busy at similar times."""

import numpy as np
import pytest

from interference.windows.analysis import analyze_windows
from tests.support.window_model import pod, service, to_windows

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(3)
HARMLESS = np.repeat(RNG.random(80) < 0.3, 6)
BUSY = HARMLESS & np.repeat(RNG.random(80) < 0.8, 6)
NOISE = RNG.normal(0, 0.04, (3, len(BUSY)))
HOG = pod("hog", "a", cpu_cores=7.0 * BUSY)


def replicate(rows, count):
    return [row | {"pod": str(number)} for number in range(count) for row in rows]


def spread_light_replicas(nodes, per_node):
    cores = np.full(len(BUSY), 0.02)
    return [row for node in nodes for row in replicate(pod("hog", node, cpu_cores=cores), per_node)]


SHAPES = {
    "many light replicas": lambda: HOG + spread_light_replicas("z", 50),
    "many light replicas on several nodes": lambda: HOG + spread_light_replicas("vwxyz", 10),
    "many small pods": lambda: replicate(pod("hog", "a", cpu_cores=0.35 * BUSY), 20),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_only_the_aggressor_is_found(shape):
    windows = to_windows(
        service("web", "a", NOISE[0] + np.log(1.8) * BUSY, cpu_cores=0.4),
        service("web", "b", NOISE[1], cpu_cores=0.4),
        service("web", "c", NOISE[2], cpu_cores=0.4),
        pod("harmless", "a", cpu_cores=0.1 + 0.5 * HARMLESS),
        SHAPES[shape](),
    )
    pairs = analyze_windows(windows).pairs.to_pylist()
    assert [(pair["aggressor"], pair["victim"]) for pair in pairs if pair["verdict"] == "found"] == [("hog", "web")]
    assert "too_many_neighbours" not in {pair["reason"] for pair in pairs}


@pytest.mark.parametrize(("node", "cores"), [("a", 0.0001), ("z", 0.0001), ("z", 7.0)])
def test_replicas_without_a_request_do_not_lower_the_weight_of_a_busy_pod(node, cores):
    always = np.ones(100)
    waiting = {"cpu_pressure": 0.2, "cpu_full_pressure": 0.2, "node_cpu_cores": 8.0}
    windows = to_windows(
        pod("web", "a", cpu_cores=0.4 * always, cpu_request_cores=0.1, **waiting),
        pod("hog", "a", cpu_cores=7 * always, cpu_request_cores=2.0),
        replicate(pod("hog", node, cpu_cores=cores * always, cpu_request_cores=0.0), 2),
    )
    [pair] = analyze_windows(windows).pairs.to_pylist()
    assert pair["added_wait"] == pytest.approx(0.2 / 0.4, rel=0.05)


@pytest.mark.parametrize(
    "requests", [{"cpu_request_cores": 0.03}, {"cpu_request_cores": 0.0, "memory_request_bytes": 1e6}]
)
def test_the_weights_of_small_burstable_pods_add_up(requests):
    always = np.ones(100)
    waiting = {"cpu_pressure": 0.2, "cpu_full_pressure": 0.2, "node_cpu_cores": 8.0}
    windows = to_windows(
        pod("web", "a", cpu_cores=0.4 * always, cpu_request_cores=0.08, **waiting),
        replicate(pod("hog", "a", cpu_cores=1.75 * always, **requests), 4),
    )
    [pair] = analyze_windows(windows).pairs.to_pylist()
    assert pair["added_wait"] == pytest.approx(0.2 / 0.4 / 4, rel=0.05)
