"""Tests for submitting stream jobs over HTTP and for admitting their pods."""

import base64
import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import httpx
import jsonpatch
import pytest

from colocation_advisor.server.main import Worker
from featurestore.store.engine import control_store
from featurestore.store.engine.control_store import ControlStore
from interference.registry import snapshot_file
from jobs.config import Settings
from jobs.streams.hosts.job_service import load_host_rules
from testbed.fakes.admission_reviews import review
from testbed.programs.waiting import wait_until
from tests.support.requirements.stream_jobs import APART, TOGETHER, term
from tests.support.service import serve_app
from tests.support.services.sample_snapshot import make_sample_snapshot, node_row

pytestmark = pytest.mark.slow

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
JOB = {
    "job": "ex",
    "namespace": "team",
    "hostPools": {"Own": "createPool({size=1u}, Sys.Exclusive)"},
    "pes": [
        {"id": 0, "operators": [{"name": "A", "placement": 'hostColocation("together")'}]},
        {"id": 1, "operators": [{"name": "B", "placement": 'host("b"), hostExlocation("apart")'}]},
        {"id": 2, "operators": [{"name": "C", "placement": "host(Own)"}]},
    ],
}
NODES = {"items": [{"metadata": {"name": name}} for name in "abc"]}


@pytest.fixture
def client(tmp_path: Path) -> Iterator[httpx.Client]:
    taint = json.dumps([{"key": "streams.ibm.com/exclusive", "value": "ex", "effect": "NoSchedule"}])
    rows = [node_row("a") | {"taints": taint}, node_row("b"), node_row("c")]
    snapshot_file.write_snapshot(make_sample_snapshot(version="v1", nodes=rows), tmp_path / "db.snapshot")
    store = {
        "path": tmp_path / "db",
    }  # fmt: skip
    advice = {"mode": "declared", "namespaces": {"observed": "observe"}}
    settings = {"store": store, "advice": advice, "clusters": [{"name": "c1"}]}
    process = Worker(Settings.model_validate(settings), None)
    process.start()
    with serve_app(process.app) as url, httpx.Client(base_url=url) as http_client:
        yield http_client
    process.close()


def _post(client: httpx.Client, **more: Any) -> httpx.Response:
    return client.post("/v1/host-constraints", json={"job": JOB, "nodes": NODES, **more})


def _admitted(client: httpx.Client, pe: str, **metadata: Any) -> dict[str, Any]:
    """Return the pod of a PE after the webhook has patched it."""
    labels = {"streams.ibm.com/job": "ex", "streams.ibm.com/pe": pe}
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "p", "labels": labels, **metadata},
        "spec": {"containers": [{"name": "c", "image": "x"}]},
    }
    response = client.post("/mutate", json=review(pod)).json()["response"]
    assert response["allowed"] is True
    patch = json.loads(base64.b64decode(response["patch"])) if "patch" in response else []
    patched: dict[str, Any] = jsonpatch.apply_patch(pod, patch)
    return patched


@pytest.mark.parametrize(("namespace", "count"), [("team", 0), ("observed", 1)])
def test_a_job_warns_in_mode_observe(client: httpx.Client, namespace: str, count: int) -> None:
    warnings = _post(client, job=JOB | {"namespace": namespace}).json()["warnings"]
    assert ["does not enforce" in warning for warning in warnings] == [True] * count


def test_pods_of_submitted_job_are_patched(client: httpx.Client) -> None:
    response = _post(client)
    assert response.status_code == 200, response.text
    result = response.json()
    assert [item["pe"] for item in result["pods"]] == [0, 1, 2]
    assert [(item["name"], item["taints"][0]["value"]) for item in result["nodes"]] == [("a", "ex")]
    assert result["stored"] is True
    key = f"streams.ibm.com/hostcolocation.{TOGETHER}"
    wait_until(lambda: key in _admitted(client, "ex-0")["metadata"]["labels"])

    together = _admitted(client, "ex-0")
    assert together["metadata"]["labels"][key] == "together"
    assert together["spec"]["affinity"]["podAffinity"][REQUIRED] == [term(key, "together")]
    named = _admitted(client, "1")
    assert named["spec"]["nodeName"] == "b"
    assert named["metadata"]["labels"][f"streams.ibm.com/hostexlocation.{APART}"] == "apart"
    pooled = _admitted(client, "ex-2")
    expected = result["pods"][2]["manifest"]["spec"]
    assert pooled["spec"]["tolerations"] == expected["tolerations"]
    terms = pooled["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert terms == expected["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]

    assert "nodeName" not in _admitted(client, "ex-7")["spec"], "no such PE"
    assert client.request("DELETE", "/v1/host-constraints/ex").status_code == 204
    wait_until(lambda: "nodeName" not in _admitted(client, "ex-1")["spec"])
    assert client.request("DELETE", "/v1/host-constraints/ex").status_code == 404


def test_a_dry_run_stores_nothing(client: httpx.Client) -> None:
    assert _post(client, dryRun=True).json()["stored"] is False
    assert client.request("DELETE", "/v1/host-constraints/ex").status_code == 404


def test_unplaceable_job_reports_every_conflict(client: httpx.Client) -> None:
    both = 'hostColocation("t"), hostExlocation("x")'
    pes = [{"id": at, "operators": [{"name": f"Op{at}", "placement": both}]} for at in range(2)]
    pes.append({"id": 2, "operators": [{"name": "Far", "placement": 'host("nowhere")'}]})
    response = client.post("/v1/host-constraints", json={"job": {"job": "no", "pes": pes}, "nodes": NODES})
    assert response.status_code == 422
    assert response.headers["content-type"] == "application/problem+json"
    conflicts = response.json()["refused"]
    assert {item["conflict"] for item in conflicts} == {"colocated-and-exlocated", "no-such-node"}
    assert client.request("DELETE", "/v1/host-constraints/no").status_code == 404


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"job": {"job": "x"}, "nodes": []}, "pes"),
        ({"job": "x", "pes": [{"id": 0, "operators": [{"name": "A", "placement": "host("}]}]}, "line 1, column 6"),
        ({"job": JOB, "nodes": [{"kind": "Service"}]}, "Service"),
        ({"job": JOB}, "clusters.kubernetes"),
        ({"job": JOB, "nodes": [], "dryrun": True}, "dryrun"),
    ],
)
def test_invalid_request_is_400_with_location(client: httpx.Client, body: Any, message: str) -> None:
    response = client.post("/v1/host-constraints", json=body)
    assert response.status_code == 400
    assert message in response.json()["detail"]


def test_job_name_is_unique_across_namespaces(client: httpx.Client) -> None:
    assert _post(client).status_code == 200
    response = _post(client, job={**JOB, "namespace": "other"})
    assert (response.status_code, "namespace team" in response.json()["detail"]) == (400, True)


def test_unreadable_jobs_and_those_of_other_clusters_are_skipped(client: httpx.Client, tmp_path: Path) -> None:
    assert _post(client).status_code == 200
    store = ControlStore(tmp_path / "db.control.sqlite")
    store.write(lambda con: control_store.put_document(con, "host-job", "c1/odd", {"job": "odd"}, datetime.now(UTC)))
    assert list(load_host_rules(store, "c1")) == [("team", "ex")]
    assert load_host_rules(store, "c2") == {}


def test_stored_constraints_can_be_read(client: httpx.Client) -> None:
    assert _post(client, dryRun=True).is_success
    assert client.get("/v1/host-constraints").json() == []
    assert client.get("/v1/host-constraints/ex").status_code == 404
    assert _post(client).is_success
    [job] = client.get("/v1/host-constraints").json()
    assert job == client.get("/v1/host-constraints/ex").json()
    assert (job["job"], job["namespace"], [each["pe"] for each in job["pes"]]) == ("ex", "team", ["0", "1", "2"])
    key = f"streams.ibm.com/hostexlocation.{APART}"
    assert job["pes"][1]["pod"]["spec"]["affinity"]["podAntiAffinity"][REQUIRED] == [term(key, "apart")]
