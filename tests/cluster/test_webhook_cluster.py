"""The webhook with a real API server and scheduler: pods are patched and bound as the rules specify."""

import uuid

import pytest

from testbed.programs.waiting import wait_until
from tests.support.real_cluster.webhook_cluster import WebhookCluster, is_live
from tests.support.services.sample_snapshot import LABELS

pytestmark = pytest.mark.cluster


def _fill_node(advised: WebhookCluster, node: str, cpu: str) -> None:
    """Load a node, so that the scheduler would choose another one by default."""
    resources = {"requests": {"cpu": cpu, "memory": "16Gi"}}
    container = {"name": "c", "image": "x", "resources": resources}
    spec = {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [container]}
    assert advised.cluster.wait_bound(advised.cluster.pod(f"filler-{uuid.uuid4().hex[:6]}", spec)) == node


def test_pod_avoids_the_aggressor_against_the_scheduler_default_and_the_decision_is_recorded(
    advised: WebhookCluster,
) -> None:
    a, b = advised.node("a"), advised.node("b")
    _fill_node(advised, b, "4")
    advised.run_aggressor(a, "training")
    advised.wait_for_aggressor(a)
    control = advised.cluster.pod("control", advised.node_selector(), labels=LABELS)
    assert advised.cluster.wait_bound(control) == a
    pod = advised.create_victim("hello")
    [decision] = advised.get("/v1/decisions").json()["items"]
    assert decision["decision"] == pod["metadata"]["annotations"]["colocation.internal/decision"]
    assert (decision["function"], decision["outcome"], decision["cluster"]) == ("guest/hello", "patched", "c1")
    assert pod["metadata"]["labels"]["colocation.internal/function"]
    anti = pod["spec"]["affinity"]["podAntiAffinity"]
    assert "requiredDuringSchedulingIgnoredDuringExecution" not in anti
    assert advised.cluster.wait_bound(pod["metadata"]["name"]) == b


def test_pods_can_be_created_after_the_service_is_killed(advised: WebhookCluster) -> None:
    node = advised.node("a")
    advised.process.kill()
    advised.process.wait()
    wait_until(lambda: not is_live(advised))
    pod = advised.create_victim("orphan")
    assert "colocation.internal/function" not in pod["metadata"]["labels"]
    assert advised.cluster.wait_bound(pod["metadata"]["name"]) == node
