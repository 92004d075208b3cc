"""The webhook with a real API server and scheduler: pods are patched and bound as the rules specify."""

import json
import time
import uuid

import pytest

from tests.support.sample_snapshot import LABELS
from tests.support.waiting import wait_until
from tests.support.webhook_cluster import WebhookCluster, is_live

pytestmark = pytest.mark.cluster
ACTION = {"name": "hello", "optimizationGoal": "performance", "importance": "high"}


def _fill_node(advised: WebhookCluster, node: str, cpu: str) -> None:
    """Load a node, so that the scheduler would choose another one by default."""
    resources = {"requests": {"cpu": cpu, "memory": "16Gi"}}
    container = {"name": "c", "image": "x", "resources": resources}
    spec = {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [container]}
    assert advised.cluster.wait_bound(advised.cluster.pod(f"filler-{uuid.uuid4().hex[:6]}", spec)) == node


def test_pod_avoids_the_aggressor_against_the_scheduler_default(advised: WebhookCluster) -> None:
    a, b = advised.node("a"), advised.node("b")
    _fill_node(advised, b, "4")
    advised.run_aggressor(a, "training")
    advised.wait_for_aggressor(a)
    control = advised.cluster.pod("control", advised.node_selector(), labels=LABELS)
    assert advised.cluster.wait_bound(control) == a
    pod = advised.create_victim("hello")
    assert pod["metadata"]["annotations"]["colocation.internal/decision"]
    assert pod["metadata"]["labels"]["colocation.internal/function"]
    anti = pod["spec"]["affinity"]["podAntiAffinity"]
    assert "requiredDuringSchedulingIgnoredDuringExecution" not in anti
    assert advised.cluster.wait_bound(pod["metadata"]["name"]) == b


def test_required_hardware_is_enforced_and_user_terms_are_preserved(advised: WebhookCluster) -> None:
    advised.node("plain")
    gpu = advised.node("gpu", gpu="yes", zone="z2")
    advised.node("gpu-elsewhere", gpu="yes", zone="z3")
    advised.create_workflow("flow", {**ACTION, "extraResources": {"gpu": True}})
    terms = [{"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]} for zone in ("z1", "z2")]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    pod = advised.create_victim("needy", {"affinity": {"nodeAffinity": required}}, workflow="flow")
    node_affinity = pod["spec"]["affinity"]["nodeAffinity"]
    merged = node_affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    assert [json.dumps(term).count('"gpu"') for term in merged] == [1, 1]
    assert [
        [expression["values"] for expression in term["matchExpressions"] if expression["key"] == "zone"]
        for term in merged
    ] == [
        [["z1"]],
        [["z2"]],
    ]
    assert advised.cluster.wait_bound(pod["metadata"]["name"]) == gpu


def test_strict_pod_never_shares_a_node_with_its_aggressor(advised: WebhookCluster) -> None:
    a, b = advised.node("a"), advised.node("b")
    _fill_node(advised, b, "6")
    advised.run_aggressor(a, "training")
    advised.wait_for_aggressor(a)
    advised.create_workflow("flow", ACTION)
    pod = advised.create_victim("strict", workflow="flow", **{"colocation.internal/mode": "require"})
    assert pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert advised.cluster.wait_bound(pod["metadata"]["name"]) == b


def test_decision_is_recorded(advised: WebhookCluster) -> None:
    advised.node("a")
    before = advised.get("/v1/decisions").json()["total"]
    assert before == 0
    pod = advised.create_victim("recorded")
    [decision] = advised.get("/v1/decisions").json()["items"]
    assert decision["decision"] == pod["metadata"]["annotations"]["colocation.internal/decision"]
    assert (decision["function"], decision["outcome"], decision["cluster"]) == ("guest/hello", "patched", "c1")


def test_pods_can_be_created_after_the_service_is_killed(advised: WebhookCluster) -> None:
    node = advised.node("a")
    advised.process.kill()
    advised.process.wait()
    wait_until(lambda: not is_live(advised))
    began = time.monotonic()
    pod = advised.create_victim("orphan")
    assert time.monotonic() - began < 10
    assert "colocation.internal/function" not in pod["metadata"]["labels"]
    assert advised.cluster.wait_bound(pod["metadata"]["name"]) == node
