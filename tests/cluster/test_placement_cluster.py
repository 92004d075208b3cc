"""Placement of many pods by a real scheduler that follows the webhook's terms."""

import uuid
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

import pytest

from testbed.programs.cluster import create_many
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.webhook_cluster import PODS, WebhookCluster
from tests.support.services.sample_snapshot import AGGRESSOR_LABELS, LABELS

pytestmark = pytest.mark.cluster


def _nodes(advised: WebhookCluster, count: int, cpu: str = "8") -> list[str]:
    labels = {"test": advised.cluster.prefix}
    return create_many(lambda number: advised.cluster.node_with(f"n{number}", labels, cpu=cpu), count)


def _create_pod(advised: WebhookCluster, name: str, labels: Mapping[str, str]) -> str:
    return advised.cluster.pod(name, advised.node_selector(), labels={**labels, **advised.labels})


def _create_victims_and_aggressors(advised: WebhookCluster, count: int) -> tuple[list[str], list[str]]:
    """Create victims and aggressors alternately, waiting for each to run. Return their nodes."""
    victims, aggressors = [], []
    for number in range(count):
        for kind, labels, placements in (("v", LABELS, victims), ("a", AGGRESSOR_LABELS, aggressors)):
            pod = _create_pod(advised, f"{kind}{number}", labels)
            placements.append(advised.cluster.wait_bound(pod))
            advised.cluster.run(pod)
    return victims, aggressors


def test_interfering_functions_use_separate_nodes_while_there_is_capacity(advised: WebhookCluster) -> None:
    nodes = _nodes(advised, 20)
    for number, node in enumerate(nodes[:16]):  # Without advice, the scheduler would fill the other four nodes first.
        resources = {"requests": {"cpu": "2", "memory": "8Gi"}}
        spec = {"nodeSelector": {"kubernetes.io/hostname": node}}
        filler = [{"name": "c", "image": "x", "resources": resources}]
        assert (
            advised.cluster.wait_bound(advised.cluster.pod(f"filler{number}", {**spec, "containers": filler})) == node
        )
    control = {
        kind: [
            advised.cluster.pod(f"control-{kind}{number}", advised.node_selector(), labels=labels)
            for number in range(5)
        ]
        for kind, labels in (("v", LABELS), ("a", AGGRESSOR_LABELS))
    }
    shared = [{advised.cluster.wait_bound(pod) for pod in pods} for pods in control.values()]
    assert shared[0] & shared[1]
    for pod in (pod for pods in control.values() for pod in pods):
        advised.cluster.call("DELETE", f"{PODS}/{pod}?gracePeriodSeconds=0", {"gracePeriodSeconds": 0})
    victims, aggressors = _create_victims_and_aggressors(advised, 10)
    assert not set(victims) & set(aggressors)


def test_all_pods_run_if_they_cannot_be_separated(advised: WebhookCluster) -> None:
    nodes = _nodes(advised, 4, cpu="500m")  # five pods of a tenth of a core each
    victims, aggressors = _create_victims_and_aggressors(advised, 10)
    assert Counter(victims + aggressors) == dict.fromkeys(nodes, 5)


def test_burst_of_fifty_pods_is_spread(advised: WebhookCluster) -> None:
    _nodes(advised, 20)
    pods = create_many(lambda number: _create_pod(advised, f"burst{number}", LABELS), 50)
    with ThreadPoolExecutor(8) as pool:
        used_nodes = Counter(pool.map(advised.cluster.wait_bound, pods))
    assert len(used_nodes) >= 10
    assert max(used_nodes.values()) <= 10


def test_required_gpu_is_found_and_three_user_terms_are_preserved(advised: WebhookCluster) -> None:
    advised.node("plain", zone="z2")
    gpu = advised.node("gpu", gpu="yes", zone="z2")
    advised.node("gpu-elsewhere", gpu="yes", zone="z9")
    action = {"name": "hello", "optimizationGoal": "performance", "importance": "high"}
    advised.create_workflow("flow", {**action, "extraResources": {"gpu": True}})
    terms = [
        {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]} for zone in ("z1", "z2", "z3")
    ]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    pod = advised.create_victim(
        f"needy-{uuid.uuid4().hex[:6]}", {"affinity": {"nodeAffinity": required}}, workflow="flow"
    )
    merged = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    # Terms are ORed, so each of the three gets the GPU requirement.
    zones = [
        {
            expression["key"]: expression["values"]
            for expression in term["matchExpressions"]
            if expression["key"] == "zone"
        }
        for term in merged["nodeSelectorTerms"]
    ]
    assert zones == [{"zone": ["z1"]}, {"zone": ["z2"]}, {"zone": ["z3"]}]
    assert all(
        any(expression["key"] == "gpu" for expression in term["matchExpressions"])
        for term in merged["nodeSelectorTerms"]
    )
    assert advised.cluster.wait_bound(pod["metadata"]["name"]) == gpu


def test_strict_pods_avoid_the_aggressor_even_if_its_nodes_are_emptier(
    advised: WebhookCluster,
) -> None:
    nodes = _nodes(advised, 6)
    for number, node in enumerate(nodes[:3]):
        advised.run_aggressor(node, f"training{number}")
    for node in nodes[:3]:
        advised.wait_for_aggressor(node)
    action = {"name": "hello", "optimizationGoal": "performance", "importance": "high"}
    advised.create_workflow("flow", action)
    spec = {"containers": [{"name": "c", "image": "x", "resources": {"requests": {"cpu": "1", "memory": "64Mi"}}}]}
    pods = [
        advised.create_victim(f"strict{number}", spec, workflow="flow", **{"colocation.internal/mode": "require"})
        for number in range(10)
    ]
    used_nodes = {advised.cluster.wait_bound(pod["metadata"]["name"]) for pod in pods}
    assert used_nodes <= set(nodes[3:])


def test_later_aggressor_avoids_a_strict_victim(advised: WebhookCluster) -> None:
    nodes = _nodes(advised, 2)
    action = {"name": "hello", "optimizationGoal": "performance", "importance": "high"}
    advised.create_workflow("flow", action)
    pod = advised.create_victim("strict", workflow="flow", **{"colocation.internal/mode": "require"})
    where = advised.cluster.wait_bound(pod["metadata"]["name"])
    advised.cluster.run(pod["metadata"]["name"])
    later = [_create_pod(advised, f"late{number}", AGGRESSOR_LABELS) for number in range(4)]
    used_nodes = {advised.cluster.wait_bound(other_pod) for other_pod in later}
    assert used_nodes == set(nodes) - {where}
    wait_until(lambda: bool(advised.get("/v1/decisions").json()["total"]))
