"""Watch events become batches with the latest state of each object and the times of its changes."""

import copy
import json
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

from jobs.watches.watch_batches import BacklogOverflowError, NodeBatcher, PodBatcher, TimedBatch
from pipeline import objects
from pipeline.function_names import FUNCTION_LABELS, FunctionIndex
from testbed.fakes import kube_objects

T0 = datetime(2026, 1, 1, 0, 10, tzinfo=UTC)
LABELS = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
STARTED = datetime(2026, 1, 1, 0, 0, 2, tzinfo=UTC)


def at(seconds: float) -> datetime:
    return T0 + timedelta(seconds=seconds)


def raw(body: dict[str, Any]) -> msgspec.Raw:
    return msgspec.Raw(json.dumps(body).encode())


def pod(name: str = "p", **labels: str) -> dict[str, Any]:
    return kube_objects.pod(name, "n1", **labels)


def rows(parts: Sequence[TimedBatch]) -> list[dict[str, Any]]:
    return [row for part in parts if part.batch.rows is not None for row in part.batch.rows.to_pylist()]


@pytest.fixture
def pods() -> PodBatcher:
    return PodBatcher(FUNCTION_LABELS)


def test_pod_lifecycle_between_writes_is_one_row(pods: PodBatcher) -> None:
    pods.event("ADDED", raw(pod()), at(0))
    pods.event("MODIFIED", raw(pod(**LABELS)), at(1))
    pods.event("MODIFIED", raw(pod(other="label", **LABELS)), at(2))
    pods.event("DELETED", raw(pod(other="label", **LABELS)), at(3))
    [part] = pods.take()
    assert (part.at, part.batch.table, part.batch.complete) == (at(3), "placements", False)
    [row] = rows([part])
    assert (row["uid"], row["node"], row["function"]) == ("uid-openwhisk-p", "n1", "guest/hello")
    assert (row["started"], row["function_from"], row["ended"]) == (STARTED, at(1), at(3))
    assert pods.take() == []


def test_initial_function_label_has_no_timestamp(pods: PodBatcher) -> None:
    pods.event("ADDED", raw(pod(**LABELS)), at(0))
    pods.replace([raw(pod(**LABELS)), raw(pod("q"))], at(1))
    pods.event("MODIFIED", raw(pod(**LABELS, more="x")), at(2))
    assert {row["function_from"] for row in rows(pods.take())} == {None}


def test_function_inferred_from_name_has_no_timestamp(pods: PodBatcher) -> None:
    named = "wsk-00-1-guest-hello"
    pods.event("ADDED", raw(pod(named)), at(0))
    pods.functions = FunctionIndex(["guest/hello"])
    pods.event("MODIFIED", raw(pod(named, more="x")), at(1))
    [row] = rows(pods.take())
    assert (row["function"], row["named"], row["function_from"]) == ("guest/hello", True, None)


def test_irrelevant_update_produces_no_row(pods: PodBatcher) -> None:
    pods.replace([raw(pod())], at(0))
    assert len(rows(pods.take())) == 1
    heartbeat = pod()
    heartbeat["metadata"]["resourceVersion"] = "901"
    heartbeat["status"]["conditions"][0]["lastProbeTime"] = "2026-01-01T00:10:01Z"
    pods.event("MODIFIED", raw(heartbeat), at(1))
    assert pods.take() == []


def test_finished_pod_ends_at_its_termination_time(pods: PodBatcher) -> None:
    done = pod()
    done["status"]["phase"] = "Succeeded"
    done["status"]["containerStatuses"][0]["state"] = {"terminated": {"finishedAt": "2026-01-01T00:09:30Z"}}
    pods.event("DELETED", raw(done), at(0))
    assert rows(pods.take())[0]["ended"] == at(-30)


def test_pending_changes_are_written_before_a_relist(pods: PodBatcher) -> None:
    pods.replace([raw(pod("a")), raw(pod("b"))], at(0))
    pods.event("ADDED", raw(pod("c")), at(1))
    pods.event("DELETED", raw(pod("c")), at(2))
    pods.event("MODIFIED", raw(pod("b", **LABELS)), at(3))
    pods.replace([raw(pod("b", **LABELS))], at(4))
    pods.event("ADDED", raw(pod("d")), at(5))
    before, listed, after = pods.take()
    rows_by_pod = {row["pod"]: (row["ended"], row["function_from"]) for row in rows([before])}
    assert rows_by_pod == {"a": (None, None), "b": (None, at(3)), "c": (at(2), None)}
    assert [(part.batch.complete, part.at) for part in (before, listed, after)] == [
        (False, at(3)), (True, at(4)), (False, at(5))
    ]  # fmt: skip
    assert [row["pod"] for row in rows([listed, after])] == ["b", "d"]


def test_malformed_pod_is_skipped(pods: PodBatcher) -> None:
    malformed = pod("odd")
    malformed["spec"]["containers"][0]["resources"] = {"requests": {"memory": "16g"}}
    pods.replace([raw(malformed), raw(pod("a"))], at(0))
    pods.event("MODIFIED", raw(malformed), at(1))
    pods.event("DELETED", raw(malformed), at(1))
    pods.event("ADDED", msgspec.Raw(b"[]"), at(1))
    pods.event("ADDED", raw(pod("b")), at(2))
    parts = pods.take()
    assert [row["pod"] for row in rows(parts)] == ["a", "b"]
    assert [refusal.what for refusal in parts[0].batch.rejected] == ["pods/openwhisk/odd"]
    assert (pods.take_rejected_count(), pods.take_rejected_count()) == (4, 0)


def test_backlog_overflow_drops_changes_and_raises() -> None:
    small = PodBatcher(FUNCTION_LABELS, limit=2)
    for name in ("a", "b"):
        small.event("ADDED", raw(pod(name)), at(0))
    small.event("DELETED", raw(pod("a")), at(1))
    with pytest.raises(BacklogOverflowError):
        small.event("ADDED", raw(pod("c")), at(2))
    assert (small.pending_count(), small.take()) == (0, [])
    small.replace([raw(pod("c"))], at(3))
    assert [row["pod"] for row in rows(small.take())] == ["c"]


@pytest.fixture
def nodes() -> NodeBatcher:
    nodes = NodeBatcher(objects.parse_node)
    nodes.replace([raw(kube_objects.node("n1")), raw(kube_objects.node("n2"))], at(0))
    [part] = nodes.take()
    assert (part.batch.complete, part.at, len(rows([part]))) == (True, at(0), 2)
    return nodes


def test_only_changed_nodes_are_batched(nodes: NodeBatcher) -> None:
    heartbeat = kube_objects.node("n1")
    for condition in heartbeat["status"]["conditions"]:
        condition["lastHeartbeatTime"] = "2026-01-01T00:10:00Z"
    heartbeat["metadata"]["resourceVersion"] = "901"
    nodes.event("MODIFIED", raw(heartbeat), at(1))
    assert nodes.take() == []
    nodes.event("MODIFIED", raw(kube_objects.node("n2", disk="ssd")), at(2))
    unready = copy.deepcopy(heartbeat)
    unready["status"]["conditions"][3]["status"] = "Unknown"
    nodes.event("MODIFIED", raw(unready), at(3))
    [part] = nodes.take()
    assert part.batch.complete is False
    assert {(row["node"], row["ready"], row["at"]) for row in rows([part])} == {
        ("n1", False, at(3)), ("n2", True, at(2))
    }  # fmt: skip


def test_node_deletion_produces_full_list(nodes: NodeBatcher) -> None:
    nodes.event("DELETED", raw(kube_objects.node("n1")), at(1))
    [part] = nodes.take()
    assert (part.batch.complete, part.at) == (True, at(1))
    assert [(row["node"], row["at"]) for row in rows([part])] == [("n2", at(1))]
    nodes.event("DELETED", raw(kube_objects.node("n2")), at(2))
    [empty] = nodes.take()
    assert (empty.batch.complete, empty.at, rows([empty])) == (True, at(2), [])


def test_malformed_node_is_not_treated_as_deleted(nodes: NodeBatcher) -> None:
    malformed = kube_objects.node("n1")
    malformed["status"]["capacity"] = {"cpu": "many"}
    nodes.event("MODIFIED", raw(malformed), at(1))
    nodes.event("ADDED", raw(malformed | {"metadata": {"name": "n3"}}), at(1))
    nodes.event("DELETED", raw(kube_objects.node("n2")), at(2))
    [part] = nodes.take()
    assert [row["node"] for row in rows([part])] == ["n1"]
    assert [refusal.what for refusal in part.batch.rejected] == ["nodes/n1", "nodes/n3"]
    assert nodes.take_rejected_count() == 2
