"""Two replicas of the webhook, with a real API server and controllers that refuse pods for different reasons."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from testbed.programs.cluster import MERGE, PODS, STRATEGIC, Cluster
from testbed.programs.control_plane import start_control_plane
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.webhook_cluster import WEBHOOKS, WebhookCluster, serving
from tests.support.services.sample_snapshot import LABELS

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

ADMISSION = "/apis/admissionregistration.k8s.io/v1"
QUOTAS = "/api/v1/namespaces/default/resourcequotas"
SPEC = {"containers": [{"name": "c", "image": "x"}]}
#: Longer than the webhook waits for a pod to appear.
RETRY_S = 3.0


@pytest.fixture
def replicas(tmp_path) -> Iterator[list[WebhookCluster]]:
    """Each attempt to create a pod goes to one of the two, by the random name of its token's volume."""
    with start_control_plane(tmp_path, controllers=True) as control_plane, ExitStack() as stack:
        servers = []
        for name in "ab":
            (tmp_path / name).mkdir()
            servers.append(stack.enter_context(serving(Cluster(control_plane.kubeconfig, name), tmp_path / name)))
        nodes = [servers[0].node(name) for name in "xyz"]
        servers[0].run_aggressor(nodes[0], "training")
        for server, negation in zip(servers, ("", "!"), strict=True):
            is_own = f"{negation}object.spec.volumes.exists(volume, volume.name < 'kube-api-access-m')"
            webhook = {
                "name": "pods.colocation.internal",
                "objectSelector": {"matchLabels": None},
                "matchConditions": [{"name": "half", "expression": is_own}],
            }
            path = f"{WEBHOOKS}/{server.cluster.prefix}"
            assert server.cluster.call("PATCH", path, {"webhooks": [webhook]}, STRATEGIC)[0] == 200
        wait_until(lambda: all("nodeAffinity" in str(try_pod(servers[0].cluster)) for _ in range(12)))
        yield servers


def try_pod(cluster: Cluster, query: str = "?dryRun=All") -> dict[str, Any]:
    return cluster.call("POST", f"{PODS}{query}", {"metadata": {"name": "hello", "labels": LABELS}, "spec": SPEC})[1]


def deploy(cluster: Cluster, app: str, count: int, **labels: str) -> None:
    template = {"metadata": {"labels": {"app": app, **LABELS, **labels}}, "spec": SPEC}
    spec = {"replicas": count, "selector": {"matchLabels": {"app": app}}, "template": template}
    cluster.create("/apis/apps/v1/namespaces/default/deployments", {"metadata": {"name": app}, "spec": spec})


def wait_for_pods(cluster: Cluster, app: str, count: int) -> list[dict[str, Any]]:
    def list_bound() -> list[dict[str, Any]]:
        pods = cluster.call("GET", f"{PODS}?labelSelector=app%3D{app}")[1]["items"]
        return [pod for pod in pods if "nodeName" in pod["spec"]]

    wait_until(lambda: len(list_bound()) == count, 120)
    return list_bound()


def is_paused(server: WebhookCluster) -> bool:
    return 'colocation_terms_refused{pod_namespace="default"} 1' in server.get("/metrics").text


def test_only_a_policy_against_the_terms_pauses_them(
    replicas: list[WebhookCluster], record_property: Callable[[str, object], None]
) -> None:
    cluster = replicas[0].cluster
    for _ in range(10):
        try_pod(cluster)
        time.sleep(RETRY_S / 10)
    assert "affinity" in try_pod(cluster, "")["spec"]

    cluster.create(QUOTAS, {"metadata": {"name": "full"}, "spec": {"hard": {"pods": "4"}}})
    deploy(cluster, "limited", 6)
    wait_for_pods(cluster, "limited", 2)
    time.sleep(RETRY_S)
    cluster.call("PATCH", f"{QUOTAS}/full", {"spec": {"hard": {"pods": "100"}}}, MERGE)
    assert all("affinity" in pod["spec"] for pod in wait_for_pods(cluster, "limited", 6))
    assert not any(map(is_paused, replicas))

    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
    validation = {"expression": "!has(object.spec.affinity) || !has(object.spec.affinity.nodeAffinity)"}
    policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]}
    cluster.create(f"{ADMISSION}/validatingadmissionpolicies", {"metadata": {"name": "p"}, "spec": policy})
    binding = {"metadata": {"name": "p"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}}
    cluster.create(f"{ADMISSION}/validatingadmissionpolicybindings", binding)
    wait_until(lambda: "ValidatingAdmissionPolicy" in try_pod(cluster).get("message", ""))

    for app, labels in (("exempt", {"colocation.internal/ignore": "true"}), ("advised", {})):
        started = time.monotonic()
        deploy(cluster, app, 10, **labels)
        wait_for_pods(cluster, app, 10)
        record_property(f"{app}_s", round(time.monotonic() - started, 1))
    for server in replicas:
        assert is_paused(server)
        assert "refused pods with the advisor" in server.get("/v1/pages/health").text
