"""Tests of the Kubernetes client and the collectors against a real API server."""

import json
import threading
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest
import yaml

from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.watch import Watcher
from pipeline.collectors import nodes, placements, workflows
from pipeline.errors import PermanentError, TemporaryError
from pipeline.function_names import FunctionIndex
from testbed.programs.cluster import Cluster, create_many
from testbed.programs.waiting import wait_until

pytestmark = pytest.mark.cluster
AT = datetime(2026, 3, 1, tzinfo=UTC)


def name(raw: msgspec.Raw) -> str:
    return str(json.loads(bytes(raw))["metadata"]["name"])


def test_lists_and_collects_all_nodes(client: KubernetesClient, cluster: Cluster) -> None:
    created = create_many(lambda i: cluster.node_with(f"n{i}", {"disktype": "ssd"}), 23)
    listing = client.list("/api/v1/nodes", label_selector="disktype=ssd")
    assert sorted(name(item) for item in listing.items) == sorted(created)
    batch = nodes.collect(client.list, AT)
    assert batch.rows is not None
    assert batch.rejected == ()
    rows = {row["node"]: row for row in batch.rows.to_pylist() if row["node"] in created}
    assert set(rows) == set(created)
    assert all(row["ready"] and row["schedulable"] and row["cpu_cores"] == 8.0 for row in rows.values())
    assert len({row["node_type"] for row in rows.values()}) == 1


def test_collects_bound_pod_as_placement(client: KubernetesClient, cluster: Cluster) -> None:
    node = cluster.node("home")
    labels = {"openwhisk/namespace": "guest", "openwhisk/action": "Model_training"}
    pod = cluster.pod("p", {"nodeSelector": {"kubernetes.io/hostname": node}}, labels=labels)
    assert cluster.wait_bound(pod) == node
    cluster.run(pod)
    batch = placements.collect(client.list, AT, functions=FunctionIndex(namespaces=["*"]))
    assert batch.rows is not None
    [row] = [row for row in batch.rows.to_pylist() if row["pod"] == pod]
    assert (row["node"], row["function"], row["phase"]) == (node, "guest/Model_training", "Running")
    assert (row["cpu_request_cores"], row["memory_request_bytes"]) == (0.1, 64 * 2.0**20)


def test_missing_workflow_resource_is_not_an_error(client: KubernetesClient) -> None:
    batch = workflows.collect(client.list, AT)
    assert batch.rows is not None
    assert batch.rejected == ()


def test_watch_reports_changes_until_closed(client: KubernetesClient, cluster: Cluster) -> None:
    version = client.list("/api/v1/nodes").resource_version
    stream = client.watch("/api/v1/nodes", version, seconds=60)
    seen: list[tuple[str, str]] = []
    reader = threading.Thread(target=lambda: seen.extend((event.type, name(event.object)) for event in stream))
    reader.start()
    created = cluster.node("seen")
    wait_until(lambda: ("ADDED", created) in seen)
    cluster.ready(created, False)
    wait_until(lambda: ("MODIFIED", created) in seen)
    stream.close()
    reader.join(10)
    assert not reader.is_alive()


#: Events are the only kind that the API server watches directly in etcd, without a watch cache.
EVENTS = "/api/v1/namespaces/default/events"


def create_event(cluster: Cluster, label: str) -> str:
    """Create an event object; returns its name."""
    full = f"{cluster.prefix}-{label}"
    about = {"kind": "Node", "name": "n", "namespace": "default"}
    cluster.create(EVENTS, {"metadata": {"name": full}, "involvedObject": about, "reason": "Test", "type": "Normal"})
    return full


def test_expired_resource_version_raises_gone(
    client: KubernetesClient, cluster: Cluster, compact_history: Callable[[], None]
) -> None:
    create_event(cluster, "any")
    compact_history()
    with pytest.raises(TemporaryError) as caught:
        list(client.watch(EVENTS, "1", seconds=5))
    assert caught.value.reason == "gone"


def test_watcher_relists_after_version_expires(
    client: KubernetesClient, cluster: Cluster, compact_history: Callable[[], None]
) -> None:
    first = create_event(cluster, "first")
    names: set[str] = set()
    lists: list[int] = []
    errors: list[Exception] = []

    def replace(items: Sequence[msgspec.Raw]) -> None:
        names.clear()
        names.update(name(item) for item in items)
        lists.append(len(names))

    def event(kind: str, item: msgspec.Raw) -> None:
        (names.discard if kind == "DELETED" else names.add)(name(item))

    watcher = Watcher(
        client, EVENTS, on_replace=replace, on_event=event, on_error=errors.append, seconds=2, backoff=(0.05, 0.5)
    )
    thread = watcher.start()
    try:
        wait_until(lambda: first in names)
        second = create_event(cluster, "second")
        wait_until(lambda: second in names)
        assert watcher.staleness() < 60
        compact_history()
        watcher._version = "1"  # simulate a long outage; takes effect when the watch restarts
        wait_until(lambda: len(lists) > 1)
        third = create_event(cluster, "third")
        wait_until(lambda: third in names)
    finally:
        watcher.stop()
        thread.join(20)
    assert not thread.is_alive()
    assert [getattr(error, "reason", "") for error in errors] == ["gone"]


def test_wrong_credentials_error_hides_token(kubeconfig: Path, tmp_path: Path) -> None:
    config = yaml.safe_load(kubeconfig.read_text())
    config["users"][0]["user"] = {"token": "s3cret-wrong"}
    path = tmp_path / "config"
    path.write_text(json.dumps(config))
    with pytest.raises(PermanentError) as caught:
        KubernetesClient(kubeconfig=path).list("/api/v1/nodes")
    assert caught.value.reason == "status_401"
    assert "s3cret" not in str(caught.value)
    assert "\n" not in str(caught.value)
