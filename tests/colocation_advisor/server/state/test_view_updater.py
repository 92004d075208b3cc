"""The view updater applies changes incrementally, with the same result as a rebuild."""

from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np
import pytest

from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.state.cluster_cache import ClusterCache
from colocation_advisor.server.state.view_updater import ViewUpdater
from jobs.config.client_factories import ServedCluster
from rules.view import updates
from rules.view.policy_settings import Policy
from rules.view.view import AssumedPod, View
from tests.support.service import AT
from tests.support.services.sample_snapshot import (
    AGGRESSOR,
    AGGRESSOR_LABELS,
    VICTIM,
    make_sample_snapshot,
    node_row,
    placement_row,
    workflow_row,
)

NODES = [node_row("a"), node_row("b")]


class Source:
    """A cluster cache that the test feeds with lists and events."""

    def __init__(self) -> None:
        self.live = ClusterCache(self, annotations=())  # type: ignore[arg-type]

    def sync(self, pods: list[dict[str, Any]]) -> None:
        self.lists("nodes", [_node("a"), _node("b")])
        self.lists("pods", pods)
        for watcher in self.live._watchers.values():
            watcher.synced.set()

    def lists(self, kind: str, objects: list[dict[str, Any]]) -> None:
        getattr(self.live, f"_{kind}").replace([_raw(item) for item in objects])

    def event(self, kind: str, event_type: str, resource: Mapping[str, Any]) -> None:
        getattr(self.live, f"_{kind}").event(event_type, _raw(resource))


def _raw(resource: Mapping[str, Any]) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(resource))


def _node(name: str, **labels: str) -> dict[str, Any]:
    amounts = {"cpu": "8", "memory": "32Gi", "pods": "110"}
    ready = {"type": "Ready", "status": "True"}
    return {
        "metadata": {"name": name, "uid": name, "labels": labels},
        "status": {"capacity": amounts, "allocatable": amounts, "conditions": [ready]},
    }


def _pod(name: str, node: str, cpu: str = "1") -> dict[str, Any]:
    return {
        "metadata": {"name": name, "namespace": "ow", "uid": name, "labels": AGGRESSOR_LABELS},
        "spec": {"nodeName": node, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
        "status": {"phase": "Running"},
    }


@pytest.fixture
def source() -> Source:
    return Source()


@pytest.fixture
def assumed() -> AssumedPods:
    return AssumedPods()


@pytest.fixture
def views(source: Source, assumed: AssumedPods) -> ViewUpdater:
    return ViewUpdater(ServedCluster("c1"), Policy(), assumed, lambda: source.live)


@pytest.fixture
def incremental_updates(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Gets one entry for each view that was updated and not rebuilt."""
    calls: list[int] = []
    real = updates.apply_changes

    def counting(view: View, *args: Any) -> View:
        calls.append(1)
        return real(view, *args)

    monkeypatch.setattr("colocation_advisor.server.state.view_updater.apply_changes", counting)
    return calls


def _free(view: View) -> list[float]:
    return view.nodes.free["cpu"].tolist()


def _aggressor_pods(view: View) -> list[tuple[str, int]]:
    entries = view.pods.running.for_function(view.functions.index[AGGRESSOR])
    return [(view.nodes.names[node], pods) for node, pods in zip(entries.node.tolist(), entries.pods, strict=True)]


def test_snapshot_is_used_until_the_cluster_is_listed(views: ViewUpdater) -> None:
    snapshot = make_sample_snapshot(nodes=NODES, placements=[placement_row("p", "a", AGGRESSOR)])
    assert _aggressor_pods(views(snapshot, "c1", AT)) == [("a", 1)]


def test_pod_changes_are_applied_incrementally(
    views: ViewUpdater, source: Source, incremental_updates: list[int]
) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    source.sync([_pod("p", "a")])
    assert _aggressor_pods(views(snapshot, "c1", AT)) == [("a", 1)]
    source.event("pods", "ADDED", _pod("q", "b", "2"))
    source.event("pods", "MODIFIED", _pod("p", "a", "500m"))
    view = views(snapshot, "c1", AT)
    assert (_aggressor_pods(view), _free(view)) == ([("a", 1), ("b", 1)], [7.5, 6.0])
    source.event("pods", "DELETED", _pod("p", "a"))
    source.event("pods", "ADDED", _pod("short", "a"))
    source.event("pods", "DELETED", _pod("short", "a"))
    view = views(snapshot, "c1", AT)
    assert (_aggressor_pods(view), _free(view)) == ([("b", 1)], [8.0, 6.0])
    assert len(incremental_updates) == 2


def test_new_list_replaces_all_pods(views: ViewUpdater, source: Source) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    source.sync([_pod("p", "a")])
    views(snapshot, "c1", AT)
    source.lists("pods", [_pod("r", "b")])
    assert _aggressor_pods(views(snapshot, "c1", AT)) == [("b", 1)]


def test_node_change_rebuilds_the_view(views: ViewUpdater, source: Source) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    source.sync([_pod("p", "a")])
    views(snapshot, "c1", AT)
    source.event("nodes", "MODIFIED", _node("b", disk="ssd"))
    source.event("pods", "ADDED", _pod("q", "b"))
    view = views(snapshot, "c1", AT)
    assert view.nodes.label("disk", 1) == "ssd"
    assert _aggressor_pods(view) == [("a", 1), ("b", 1)]


def test_namespace_labels_reach_the_view(views: ViewUpdater, source: Source, incremental_updates: list[int]) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    source.lists("namespaces", [{"metadata": {"name": "ow", "labels": {"tier": "gold"}}}])
    source.sync([])
    assert views(snapshot, "c1", AT).pods.groups.index.namespace_labels == {"ow": {"tier": "gold"}}
    source.event("namespaces", "MODIFIED", {"metadata": {"name": "ow", "labels": {"tier": "iron"}}})
    assert views(snapshot, "c1", AT).pods.groups.index.namespace_labels == {"ow": {"tier": "iron"}}
    assert incremental_updates == [1]


def _workflow(name: str, importance: str = "High") -> dict[str, Any]:
    annotations = {"optimizationGoal": "Performance", "importance": importance}
    return {
        "metadata": {"name": name, "namespace": "ow"},
        "spec": {"actions": [{"name": "hello", "annotations": annotations}]},
    }


def test_watched_workflows_replace_those_of_the_snapshot(
    views: ViewUpdater, source: Source, incremental_updates: list[int]
) -> None:
    snapshot = make_sample_snapshot(
        nodes=NODES, workflows=[workflow_row("old", "ow", {"name": "hello", "importance": "low"})]
    )
    hello = lambda view: view.functions.index[VICTIM]  # noqa: E731
    source.sync([])
    first = views(snapshot, "c1", AT)  # The workflows have not been listed yet.
    assert (list(first.workflows), first.functions.importance[hello(first)]) == ([("ow", "old")], 1)
    source.lists("workflows", [_workflow("new")])
    second = views(snapshot, "c1", AT)
    assert (list(second.workflows), second.functions.importance[hello(second)]) == ([("ow", "new")], 3)
    assert second.functions.strict[hello(second)]
    assert second.pairs.memo is not first.pairs.memo, "the costs of pairs depend on importance"
    source.event("workflows", "MODIFIED", _workflow("new", "Medium"))
    third = views(snapshot, "c1", AT)
    assert (third.functions.importance[hello(third)], third.functions.strict[hello(third)]) == (2, False)
    assert incremental_updates == []
    source.event("pods", "ADDED", _pod("q", "b"))
    assert list(views(snapshot, "c1", AT).workflows) == [("ow", "new")]
    assert incremental_updates == [1], "a new pod does not rebuild the view"
    assert list(views(make_sample_snapshot(nodes=NODES, version="v2"), "c1", AT).workflows) == [("ow", "new")]
    source.event("workflows", "DELETED", _workflow("new"))
    assert not views(snapshot, "c1", AT).workflows


def test_new_snapshot_is_combined_with_the_same_pods(views: ViewUpdater, source: Source) -> None:
    source.sync([_pod("p", "a")])
    first = views(make_sample_snapshot(nodes=NODES), "c1", AT)
    second = views(make_sample_snapshot(nodes=NODES, version="v2"), "c1", AT)
    assert (first.version, second.version) == ("v1", "v2")
    assert _aggressor_pods(second) == [("a", 1)]


def test_assumed_pods_count_until_forgotten(views: ViewUpdater, source: Source, assumed: AssumedPods) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    source.sync([])
    views(snapshot, "c1", AT)
    assumed.add("ow", AssumedPod("d1", "a", AGGRESSOR, {"cpu": 3.0, "pods": 1.0}))
    view = views(snapshot, "c1", AT)
    assert (_free(view), _aggressor_pods(view)) == ([5.0, 8.0], [("a", 1)])
    assumed.forget("ow", "d1")
    source.event("pods", "ADDED", _pod("p", "b", "3"))
    view = views(snapshot, "c1", AT)
    assert (_free(view), _aggressor_pods(view)) == ([8.0, 5.0], [("b", 1)])


def test_view_is_rebuilt_after_an_error(views: ViewUpdater, source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    source.sync([_pod("p", "a")])
    views(snapshot, "c1", AT)

    def fail(*_: Any) -> View:
        raise RuntimeError("lost")

    source.event("pods", "ADDED", _pod("q", "b"))
    with monkeypatch.context() as patching:
        patching.setattr("colocation_advisor.server.state.view_updater.apply_changes", fail)
        with pytest.raises(RuntimeError):
            views(snapshot, "c1", AT)
    assert _aggressor_pods(views(snapshot, "c1", AT)) == [("a", 1), ("b", 1)]


def test_many_changes_give_the_same_view(views: ViewUpdater, source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    source.sync([])
    views(snapshot, "c1", AT)
    monkeypatch.setattr("colocation_advisor.server.state.view_updater._MAX_INCREMENTAL_PODS", 3)
    for number in range(5):
        source.event("pods", "ADDED", _pod(f"p{number}", "ab"[number % 2], "100m"))
    view = views(snapshot, "c1", AT)
    np.testing.assert_allclose(_free(view), [7.7, 7.8])
    assert _aggressor_pods(view) == [("a", 3), ("b", 2)]


@pytest.mark.parametrize("namespace", ["ow", "tenant"])
def test_a_reused_decision_id_leaves_no_trace(
    views: ViewUpdater, source: Source, assumed: AssumedPods, namespace: str
) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    source.sync([])
    assumed.add("ow", AssumedPod("d1", "a", "", {"cpu": 1.0}))
    views(snapshot, "c1", AT)
    assumed.add(namespace, AssumedPod("d1", "a", "", {"cpu": 3.0}))
    views(snapshot, "c1", AT)
    assumed.forget("ow", "d1")
    assumed.forget(namespace, "d1")
    assert _free(views(snapshot, "c1", AT)) == [8.0, 8.0]


def test_huge_requests_leave_no_rounding_error(views: ViewUpdater, source: Source) -> None:
    snapshot = make_sample_snapshot(nodes=NODES)
    huge = [_pod(f"huge-{number}", "a", "4e12") for number in range(100)]
    source.sync([_pod("p", "a", "125m"), *huge])
    views(snapshot, "c1", AT)
    for pod in huge:
        source.event("pods", "DELETED", pod)
    assert _free(views(snapshot, "c1", AT)) == [7.875, 8.0]
