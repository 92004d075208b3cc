"""The cluster cache against a fake API server: lists, events, malformed objects and staleness."""

import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from colocation_advisor.server.state import cluster_cache
from colocation_advisor.server.state.cluster_cache import ClusterCache
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.watch import WatchCache
from testbed.fakes.kube_server import KubeServer, serving
from testbed.programs.waiting import wait_until

NODES, PODS, SERVICES = "/api/v1/nodes", "/api/v1/pods", "/api/v1/services"
NAMESPACES = "/api/v1/namespaces"
WORKFLOWS = "/apis/wp5.physics-faas.eu/v1alpha1/workflows"


def _node(name: str) -> dict[str, Any]:
    amounts = {"cpu": "4", "memory": "8Gi", "pods": "110"}
    ready = {"type": "Ready", "status": "True"}
    return {
        "metadata": {"name": name, "uid": f"uid-{name}", "labels": {"disk": "ssd"}},
        "spec": {},
        "status": {"capacity": amounts, "allocatable": amounts, "conditions": [ready]},
    }


def _pod(name: str, node: str = "n1", **metadata: Any) -> dict[str, Any]:
    container = {"name": "c", "resources": {"requests": {"cpu": "500m", "memory": "1Gi"}}}
    return {
        "metadata": {"name": name, "namespace": "team", "uid": f"uid-{name}", **metadata},
        "spec": {"containers": [container], **({"nodeName": node} if node else {})},
        "status": {"phase": "Running"},
    }


@pytest.fixture
def server() -> Iterator[KubeServer]:
    labels = {"openwhisk/action": "hello", "noise": "x"}
    service = {"metadata": {"name": "db", "namespace": "team"}, "spec": {"selector": {"app": "db"}}}
    spaces = [{"metadata": {"name": "team", "labels": {"tier": "gold"}}}, {"metadata": {"name": "bare"}}]
    headless = {"metadata": {"name": "none", "namespace": "team"}, "spec": {}}
    pods = [_pod("a", labels=labels, annotations={"colocation.internal/decision": "d1", "other": "y"}), _pod("b")]
    with serving(
        {NODES: [_node("n1"), _node("n2")], PODS: pods, SERVICES: [service, headless], NAMESPACES: spaces}
    ) as server:
        yield server


@pytest.fixture
def seen() -> list[str]:
    return []


@pytest.fixture
def live(server: KubeServer, tmp_path: Path, seen: list[str]) -> Iterator[ClusterCache]:
    client = KubernetesClient(kubeconfig=server.kubeconfig(tmp_path))
    live = ClusterCache(
        client,
        annotations=("colocation.internal/decision",),
        on_pod=lambda pod, exists: seen.append(f"{pod.annotations.get('colocation.internal/decision', '')} {exists}"),
    )
    live.start()
    try:
        wait_until(lambda: live.synced and live.services() and live.namespaces())
        yield live
    finally:
        live.close()


def _pod_with_affinity(name: str) -> dict[str, Any]:
    """Return a pod with affinity, anti-affinity and a spread constraint."""
    selector = {"labelSelector": {"matchLabels": {"openwhisk/action": "hello"}}, "topologyKey": "zone"}
    required = {"requiredDuringSchedulingIgnoredDuringExecution": [selector]}
    labels = {"openwhisk/action": "hello", "noise": "x"}
    pod = _pod(name, labels=labels, annotations={"colocation.internal/decision": "d1"})
    pod["spec"] |= {
        "affinity": {"podAffinity": required, "podAntiAffinity": required},
        "topologySpreadConstraints": [{**selector, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}],
    }
    return pod


def test_only_needed_fields_are_cached_and_equal_values_are_shared(
    live: ClusterCache, seen: list[str], server: KubeServer
) -> None:
    assert sorted(node.name for node in live.nodes()) == ["n1", "n2"]
    server.event(PODS, "ADDED", _pod_with_affinity("a"))
    server.event(PODS, "ADDED", _pod_with_affinity("c"))
    wait_until(lambda: len(live.pods()) == 3 and all(pod.anti_affinity for pod in live.pods() if pod.name != "b"))
    pods = {pod.name: pod for pod in live.pods()}
    assert dict(pods["a"].labels) == {"openwhisk/action": "hello", "noise": "x"}
    assert pods["a"].anti_affinity is pods["c"].anti_affinity != ()
    assert pods["a"].labels is pods["c"].labels
    assert pods["a"].affinity == pods["a"].spread == ()
    assert dict(pods["a"].annotations) == {"colocation.internal/decision": "d1"}
    assert pods["a"].requests == {"cpu": 0.5, "memory": 2.0**30}
    assert pods["a"].requests is pods["b"].requests
    assert live.services() == {("team", "db"): {"app": "db"}}
    assert "d1 True" in seen
    server.event(PODS, "DELETED", _pod_with_affinity("a"))
    wait_until(lambda: "d1 False" in seen)


def test_terminated_pods_are_not_requested(live: ClusterCache, server: KubeServer) -> None:
    selectors = {query.get("fieldSelector") for path, query in server.requests if path == PODS}
    assert selectors == {"status.phase!=Succeeded,status.phase!=Failed"}


def test_events_change_the_view_and_the_number_of_changes(live: ClusterCache, server: KubeServer) -> None:
    before = live.changes
    server.event(PODS, "ADDED", _pod("c", node="n2"))
    wait_until(lambda: {pod.name for pod in live.pods()} == {"a", "b", "c"})
    assert live.changes > before
    server.event(PODS, "DELETED", _pod("a"))
    server.event(NODES, "DELETED", _node("n2"))
    wait_until(lambda: {pod.name for pod in live.pods()} == {"b", "c"} and len(live.nodes()) == 1)


def test_irrelevant_update_is_not_a_change(live: ClusterCache, server: KubeServer) -> None:
    before = live.changes
    server.event(PODS, "MODIFIED", _pod("b", annotations={"noise": "other"}))
    server.event(PODS, "ADDED", _pod("z"))
    wait_until(lambda: len(live.pods()) == 3)
    assert live.changes == before + 1


def test_labels_of_namespaces_are_followed(live: ClusterCache, server: KubeServer) -> None:
    assert live.namespaces() == {"team": {"tier": "gold"}, "bare": {}}
    server.event(NAMESPACES, "MODIFIED", {"metadata": {"name": "bare", "labels": {"tier": "iron"}}})
    server.event(NAMESPACES, "DELETED", {"metadata": {"name": "team"}})
    wait_until(lambda: live.namespaces() == {"bare": {"tier": "iron"}})


def test_cache_syncs_without_access_to_namespaces(server: KubeServer, tmp_path: Path) -> None:
    del server.collections[NAMESPACES]
    live = ClusterCache(KubernetesClient(kubeconfig=server.kubeconfig(tmp_path)), annotations=())
    live.start()
    try:
        wait_until(lambda: live.synced)
        assert live.namespaces() == {}
        assert live.staleness()["namespaces"] is None
    finally:
        live.close()


def _workflow(name: str, **needs: Any) -> dict[str, Any]:
    return {
        "metadata": {"name": name, "namespace": "team"},
        "spec": {"actions": [{"name": "hello", "extraResources": needs}]},
    }


def test_workflows_are_watched_and_irrelevant_updates_are_ignored(server: KubeServer, tmp_path: Path) -> None:
    server.put(WORKFLOWS, [_workflow("w", gpu=True)])
    live = ClusterCache(KubernetesClient(kubeconfig=server.kubeconfig(tmp_path)), annotations=())
    assert live.workflows() is None
    live.start()
    try:
        wait_until(lambda: live.workflows() is not None)

        def needs() -> dict[tuple[str, str], Any]:
            return {key: workflow.actions[0].extra_resources for key, workflow in (live.workflows() or {}).items()}

        assert needs() == {("team", "w"): {"gpu": True}}
        before = live.workflow_changes
        server.event(WORKFLOWS, "MODIFIED", {**_workflow("w", gpu=True), "status": {"phase": "deployed"}})
        applied = _workflow("w", gpu=True)
        applied["metadata"]["annotations"] = {"kubectl.kubernetes.io/last-applied-configuration": "other code"}
        server.event(WORKFLOWS, "MODIFIED", applied)
        server.event(WORKFLOWS, "ADDED", _workflow("odd", gpu=[1]))
        server.event(WORKFLOWS, "ADDED", _workflow("v", diskType="ssd"))
        wait_until(lambda: needs() == {("team", "w"): {"gpu": True}, ("team", "v"): {"diskType": "ssd"}})
        assert live.workflow_changes == before + 1
        server.event(WORKFLOWS, "DELETED", _workflow("w"))
        wait_until(lambda: list(needs()) == [("team", "v")])
    finally:
        live.close()


def test_workflow_is_removed_when_malformed_or_its_crd_is_deleted(server: KubeServer, tmp_path: Path) -> None:
    server.put(WORKFLOWS, [_workflow("w", gpu=True), _workflow("v", gpu=True)])
    live = ClusterCache(KubernetesClient(kubeconfig=server.kubeconfig(tmp_path)), annotations=())
    live.start()
    try:
        wait_until(lambda: len(live.workflows() or ()) == 2)
        server.event(WORKFLOWS, "MODIFIED", _workflow("w", gpu=[1]))
        wait_until(lambda: list(live.workflows() or ()) == [("team", "v")])
        del server.collections[WORKFLOWS]
        server.version += 10
        server.oldest = server.version
        server.end_watches()
        wait_until(lambda: live.workflows() == {} and "workflows" not in live.staleness())
    finally:
        live.close()


def test_missing_workflow_crd_is_not_reported_as_stale(live: ClusterCache) -> None:
    wait_until(lambda: "workflows" not in live.staleness())
    assert live.workflows() is None
    assert live.synced


def test_malformed_object_is_skipped(live: ClusterCache, server: KubeServer) -> None:
    malformed = _pod("odd")
    malformed["spec"]["containers"][0]["resources"]["requests"]["memory"] = "16g"
    server.event(PODS, "ADDED", malformed)
    server.event(PODS, "ADDED", _pod("fine"))
    wait_until(lambda: {pod.name for pod in live.pods()} == {"a", "b", "fine"})


def test_deleting_a_malformed_pod_removes_it(live: ClusterCache, server: KubeServer, seen: list[str]) -> None:
    malformed = _pod("a", annotations={"colocation.internal/decision": "d1"})
    malformed["spec"]["containers"][0]["resources"]["requests"]["memory"] = "16g"
    live.take_changed_pods()
    server.event(PODS, "DELETED", malformed)
    wait_until(lambda: {pod.name for pod in live.pods()} == {"b"})
    assert live.take_changed_pods() == {"uid-a"}
    assert "d1 False" in seen


@pytest.mark.extended
def test_deleted_pods_do_not_leak_memory(server: KubeServer, tmp_path: Path) -> None:
    """OpenWhisk labels each pod with its own name, which would leak about 900 bytes per pod."""
    live = ClusterCache(KubernetesClient(kubeconfig=server.kubeconfig(tmp_path)), annotations=())
    pods = live._pods  # the watch is not started, so only this test writes
    pods.event("ADDED", _raw(_pod("stays", labels={"name": "shared"})))
    tracemalloc.start()
    try:
        memory = []
        count = cluster_cache._INTERN_SLACK // 6 + 100  # A pod has two events with three fields.
        for round_ in range(3):
            for number in range(count):
                name = f"p-{round_}-{number}"
                pods.event("ADDED", _raw(_pod(name, labels={"name": name})))
                pods.event("DELETED", _raw(_pod(name, labels={"name": name})))
            live.take_changed_pods()
            memory.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert (memory[-1] - memory[0]) / (2 * count) < 100
    pods.event("ADDED", _raw(_pod("comes", labels={"name": "shared"})))
    stays, comes = live.pods()
    assert stays.labels is comes.labels


def _raw(body: dict[str, Any]) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(body))


def test_changed_keys_are_not_tracked_by_default(server: KubeServer, tmp_path: Path) -> None:
    client = KubernetesClient(kubeconfig=server.kubeconfig(tmp_path))
    cache = WatchCache(client, NODES, lambda raw: (bytes(raw).decode(), ""), lambda identity: identity.name)
    for number in range(3):
        cache.event("ADDED", msgspec.Raw(str(number).encode()))
    assert len(cache.items) == cache.changes == 3
    assert cache.take_changed_keys() == set()


def test_expired_watch_relists_and_drops_missing_objects(live: ClusterCache, server: KubeServer) -> None:
    server.put(PODS, [_pod("b")])
    server.version += 10
    server.oldest = server.version
    server.end_watches()
    wait_until(lambda: {pod.name for pod in live.pods()} == {"b"})
    assert live.list_counts["pods"] == 2


def test_staleness_is_known_after_the_first_list(live: ClusterCache, server: KubeServer, tmp_path: Path) -> None:
    wait_until(lambda: all(age is not None and age < 60 for age in live.staleness().values()))
    unsynced = ClusterCache(KubernetesClient(kubeconfig=server.kubeconfig(tmp_path)), annotations=())
    kinds = ("nodes", "pods", "services", "namespaces", "workflows", "resourcequotas")
    assert unsynced.staleness() == dict.fromkeys(kinds)
    assert not unsynced.synced


@pytest.mark.slow
def test_the_rules_of_deleted_pods_with_equal_labels_are_freed(server: KubeServer, tmp_path: Path) -> None:
    live = ClusterCache(KubernetesClient(kubeconfig=server.kubeconfig(tmp_path)), annotations=())
    pod = _pod_with_affinity("large")
    [term] = pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    tracemalloc.start()
    try:
        for generation in range(100):
            term["namespaces"] = [f"{generation}-{number:050}" for number in range(900)]
            live._pods.event("ADDED", _raw(pod))
            assert live.pods()[0].anti_affinity
            live._pods.event("DELETED", _raw(pod))
        assert tracemalloc.get_traced_memory()[0] < 100 * 900 * 50  # the characters of the names alone
    finally:
        tracemalloc.stop()


def test_a_pod_that_a_new_list_omits_is_reported_as_deleted(live: ClusterCache, seen: list[str]) -> None:
    live._pods.replace([_raw(_pod("b"))])
    assert "d1 False" in seen
