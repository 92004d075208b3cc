"""Shortages without a calm start, or in which little grew. The node has 8 cores and 32 GiB."""

import numpy as np
import pytest

from diagnosis.incidents.procedure import find_incidents
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.incident_nodes import GIB, PRESSURES, SketchedNode, SketchedPod


def add_worker(node: SketchedNode, name: str, cores: float, request: float) -> SketchedPod:
    pod = node.add(f"batch/deployment/{name}", is_service=False)
    pod.record = pod.record._replace(cpu_request=request)
    pod[P.CPU][:] = cores
    return pod


def sketch(wait: P | None = P.CPU_WAIT) -> SketchedNode:
    """Return a node with two services that take 120 ms, and wait for 40 % of the time."""
    node = SketchedNode()
    for name in ("web", "cart"):
        pod = node.add(f"shop/deployment/{name}")
        pod[P.REQUEST_TIME] *= 3
        if wait:
            pod[wait][:] = 0.4
    return node


def explain(node: SketchedNode, *without: P) -> list[str]:
    """Return each incident's cause, its culprits, and its suspects with a question mark."""
    words = []
    for incident in find_incidents(node.build(without)):
        names = [each.workload for each in incident.culprits] + [f"{each.workload}?" for each in incident.suspects]
        words += [incident.diagnosis.value, *(name.split("/")[-1] for name in names)]
    return words


@pytest.mark.parametrize(
    ("workers", "expected"),
    [
        ({"hog": (7.5, 1)}, ["neighbour", "hog"]),
        ({"large": (4.5, 5), "hog": (3, 0.5)}, ["neighbour", "hog"]),
        # The small one has most of the excess, and the node would be 82.5 % busy without it.
        ({"large": (6.1, 6.5), "small": (0.6, 0.1)}, ["unknown", "large?"]),
        ({"a": (3.8, 1), "b": (3.7, 1)}, ["unknown", "a?", "b?"]),
        ({"a": (4, 1), "b": (3.5, 1)}, ["unknown", "a?", "b?"]),
        ({"hog": (7.5, np.nan)}, ["unknown", "hog?"]),
        (dict.fromkeys("abcdef", (1.2, 0.1)), ["overcommitted_node"]),
    ],
)
def test_only_a_large_excess_over_the_request_makes_a_culprit(workers: dict, expected: list[str]) -> None:
    node = sketch()
    for name, sizes in workers.items():
        add_worker(node, name, *sizes)
    assert explain(node) == expected


@pytest.mark.parametrize(("peer_latency_s", "expected"), [(0.04, ["neighbour", "hog"]), (0.12, []), (np.nan, [])])
def test_without_pressure_the_replicas_on_calm_nodes_show_the_harm(
    peer_latency_s: float, expected: list[str]
) -> None:
    node = sketch()
    for pod in node.pods:
        pod[P.PEER_LATENCY] = np.full(node.n_steps, peer_latency_s)
    add_worker(node, "hog", 7.5, 1)
    assert explain(node, *PRESSURES) == expected


def test_a_full_node_on_which_nobody_waits_has_no_incident() -> None:
    node = sketch(wait=None)
    add_worker(node, "hog", 7.5, 0.01)
    assert explain(node) == []


def test_steady_work_outside_pods_accuses_no_pod() -> None:
    node = sketch()
    add_worker(node, "worker", 2.5, 0.1)
    node.outside[P.CPU][:] = 5
    assert explain(node) == ["outside_pods"]


@pytest.mark.parametrize(("held_gib", "culprit"), [(27, "cache"), (18, "late")])
def test_only_a_large_neighbour_that_grew_last_outranks_a_steady_excess(held_gib: int, culprit: str) -> None:
    node = sketch(wait=None)
    add_worker(node, "cache", 0.1, 1)[P.RSS][:] = held_gib * GIB
    add_worker(node, "late", 0.1, 1)[P.RSS][80:] = (29.5 - held_gib) * GIB
    node.end(node.pods[0], 82)
    assert explain(node) == ["neighbour", culprit]


@pytest.mark.parametrize(("held_gib", "expected"), [(1, ["neighbour", "reader"]), (29, ["unknown", "reader?"])])
def test_a_reader_is_no_culprit_if_a_neighbour_left_it_no_cache(held_gib: int, expected: list[str]) -> None:
    node = sketch(P.IO_WAIT)
    add_worker(node, "reader", 0.1, 1)[P.READ_BYTES][:] = 120e6
    add_worker(node, "cache", 0.1, 1)[P.RSS][:] = held_gib * GIB
    assert explain(node) == expected


def test_a_backup_that_saturates_a_disk_outranks_a_database_that_was_harmless() -> None:
    node = sketch(wait=None)
    for pod in node.pods:
        pod[P.IO_WAIT][60:90] = 0.4
        pod[P.REQUEST_TIME][60:90] *= 3
    add_worker(node, "database", 1, 2)[P.WRITTEN_BYTES][:] = 90e6
    add_worker(node, "backup", 0.1, 1)[P.READ_BYTES][60:90] = 29e6
    assert explain(node) == ["neighbour", "backup"]


def test_one_pod_that_always_waits_for_a_disk_makes_no_culprit() -> None:
    node = sketch(wait=None)
    add_worker(node, "database", 0.3, 1)[P.IO_WAIT][:] = 0.25
    add_worker(node, "writer", 1, 2)[P.WRITTEN_BYTES][:] = 120e6
    assert explain(node) == ["unknown", "writer?"]


def test_a_large_workload_within_its_request_can_be_the_victim() -> None:
    node = sketch(wait=None)
    add_worker(node, "api", 2.2, 2.5)[P.CPU_WAIT][:] = 0.4
    add_worker(node, "hog", 5.3, 1)
    assert explain(node) == ["neighbour", "hog"]


@pytest.mark.parametrize(
    ("others", "burst", "expected"),
    [(6.3, 1.3, ["neighbour", "burst"]), (6.7, 0.9, ["overcommitted_node"]), (4.0, 3.6, ["neighbour", "burst"])],
)
def test_a_burst_is_no_culprit_on_a_node_that_is_full_without_it(others: float, burst: float, expected: list) -> None:
    """Ten workers grow by a twentieth. With the services' 0.4 cores, 6.7 leave less than 15 % of the node idle."""
    node = SketchedNode()
    busy = slice(60, 80)
    for name in ("web", "cart"):
        pod = node.add(f"shop/deployment/{name}")
        pod[P.REQUEST_TIME][busy] *= 3
        pod[P.CPU_WAIT][busy] = 0.4
    for number in range(10):
        add_worker(node, f"w{number}", min(others / 1.05, 6.3) / 10, 0.1)[P.CPU][busy] = others / 10
    add_worker(node, "burst", 0.01, 0.1)[P.CPU][busy] = burst
    assert explain(node) == expected


@pytest.mark.parametrize(("before", "expected"), [(0.48, ["overcommitted_node"]), (0.56, ["neighbour", "burst"])])
def test_a_small_burst_that_rises_with_the_load_is_no_culprit(before: float, expected: list) -> None:
    node = SketchedNode()
    busy = slice(60, 80)
    pod = node.add("shop/deployment/web")
    pod[P.REQUEST_TIME][busy] *= 3
    pod[P.CPU_WAIT][busy] = 0.4
    for number in range(10):
        add_worker(node, f"w{number}", before, 0.1)[P.CPU][busy] = 0.56
    add_worker(node, "burst", 0.01, 0.1)[P.CPU][busy] = 1.5
    assert explain(node) == expected


@pytest.mark.parametrize(("is_throttled", "expected"), [(True, []), (False, ["neighbour", "hog"])])
def test_waiting_at_its_own_limit_does_not_link_a_slow_pod_to_a_full_node(is_throttled: bool, expected: list) -> None:
    node = SketchedNode()
    pod = node.add("shop/deployment/web")
    pod[P.REQUEST_TIME][60:84] *= 3
    pod[P.CPU_WAIT][70:74] = 0.3
    pod[P.THROTTLED][70:74] = 0.5 * is_throttled
    add_worker(node, "hog", 0.2, 0.1)[P.CPU][60:84] = 7
    assert explain(node) == expected


@pytest.mark.parametrize(
    ("wait", "elsewhere", "expected"),
    [(0.04, 3, []), (0.04, 1, ["neighbour", "hog"]), (0.4, 3, ["neighbour", "hog"])],
)
def test_slight_waiting_accuses_nobody_if_other_nodes_are_as_slow(
    wait: float, elsewhere: int, expected: list
) -> None:
    node = SketchedNode()
    pod = node.add("shop/deployment/web")
    pod[P.CPU][:] = 0.05
    pod[P.REQUEST_TIME][60:84] *= 3
    pod[P.CPU_WAIT][60:84] = wait
    pod[P.LATENCY_ELSEWHERE] = np.ones(node.n_steps)
    pod[P.LATENCY_ELSEWHERE][60:84] = elsewhere
    add_worker(node, "hog", 0.2, 0.1)[P.CPU][60:84] = 7
    assert explain(node) == expected
