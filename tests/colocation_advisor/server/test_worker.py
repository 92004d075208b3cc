"""End-to-end tests of one worker with the real rules, snapshot and cluster watches."""

import base64
import json
import os
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import httpx
import jsonpatch
import kubernetes_validate
import pytest

from colocation_advisor.server.main import Worker
from featurestore.store.engine.database import Store
from featurestore.store.writes import decision_spool
from interference.registry import snapshot_file
from jobs.config import Settings, served_cluster_name
from pipeline.errors import BadInput
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.kube_server import KubeServer, serving
from testbed.programs.waiting import wait_until
from tests.support.logs import capture_logs
from tests.support.service import serve_app
from tests.support.services.sample_snapshot import AGGRESSOR, LABELS, make_sample_snapshot, node_row, placement_row

Patched = dict[str, Any]


def _pod(name: str = "hello-1") -> dict[str, Any]:
    container = {"name": "user-action", "image": "x", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": dict(LABELS)},
        "spec": {"containers": [container]},
    }


def _settings(directory: Path, mode: str = "prefer", kubeconfig: Path | None = None) -> Settings:
    store = {"path": directory / "db"}
    cluster: dict[str, Any] = {"name": "c1"}
    if kubeconfig is not None:
        cluster["kubernetes"] = {"kubeconfig": kubeconfig}
    advice = {"mode": mode, "function_namespaces": ["default"]}
    return Settings.model_validate({"store": store, "advice": advice, "clusters": [cluster]})


def _publish(directory: Path, version: str = "v1", busy: str = "a") -> None:
    nodes = [node_row("a"), node_row("b")]
    placements = [placement_row("training", busy, AGGRESSOR)]
    snapshot_file.write_snapshot(
        make_sample_snapshot(version=version, nodes=nodes, placements=placements), directory / "db.snapshot"
    )


def test_unreadable_snapshot_is_not_ready_and_applies_only_declared_needs(tmp_path: Path) -> None:
    _publish(tmp_path)
    os.truncate(tmp_path / "db.snapshot", 1000)
    process = Worker(_settings(tmp_path), None)
    process.start()
    try:
        with serve_app(process.app) as url, httpx.Client(base_url=url) as client:
            response = client.get("/readyz")
            expected = {"status": "unreadable", "snapshot": "unreadable", "live": False}
            assert (response.status_code, response.json()) == (503, expected)
            assert client.get("/healthz").status_code == 200
            sources = client.get("/v1/sources").json()
            assert (sources["created"], sources["age_s"], sources["stale"]) == (None, None, True)
            recommendation = client.post("/v1/recommendations", json=_pod()).json()
            assert "the snapshot cannot be read, so only user-specified requirements are applied" in [
                reason["sentence"] for reason in recommendation["reasons"]
            ]
            assert all("affinity" not in item["path"] for item in recommendation["patch"])
            _publish(tmp_path)
            wait_until(lambda: client.get("/readyz").json()["status"] == "ready")
            os.truncate(tmp_path / "db.snapshot", 1000)
            wait_until(lambda: process.state.unreadable)
            assert client.get("/readyz").json() == {"status": "ready", "snapshot": "v1", "live": False}
            assert datetime.fromisoformat(client.get("/v1/sources").json()["created"]) == process.state.created
    finally:
        process.close()


@pytest.fixture
def process(tmp_path: Path) -> Iterator[Worker]:
    _publish(tmp_path)
    process = Worker(_settings(tmp_path), None)
    process.start()
    yield process
    process.close()


@pytest.fixture
def client(process: Worker) -> Iterator[httpx.Client]:
    with serve_app(process.app) as url, httpx.Client(base_url=url) as client:
        yield client


def _mutated(client: httpx.Client, pod: dict[str, Any], **changes: Any) -> Patched:
    """Send a pod to the webhook and return it with the patch applied."""
    response = client.post("/mutate", content=encode_json(review(pod, namespace="default", **changes))).json()[
        "response"
    ]
    assert response["allowed"] is True
    patch = json.loads(base64.b64decode(response["patch"])) if "patch" in response else []
    patched: Patched = jsonpatch.apply_patch(pod, patch)
    return patched


def _best_node(client: httpx.Client) -> str:
    name: str = client.post("/v1/recommendations", json=_pod()).json()["nodes"][0]["name"]
    return name


def test_pod_avoids_its_aggressor_and_stays_valid(client: httpx.Client) -> None:
    patched = _mutated(client, _pod())
    kubernetes_validate.validate(patched, "1.31", strict=True)
    affinity = patched["spec"]["affinity"]
    assert "requiredDuringSchedulingIgnoredDuringExecution" not in affinity.get("podAntiAffinity", {})
    terms = affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert "Model_training" in json.dumps(terms)
    assert _best_node(client) == "b"


def _settings_without_clusters(directory: Path, named: str | None) -> Settings:
    """Return settings with no configured clusters and an optional ``serve.cluster``."""
    return Settings.model_validate(_settings(directory).model_dump() | {"clusters": [], "serve": {"cluster": named}})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clusters", "selected", "warned"),
    [(("c1",), None, []), (("c1", "c2"), None, ["c1, c2"]), (("c1", "c2"), "c1", []), (("c1", "default"), None, [])],
)
def test_warns_when_no_cluster_is_selected(
    tmp_path: Path, clusters: tuple[str, ...], selected: str | None, warned: list[str]
) -> None:
    snapshot_file.write_snapshot(
        replace(make_sample_snapshot(version="v1", nodes=[node_row("a")]), clusters=clusters),
        tmp_path / "db.snapshot",
    )
    with capture_logs() as logs:
        Worker(_settings_without_clusters(tmp_path, selected), None)
    assert [item["clusters"] for item in logs if "serve.cluster" in item["event"]] == warned


@pytest.mark.slow
def test_only_cluster_in_snapshot_is_selected_automatically(tmp_path: Path) -> None:
    """Imported history appears after startup. A second cluster then makes the choice ambiguous."""
    process = Worker(_settings_without_clusters(tmp_path, None), None)
    process.start()
    try:
        with serve_app(process.app) as url, httpx.Client(base_url=url) as client:
            assert "Model_training" not in json.dumps(_mutated(client, _pod())["spec"])
            _publish(tmp_path)
            wait_until(lambda: process.state.current.snapshot.version == "v1")
            assert process.state.cluster == "c1"
            affinity = _mutated(client, _pod(), uid="u-2")["spec"]["affinity"]
            assert "Model_training" in json.dumps(affinity["podAntiAffinity"])
            assert _best_node(client) == "b"
            clusters = [item.decision.cluster for item in process.decision_queue.recent]
            assert sorted(clusters) == ["c1", "default"]

            both = replace(make_sample_snapshot(version="v2", nodes=[node_row("a")]), clusters=("c1", "c2"))
            snapshot_file.write_snapshot(both, tmp_path / "db.snapshot")
            wait_until(lambda: process.state.current.snapshot.version == "v2")
            assert process.state.cluster == "default"
    finally:
        process.close()


def test_webhook_is_idempotent(client: httpx.Client) -> None:
    patched = _mutated(client, _pod())
    assert patched != _pod()
    assert _mutated(client, patched, uid="u-2") == patched


def test_patch_for_real_review_applies(client: httpx.Client, real: Path) -> None:
    body = (real / "admission_v1_pod_named.json").read_bytes()
    response = client.post("/mutate", content=body).json()["response"]
    assert response["uid"] == "1299d386-525b-4032-98ae-1949f69f9cfc"
    patch = json.loads(base64.b64decode(response["patch"])) if "patch" in response else []
    pod = json.loads(body)["request"]["object"]
    patched = jsonpatch.apply_patch(pod, patch)
    assert patched["spec"]["containers"] == pod["spec"]["containers"]
    assert patched["metadata"]["labels"]["env"] == "test"


def test_malformed_pod_is_admitted_and_counted(client: httpx.Client) -> None:
    pod = _pod()
    pod["spec"]["containers"][0]["resources"]["requests"]["memory"] = "16g"
    assert _mutated(client, pod) == pod
    assert 'colocation_webhook_errors_total{cause="bad_input"} 1.0' in client.get("/metrics").text


@pytest.mark.slow
def test_invalid_mode_is_counted_and_recorded(client: httpx.Client, tmp_path: Path) -> None:
    pod = _pod()
    pod["metadata"]["annotations"] = {"colocation.internal/mode": "requrie"}
    assert _mutated(client, pod) != pod
    counted = 'colocation_decisions_total{mode="prefer",outcome="patched",reason="unknown_value"} 1.0'
    assert counted in client.get("/metrics").text
    [row] = client.get("/v1/decisions").json()["items"]
    reasons = client.get(f"/v1/decisions/{row['decision']}").json()["document"]["reasons"]
    [sentence] = [item["sentence"] for item in reasons if item["rule"] == "unknown_value"]
    assert "unknown mode 'requrie' is ignored; use one of observe, declared, prefer, require" in sentence


@pytest.mark.slow
def test_observe_mode_records_without_patching(tmp_path: Path) -> None:
    _publish(tmp_path)
    process = Worker(_settings(tmp_path, mode="observe"), None)
    process.start()
    try:
        with serve_app(process.app) as url, httpx.Client(base_url=url) as client:
            assert _mutated(client, _pod()) == _pod()
            [decision] = client.get("/v1/decisions").json()["items"]
            assert (decision["mode"], decision["outcome"], decision["function"]) == (
                "observe", "unchanged", "guest/hello",
            )  # fmt: skip
    finally:
        process.close()
    store = Store(tmp_path / "db")
    assert decision_spool.flush_spool(store, tmp_path / "db.spool").rows == 1
    document = store.read(lambda con: con.execute("SELECT document FROM decisions").fetchall())[0][0]
    assert "Model_training" in document
    assert json.loads(document)["nodes"][0]["name"] == "b"


@pytest.mark.slow
def test_new_snapshot_changes_recommendation(client: httpx.Client, tmp_path: Path) -> None:
    assert _best_node(client) == "b"
    _publish(tmp_path, "v2", busy="b")
    wait_until(lambda: client.get("/readyz").json()["snapshot"] == "v2")
    assert _best_node(client) == "a"


def test_a_recommendation_over_http_has_the_documented_fields(client: httpx.Client) -> None:
    response = client.post("/v1/recommendations", json={"pod": _pod(), "cluster": "c1", "mode": "prefer"}).json()
    assert {"decision", "snapshot", "mode", "satisfiable", "affinity", "patch", "nodes", "hpa", "hosts", "disks",
            "reasons"} <= set(response)  # fmt: skip
    assert (response["mode"], response["snapshot"], response["satisfiable"]) == ("prefer", "v1", True)
    assert {node["name"] for node in response["nodes"]} == {"a", "b"}
    evidence = next(reason["evidence"] for reason in response["reasons"] if reason["rule"] == "interference")
    assert (evidence["victim"], evidence["aggressor"], evidence["slowdown"]) == ("guest/hello", AGGRESSOR, 0.8)


def test_unknown_cluster_and_invalid_pod_are_400(client: httpx.Client) -> None:
    unknown = client.post("/v1/recommendations", json={"pod": _pod(), "cluster": "c9"})
    assert (unknown.status_code, unknown.json()["detail"]) == (
        400,
        "cluster: unknown cluster 'c9'; specify one of c1",
    )
    invalid = _pod()
    invalid["spec"]["containers"] = "none"
    response = client.post("/v1/recommendations", json=invalid)
    assert (response.status_code, response.headers["content-type"]) == (400, "application/problem+json")


@pytest.mark.slow
def test_live_cluster_overrides_snapshot(tmp_path: Path) -> None:
    """The snapshot has Model_training on node a, but it has since moved to node b."""
    _publish(tmp_path)
    amounts = {"cpu": "8", "memory": "32Gi", "pods": "110"}
    ready = {"type": "Ready", "status": "True"}
    nodes = [
        {
            "metadata": {"name": name, "uid": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {"capacity": amounts, "allocatable": amounts, "conditions": [ready]},
        }
        for name in ("a", "b")
    ]
    workflows = "/apis/wp5.physics-faas.eu/v1alpha1/workflows"
    with serving({"/api/v1/nodes": nodes, "/api/v1/pods": [], "/api/v1/services": [], workflows: []}) as server:
        process = Worker(_settings(tmp_path, kubeconfig=server.kubeconfig(tmp_path)), None)
        process.start()
        try:
            with serve_app(process.app) as url, httpx.Client(base_url=url) as client:
                wait_until(lambda: client.get("/readyz").json()["live"])
                _train_on(server, "b", "ADDED")
                wait_until(lambda: _best_node(client) == "a")
                _train_on(server, "b", "DELETED")
                _train_on(server, "a", "ADDED")
                wait_until(lambda: _best_node(client) == "b")
                workflow_pod = _pod()
                workflow_pod["metadata"]["annotations"] = {"workflow": "late"}
                assert _required_terms(client, workflow_pod) is None
                actions = [{"name": "hello", "extraResources": {"rack": "r1"}}]
                late = {"metadata": {"name": "late", "namespace": "default"}, "spec": {"actions": actions}}
                server.event(workflows, "ADDED", late)
                rack = {"key": "rack", "operator": "In", "values": ["r1"]}
                wait_until(lambda: _required_terms(client, workflow_pod) == [{"matchExpressions": [rack]}])
        finally:
            process.close()


def _required_terms(client: httpx.Client, pod: dict[str, Any]) -> Any:
    """Return the required node affinity terms that the webhook adds to a pod."""
    affinity = (_mutated(client, pod)["spec"].get("affinity") or {}).get("nodeAffinity") or {}
    return (affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or {}).get("nodeSelectorTerms")


def _train_on(server: KubeServer, node: str, kind: str) -> None:
    pod = _pod(f"training-{node}")
    pod["metadata"] |= {"uid": f"uid-{node}", "labels": {**LABELS, "openwhisk/action": "Model_training"}}
    pod["spec"]["nodeName"] = node
    pod["status"] = {"phase": "Running"}
    server.event("/api/v1/pods", kind, pod)


def test_admitted_pod_is_assumed_unless_dry_run(process: Worker, client: httpx.Client) -> None:
    _mutated(client, _pod(), dryRun=True)
    assert process.assumed_pods.current() == []
    _mutated(client, _pod(), uid="d-1")
    [reservation] = process.assumed_pods.current()
    assert (reservation.decision, reservation.node, reservation.function) == ("d-1", "b", "guest/hello")
    assert reservation.requests["cpu"] == pytest.approx(0.1)


def test_served_cluster_must_be_unambiguous() -> None:
    def of(names: list[str], serve: dict[str, str] | None = None) -> Settings:
        return Settings.model_validate({"clusters": [{"name": name} for name in names], "serve": serve or {}})

    assert served_cluster_name(of(["one"])) == "one"
    assert served_cluster_name(of(["one", "two"], {"cluster": "two"})) == "two"
    with pytest.raises(BadInput, match=r"serve\.cluster: several clusters.*one, two"):
        served_cluster_name(of(["one", "two"]))
    with pytest.raises(BadInput, match=r"serve\.cluster: 'three' is not one of one, two"):
        served_cluster_name(of(["one", "two"], {"cluster": "three"}))
