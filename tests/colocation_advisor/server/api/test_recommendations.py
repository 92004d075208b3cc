"""Tests for the request formats of ``POST /v1/recommendations``."""

from collections.abc import Iterator

import httpx
import pytest

from tests.support.service import FakeBackend, serve_app

POD = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]}}
YAML_POD = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: p\nspec:\n  containers: [{name: c}]\n"


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    with serve_app(FakeBackend().app()) as url, httpx.Client(base_url=url) as client:
        yield client


def test_a_bare_pod_in_json_and_in_yaml_is_the_same(client: httpx.Client) -> None:
    expected = {"pod": POD, "cluster": None, "mode": None}
    assert client.post("/v1/recommendations", json=POD).json() == expected
    assert client.post("/v1/recommendations", content=YAML_POD).json() == expected


@pytest.mark.parametrize(
    ("version", "kind", "spec"),
    [
        *(("apps/v1", kind, {"template": POD}) for kind in ("Deployment", "StatefulSet", "DaemonSet", "ReplicaSet")),
        ("batch/v1", "Job", {"template": POD}),
        ("batch/v1", "CronJob", {"jobTemplate": {"spec": {"template": POD}}}),
        ("serving.knative.dev/v1", "Service", {"template": POD}),
        ("argoproj.io/v1alpha1", "Rollout", {"template": POD}),
    ],
)
def test_workload_is_evaluated_as_its_pod(client: httpx.Client, version: str, kind: str, spec: object) -> None:
    body = {"apiVersion": version, "kind": kind, "metadata": {"name": "web", "namespace": "shop"}, "spec": spec}
    metadata = client.post("/v1/recommendations", json=body).json()["pod"]["metadata"]
    [owner] = metadata["ownerReferences"]
    assert (metadata["namespace"], owner["kind"], owner["name"]) == ("shop", kind, "web")


def test_several_manifests_give_a_list_of_bounded_length(client: httpx.Client) -> None:
    review = "kind: AdmissionReview\nrequest: {object: {kind: Pod, metadata: {name: q}, spec: {containers: [{}]}}}"
    results = client.post("/v1/recommendations", content=f"{YAML_POD}---\nkind: ConfigMap\n---\n{review}").json()
    assert [result["pod"]["metadata"]["name"] for result in results] == ["p", "q"]
    pods = [POD | {"metadata": {"name": f"p{number}"}} for number in range(101)]
    assert "at most 100" in client.post("/v1/recommendations", json={"items": pods}).json()["detail"]


def test_a_bare_pod_may_have_any_fields(client: httpx.Client) -> None:
    pod = {**POD, "pod": {}, "Mode": "require"}
    assert client.post("/v1/recommendations", json=pod).json() == {"pod": pod, "cluster": None, "mode": None}


def test_cluster_and_mode_in_body(client: httpx.Client) -> None:
    body = {"pod": POD, "cluster": "c2", "mode": "require"}
    assert client.post("/v1/recommendations", json=body).json() == body


def test_cluster_and_mode_in_query(client: httpx.Client) -> None:
    response = client.post("/v1/recommendations?cluster=c2&mode=require", content=YAML_POD)
    assert response.json() == {"pod": POD, "cluster": "c2", "mode": "require"}
    wrapped = client.post("/v1/recommendations?mode=observe", json={"pod": POD, "mode": "require"})
    assert wrapped.json() == {"pod": POD, "cluster": None, "mode": "require"}


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("mode=shout", "mode: 'shout' is not one of observe, declared, prefer, require"),
        ("pod=x", "pod: unknown parameter"),
    ],
)
def test_invalid_parameter_is_400(client: httpx.Client, query: str, message: str) -> None:
    response = client.post(f"/v1/recommendations?{query}", content=YAML_POD)
    assert (response.status_code, response.json()["detail"][: len(message)]) == (400, message)


def test_yaml_timestamps_stay_strings(client: httpx.Client) -> None:
    response = client.post("/v1/recommendations", content=YAML_POD.replace("name: p", "name: p\n  at: 2026-03-01"))
    assert response.json()["pod"]["metadata"]["at"] == "2026-03-01"


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"", "no pod or workload"),
        (b"[1]", "expected one object"),
        (b"just text", "expected one object"),
        (b"a: b: c", "body, line 1: not "),
        (b"\xff\xfe\xff", "body, line 1: not "),
        (b"1: 2", "expected a Pod"),
        (b"a: " + b"x" * 1_048_574, "body: YAML longer than 1048576 bytes; send JSON"),
        (b"a: " + b"x" * 1_048_573, "expected a Pod"),  # Exactly at the limit.
        (b"[1]", "expected one object"),
        (b"a: &x [*x]", "aliases are recursive"),
        (b"metadata: {name: web}\nspec: {template: {}}", "give the workload its kind"),
        (b"kind: Pod\n---\nkind: Pod\n", "spec: missing"),
        (b"kind: Pod\nspec: {containers: []}\nspec: {}\n", "duplicate key 'spec'"),
        (b'{"pod": {"kind": "' + b"x" * 9000 + b'", "spec": {}}}', f"only {'x' * 60}"),
        (b'{"pod": 1}', "pod"),
        (b'{"pod": {}, "mode": "shout"}', "mode: 'shout' is not one of observe, declared, prefer, require"),
        (b'{"pod": {"spec": {}}, "Mode": "require"}', "body: unknown field 'Mode'; valid fields: pod, cluster, mode"),
        (
            b'{"pod": {"spec": {}}, "clusters": "c"}',
            "body: unknown field 'clusters'; valid fields: pod, cluster, mode",
        ),
        (b'{"pod": {}, "mode": 7}', "mode: 7 is not one of"),
        (b"!!python/object/apply:os.system [id]", "body, line 1: not "),
        (b"[" * 50_000, "body, line 1: not "),
        (b'{"kind": "Deployment", "spec": {"template": {}}}', "spec.template.spec: missing"),
        (b'{"pod": {"kind": "Node", "spec": {}}}', "no pod or workload in it, only Node"),
        (b'{"request": null}', "spec is missing"),
        (b'{"kind": "Pod", "spec": []}', "spec is missing"),
        (b'{"pod": {"metadata": {"name": "p"}}}', "spec is missing"),
    ],
)
def test_invalid_body_is_400(client: httpx.Client, body: bytes, message: str) -> None:
    response = client.post("/v1/recommendations", content=body)
    assert response.status_code == 400
    assert response.headers["content-type"] == "application/problem+json"
    assert message in response.json()["detail"]
