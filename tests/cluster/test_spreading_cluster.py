"""The real scheduler keeps a Deployment's replicas spread, and away from an aggressor, with the advisor's terms."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from testbed.fakes.scenarios import Scenario
from testbed.programs.cluster import MERGE, Cluster, create_many
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.webhook_cluster import PODS, WebhookCluster, serving

pytestmark = pytest.mark.cluster

HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
WEB, HOG = "default/deployment/web", "default/deployment/hog"
SELECTORS = {WEB: {"matchLabels": {"app": "web"}}, HOG: {"matchLabels": {"app": "hog"}}}
HASH = "5d9c7b"


@pytest.fixture(scope="module")
def service(kubeconfig: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebhookCluster]:
    """A webhook that knows that hog slows web. The ReplicaSets enable the default spreading."""
    cluster = Cluster(kubeconfig, "spreading")
    snapshot = Scenario([], slowdowns={(WEB, HOG): 0.8}, selectors=SELECTORS).snapshot()
    try:
        for app in ("web", "hog", "plain"):
            labels = {"app": app, "pod-template-hash": HASH}
            template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "x"}]}}
            spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}
            body = {"metadata": {"name": f"{app}-{HASH}"}, "spec": spec}
            cluster.create("/apis/apps/v1/namespaces/default/replicasets", body)
        with serving(
            cluster, tmp_path_factory.mktemp("spreading"), replace(snapshot, created=datetime.now(UTC))
        ) as up:
            yield up
    finally:
        cluster.clean()


def replica(cluster: Cluster, app: str, spec: Mapping[str, Any], labels: Mapping[str, str]) -> dict[str, Any]:
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": f"{app}-{HASH}", "uid": "u", "controller": True}
    containers = [{"name": "c", "image": "x", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}]
    return {
        "metadata": {"labels": {"app": app, "pod-template-hash": HASH, **labels}, "ownerReferences": [owner]},
        "spec": {"nodeSelector": {"test": cluster.prefix}, "containers": containers, **spec},
    }


def scale(cluster: Cluster, nodes: Sequence[str], pod: Mapping[str, Any], count: int) -> list[int]:
    """Create replicas in one burst, and return their number on each node."""
    prefix = f"{cluster.prefix}-{pod['metadata']['labels']['app']}"

    def create(number: int) -> str:
        name = f"{prefix}-{number}"
        cluster.create(PODS, {**pod, "metadata": {**pod["metadata"], "name": name}})
        return name

    placed = Counter(map(cluster.wait_bound, create_many(create, count)))
    return [placed[node] for node in nodes]


def prepare(service: WebhookCluster, cluster: Cluster, zones: str, app: str, on_nodes: Sequence[int]) -> list[str]:
    """Create one node per letter of `zones`, run advised pods of `app` on some, and wait for the webhook."""
    labels = [{"test": cluster.prefix, ZONE: f"{cluster.prefix}-{zone}"} for zone in zones]
    nodes = [cluster.node_with(f"n{number}", own) for number, own in enumerate(labels)]
    for number in on_nodes:
        pod = replica(cluster, app, {"nodeSelector": {HOST: nodes[number]}}, service.labels)
        pod["metadata"]["name"] = name = f"{cluster.prefix}-running{number}"
        cluster.create(PODS, pod)
        cluster.wait_bound(name)

    def is_seen() -> bool:
        with service.client() as client:
            probe = replica(cluster, "web" if app == "hog" else "hog", {}, {})
            ranked = client.post(f"{service.url}/v1/recommendations", json=probe).json()["nodes"]
        affected = {entry["name"] for entry in ranked if "would slow" in str(entry["reasons"])}
        return len(ranked) == len(nodes) and affected == {nodes[number] for number in on_nodes}

    wait_until(is_seen)
    return nodes


def spread_over(key: str, when: str = "ScheduleAnyway") -> dict[str, Any]:
    constraint = {"topologyKey": key, "maxSkew": 1, "whenUnsatisfiable": when, "labelSelector": SELECTORS[WEB]}
    return {"topologySpreadConstraints": [constraint]}


@pytest.mark.parametrize(
    ("zones", "hogs", "app", "spec", "expected"),
    [
        pytest.param("ab", [0], "plain", {}, [3, 3], id="unknown workload"),
        pytest.param("ab", [0], "web", {}, [3, 3], id="one free node"),
        pytest.param("ab", [0], "web", {}, [0, 1], id="one replica"),
        pytest.param("abab", [0], "web", {}, None, id="enough free nodes"),
        pytest.param("abc", [0], "web", spread_over(HOST), [2, 2, 2], id="preferred constraint"),
        pytest.param("abc", [0], "web", spread_over(ZONE, "DoNotSchedule"), [2, 2, 2], id="required constraint"),
        pytest.param("aab", [0], "web", spread_over(ZONE), [0, 3, 3], id="zone with a free node"),
    ],
)
def test_replicas_stay_spread(
    service: WebhookCluster,
    cluster: Cluster,
    zones: str,
    hogs: list[int],
    app: str,
    spec: dict[str, Any],
    expected: list[int] | None,
) -> None:
    nodes = prepare(service, cluster, zones, "hog", hogs)
    counts = scale(cluster, nodes, replica(cluster, app, spec, service.labels), sum(expected or [6]))
    if expected is None:
        assert counts[0] == 0
        assert min(counts[1:]) >= 1
    else:
        assert counts == expected


@pytest.mark.parametrize("spec", [{}, spread_over(ZONE)], ids=["default", "declared"])
def test_replicas_use_a_zone_that_the_aggressor_fills(
    service: WebhookCluster, cluster: Cluster, spec: dict[str, Any]
) -> None:
    nodes = prepare(service, cluster, "aabb", "hog", [0, 1])
    counts = scale(cluster, nodes, replica(cluster, "web", spec, service.labels), 6)
    assert (sum(counts[:2]), sum(counts[2:])) == (3, 3)


def test_new_pods_of_the_aggressor_avoid_the_victim(service: WebhookCluster, cluster: Cluster) -> None:
    nodes = prepare(service, cluster, "aaaa", "web", [0, 1])
    assert scale(cluster, nodes, replica(cluster, "hog", {}, service.labels), 4) == [0, 0, 2, 2]


def test_a_quota_on_cross_namespace_affinity_rejects_no_pod(
    kubeconfig: Path, cluster: Cluster, tmp_path: Path
) -> None:
    etl = "data/deployment/etl"
    selectors = SELECTORS | {etl: {"matchLabels": {"app": "etl"}}}
    snapshot = Scenario([], slowdowns={(WEB, etl): 0.8}, selectors=selectors).snapshot()
    cluster.node_with("n0", {"test": cluster.prefix})
    with serving(
        cluster, tmp_path, replace(snapshot, created=datetime.now(UTC)), advice="across_namespaces = ['*']"
    ) as up:
        pod = replica(cluster, "web", {}, up.labels)
        pod["metadata"]["name"] = cluster.prefix

        def admit() -> tuple[int, bool]:
            status, admitted = cluster.call("POST", f"{PODS}?dryRun=All", pod)
            return status, "etl" in str(admitted)

        wait_until(lambda: admit() == (201, True))
        quotas = "/api/v1/namespaces/default/resourcequotas"
        scope = {"matchExpressions": [{"scopeName": "CrossNamespacePodAffinity", "operator": "Exists"}]}
        none = {"pods": "0"}
        cluster.create(quotas, {"metadata": {"name": cluster.prefix}, "spec": {"hard": none, "scopeSelector": scope}})
        cluster.call("PATCH", f"{quotas}/{cluster.prefix}/status", {"status": {"hard": none, "used": none}}, MERGE)
        wait_until(lambda: admit() == (201, False))
