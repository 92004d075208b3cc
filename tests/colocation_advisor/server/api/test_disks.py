"""Tests for ``POST /v1/disk-plans`` and the scheduler extender over HTTP."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import msgspec
import pytest

from featurestore.snapshot import TABLES, Snapshot, empty_snapshot
from jobs.config import DiskSettings
from jobs.config.client_factories import ServedCluster
from jobs.disks import inputs
from jobs.disks.inputs import inventory_from_objects, inventory_from_snapshot
from jobs.disks.planning_service import DiskPlanner
from pipeline.collectors.disks import PATHS
from pipeline.objects import disks as disk_parsing
from tests.support.requirements.disks import capacity, claim, pod, pod_with_volume, storage_classes
from tests.support.service import AT, FakeBackend, serve_app

NODES = [{"kind": "Node", "metadata": {"name": f"worker-{i}", "uid": f"n{i}"}} for i in (1, 2, 3)]
STATE = [
    *NODES,
    *storage_classes(),
    capacity("ac-d1", "HDDLVG", 50),
    capacity("ac-d2", "HDDLVG", 60, node="n2"),
    capacity("ac-d3", "HDDLVG", 5, node="n3"),
    *pod_with_volume(pod("ss-0", labels={"app": "ss"}), "d1"),
    claim("www-1", "hddlvg", 10),
]


def snapshot(objects) -> Snapshot:
    rows = []
    for item in objects:
        record = disk_parsing.parse_disk_object(item)
        if record is not None and item["kind"] in PATHS:
            place = {"namespace": getattr(record, "namespace", ""), "name": disk_parsing.record_name(record)}
            document = msgspec.json.encode(record).decode()
            rows.append({"cluster": "c1", "kind": item["kind"], **place, "document": document})
    base = empty_snapshot(AT)
    table = base["disks"].from_pylist(rows, schema=TABLES["disks"])
    return Snapshot("v1", AT, ("c1",), {}, {}, {**base.tables, "disks": table})


@pytest.fixture(scope="module")
def client(tmp_path_factory) -> Iterator[httpx.Client]:
    with serve_app(FakeBackend(snapshot(STATE)).app()) as url, httpx.Client(base_url=url) as client:
        yield client


def test_a_plan_for_a_pod(client):
    result = client.post("/v1/disk-plans", json=pod(claims=["www-1"])).json()
    assert result["status"] == "RESERVED"
    assert result["plan"] == {"worker-1": {"www-1": "ac-d1"}, "worker-2": {"www-1": "ac-d2"}}
    assert set(result["failed"]) == {"worker-3"}


def test_plan_with_future_claims_and_selected_nodes(client):
    body = {"pod": pod(claims=["new"]), "objects": [claim("new", "hddlvg", 4)], "nodes": ["worker-3"]}
    assert client.post("/v1/disk-plans", json=body).json()["plan"] == {"worker-3": {"new": "ac-d3"}}


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"pod": pod(claims=["www-1"], TYPES="nonsense")}, "unsupported affinity type"),
        ({"pod": {"kind": "Service", "metadata": {"name": "x"}}}, "no pod or workload in it, only Service"),
        ({"pod": {"metadata": {}}}, "metadata.name is missing"),
        ({"pod": pod(), "more": 1}, "more"),
    ],
)
def test_invalid_plan_request_is_400(client, body, message):
    response = client.post("/v1/disk-plans", json=body)
    assert response.status_code == 400 and message in response.json()["detail"]


ANTI_AFFINITY = {"ATYPES": "pod-label-required", "ALABELS": "app=ss"}


def test_the_extender_filters_names(client):
    request = {"pod": pod(claims=["www-1"], **ANTI_AFFINITY), "nodenames": ["worker-3", "worker-1", "worker-2"]}
    result = client.post("/extender/filter", json=request).json()
    assert result == {
        "nodenames": ["worker-2"],
        "failedNodes": {
            "worker-1": "No available capacity found on the node worker-1: anti-affinity: drive d1 used by"
            " default/ss-0",
            "worker-3": "No available capacity found on the node worker-3: capacity: www-1 needs 10 GiB of HDDLVG,"
            " largest usable 5 GiB",
        },
    }


def test_the_extender_filters_whole_nodes(client):
    request = {"pod": pod(claims=["www-1"]), "nodes": {"kind": "NodeList", "items": NODES}}
    result = client.post("/extender/filter", json=request).json()
    assert [node["metadata"]["name"] for node in result["nodes"]["items"]] == ["worker-1", "worker-2"]
    assert "nodenames" not in result and set(result["failedNodes"]) == {"worker-3"}


def test_pods_without_volumes_pass_everywhere(client):
    names = ["worker-1", "unheard-of"]
    result = client.post("/extender/filter", json={"pod": pod(), "nodenames": names}).json()
    assert result == {"nodenames": names}


def test_missing_claim_makes_scheduler_retry(client):
    result = client.post("/extender/filter", json={"pod": pod(claims=["later"]), "nodenames": ["worker-1"]}).json()
    assert result == {"error": "waiting for claim default/later"}


def test_invalid_annotation_is_filter_error(client):
    request = {"pod": pod(claims=["www-1"], TYPES="pod-bond"), "nodenames": ["worker-1"]}
    result = client.post("/extender/filter", json=request).json()
    assert set(result) == {"error"} and "pod-bond" in result["error"]


def test_emptier_nodes_score_higher(client):
    """worker-1 has 10 of 60 GiB in volumes, worker-2 none."""
    request = {"pod": pod(claims=["www-1"]), "nodenames": ["worker-1", "worker-2", "worker-3"]}
    result = {item["host"]: item["score"] for item in client.post("/extender/prioritize", json=request).json()}
    assert result["worker-2"] == 10 and 0 < result["worker-1"] < 10 and result["worker-3"] == 0


def test_extender_field_names_are_case_insensitive(client):
    request = {"Pod": pod(claims=["www-1"]), "Nodes": None, "NodeNames": ["worker-2", "worker-3"]}
    assert client.post("/extender/filter", json=request).json()["nodenames"] == ["worker-2"]


def test_malformed_extender_request_is_400(client):
    for verb in ("filter", "prioritize"):
        assert client.post(f"/extender/{verb}", content=b"[]").status_code == 400


def test_snapshot_layout_equals_layout_from_objects(client):
    """The collector stores everything that the layout needs."""
    from_snapshot, from_objects = inventory_from_snapshot(snapshot(STATE), "c1"), inventory_from_objects(STATE)
    assert (
        from_snapshot.columns.capacities == from_objects.columns.capacities
        and from_snapshot.users.keys() == from_objects.users.keys()
    )
    assert from_snapshot.node_names == from_objects.node_names and from_snapshot.consumed == from_objects.consumed


def test_layout_is_built_once_per_snapshot(monkeypatch):
    """Twenty concurrent requests build one layout, and a snapshot reload builds it in advance."""
    calls = []

    def counted(*body):
        calls.append(body)
        return inventory_from_snapshot(*body)

    monkeypatch.setattr(inputs, "inventory_from_snapshot", counted)
    current = snapshot(STATE)
    planner = DiskPlanner(DiskSettings(), ServedCluster("c1"), lambda: current, None)
    with ThreadPoolExecutor(20) as pool:
        statuses = list(pool.map(lambda _: planner.plan(pod(claims=["www-1"])).status, range(20)))
    assert (statuses, len(calls)) == (["RESERVED"] * 20, 1)
    preloaded = DiskPlanner(DiskSettings(), ServedCluster("c1"), lambda: current, None)
    preloaded.on_snapshot(current)
    assert len(calls) == 2 and preloaded.plan(pod(claims=["www-1"])).status == "RESERVED" and len(calls) == 2
    preloaded.on_snapshot(empty_snapshot(AT))
    assert len(calls) == 2, "a snapshot without disks needs no layout"
