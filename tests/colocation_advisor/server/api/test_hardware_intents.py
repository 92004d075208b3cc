"""Tests for the intent API over HTTP, including the worked REST cases 22.1 to 22.18."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from featurestore.store.engine import control_store
from featurestore.store.engine.control_store import ControlStore
from jobs.hpa import input_files
from rules.hpa import model
from tests.support.requirements.intents import (
    GROUP,
    allocatable,
    create_parents,
    example_documents,
    label,
    meta,
    post_example,
)
from tests.support.service import FakeBackend, serve_app

pytestmark = pytest.mark.slow

INTENTS = "/v2/projects/p1/composite-apps/ca1/v1/deployment-intent-groups/dig1/hpa-intents"
CONSUMERS = f"{INTENTS}/i1/hpa-resource-consumers"
REQUIREMENTS = f"{CONSUMERS}/c1/resource-requirements"
INTENT = meta("i1", appName="fwall")
CONSUMER = meta(
    "c1", consumer={"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "core", "container-name": "c"}
)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[httpx.Client, ControlStore]]:
    path = tmp_path_factory.mktemp("control") / "control.sqlite"
    with serve_app(FakeBackend(control=path).app()) as url, httpx.Client(base_url=url) as client:
        yield client, ControlStore(path)


@pytest.fixture
def client(served: tuple[httpx.Client, ControlStore]) -> httpx.Client:
    client, control = served
    control.write(lambda con: con.execute("DELETE FROM resources"))
    create_parents(client)
    return client


def _post(client: httpx.Client, path: str, body: object, status: int = 201) -> Any:
    response = client.post(path, json=body)
    assert response.status_code == status, response.text
    return response.json()


@pytest.fixture
def intent(client: httpx.Client) -> httpx.Client:
    _post(client, INTENTS, INTENT)
    return client


@pytest.fixture
def consumer(intent: httpx.Client) -> httpx.Client:
    _post(intent, CONSUMERS, CONSUMER)
    return intent


def _assert_problem(response: httpx.Response, status: int, message: str) -> None:
    assert response.status_code == status, response.text
    assert response.headers["content-type"] == "application/problem+json"
    assert response.json()["status"] == status
    assert message in response.json()["detail"]


@pytest.mark.parametrize(
    ("namespace", "is_mandatory", "warns"), [("team", True, True), ("team", False, False), ("enforced", True, False)]
)
def test_a_mandatory_requirement_warns_in_mode_observe(
    intent: httpx.Client, namespace: str, is_mandatory: bool, warns: bool
) -> None:
    _post(intent, CONSUMERS, meta("c1", consumer=CONSUMER["spec"]["consumer"] | {"namespace": namespace}))
    response = intent.post(REQUIREMENTS, json=meta("r1", **label("speed", "high", mandatory=is_mandatory)))
    assert (response.status_code, response.json()["metadata"]["name"]) == (201, "r1")
    assert ("does not enforce" in response.headers.get("Warning", "")) == warns


def test_case_22_1_an_empty_list(client: httpx.Client) -> None:
    response = client.get(INTENTS)
    assert (response.status_code, response.text) == (200, "[]")


def test_case_22_2_a_valid_intent_is_created(client: httpx.Client) -> None:
    response = client.post(INTENTS, json=INTENT)
    assert (response.status_code, response.headers["content-type"]) == (201, "application/json")
    assert response.json() == INTENT


def test_case_22_3_duplicate_is_rejected(intent: httpx.Client) -> None:
    _assert_problem(intent.post(INTENTS, json=INTENT), 409, "hpa-intents/i1: already exists")


def test_case_22_4_empty_body_is_rejected(client: httpx.Client) -> None:
    _assert_problem(client.post(INTENTS), 400, "body: empty")


@pytest.mark.parametrize(
    ("path", "content", "message"),
    [
        (INTENTS, "{", "not YAML or JSON"),
        (INTENTS, "[1]", "expected one object"),
        (REQUIREMENTS, json.dumps(meta("r", **allocatable("cpu", True))), "spec.requests"),
        (REQUIREMENTS, json.dumps(meta("r", **allocatable("cpu", "four"))), "'four'"),
        (REQUIREMENTS, json.dumps(meta("r", allocatable="yes", name="cpu", requests=1)), "spec.allocatable"),
        (INTENTS, '{"metadata": {"name": 1}, "spec": {"appName": "a"}}', "metadata.name"),
        (INTENTS, '{"metadata": "i1", "spec": {"appName": "a"}}', "metadata"),
    ],
)
def test_case_22_5_undecodable_body_is_422(consumer: httpx.Client, path: str, content: str, message: str) -> None:
    _assert_problem(consumer.post(path, content=content), 422, message)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (meta("-bad", appName="a"), "metadata.name"),
        (meta("n" * 129, appName="a"), "metadata.name"),
        (meta("i1"), "spec.appName: missing"),
        ({"metadata": {"name": "i1"}}, "spec.appName: missing"),
        (meta("i1", appName="$$$"), "spec.appName"),
        ({"metadata": {"name": "i1", "description": "d" * 1025}, "spec": {"appName": "a"}}, "metadata.description"),
        ({"metadata": {"name": "i1", "userData1": "d" * 513}, "spec": {"appName": "a"}}, "metadata.userData1"),
        ({"metadata": {"name": "i1"}, "spec": {"appName": "a"}, "specs": {}}, "specs: no such field"),
        (meta("i1", appName="a", apName="b"), "spec.apName: no such field"),
        (meta("i1", appName="a", app="b"), "spec.app: differs"),
    ],
)
def test_case_22_6_a_violation_names_its_field(client: httpx.Client, body: object, message: str) -> None:
    _assert_problem(client.post(INTENTS, json=body), 400, message)
    assert client.get(INTENTS).json() == []


def test_case_22_6_name_of_128_characters_is_valid(client: httpx.Client) -> None:
    _post(client, INTENTS, meta("n" * 128, appName="a"))


@pytest.mark.parametrize(
    "path", [INTENTS.replace("p1", "p2"), INTENTS.replace("dig1", "dig2"), f"{INTENTS}/i9/hpa-resource-consumers"]
)
def test_case_22_7_an_unknown_parent(client: httpx.Client, path: str) -> None:
    _assert_problem(client.post(path, json=CONSUMER if "i9" in path else INTENT), 404, "does not exist")
    _assert_problem(client.get(path), 404, "does not exist")


def test_case_22_8_body_name_must_match_path(intent: httpx.Client) -> None:
    _assert_problem(
        intent.put(f"{INTENTS}/i1", json=meta("i2", appName="fwall")), 400, "metadata.name: i2 does not match i1"
    )


def test_case_22_9_an_intent_without_consumers_is_replaced(intent: httpx.Client) -> None:
    assert intent.put(f"{INTENTS}/i1", json=meta("i1", appName="other")).status_code == 200
    assert intent.get(f"{INTENTS}/i1").json() == meta("i1", appName="other", resourceConsumers=[])


def test_case_22_10_an_intent_with_a_consumer_is_not_replaced(consumer: httpx.Client) -> None:
    _assert_problem(consumer.put(f"{INTENTS}/i1", json=meta("i1", appName="other")), 409, "hpa-resource-consumers/c1")
    assert consumer.get(f"{INTENTS}/i1").json()["spec"]["appName"] == "fwall"


def test_case_22_11_missing_item_cannot_be_replaced(client: httpx.Client) -> None:
    _assert_problem(client.put(f"{INTENTS}/i1", json=INTENT), 404, "hpa-intents/i1: does not exist")
    assert client.get(INTENTS).json() == []


def test_case_22_12_an_intent_with_a_consumer_is_not_deleted(consumer: httpx.Client) -> None:
    _assert_problem(consumer.delete(f"{INTENTS}/i1"), 409, "hpa-resource-consumers/c1")
    assert consumer.get(f"{CONSUMERS}/c1").status_code == 200


def test_case_22_13_an_allocatable_resource_needs_a_container(intent: httpx.Client) -> None:
    _post(intent, CONSUMERS, meta("c1", consumer={"kind": "Deployment", "name": "core"}))
    _assert_problem(intent.post(REQUIREMENTS, json=meta("r", **allocatable("cpu", 1))), 400, "container-name")
    _post(intent, REQUIREMENTS, meta("r", **label("gpu", "true")))
    _assert_problem(intent.put(f"{REQUIREMENTS}/r", json=meta("r", **allocatable("cpu", 1))), 400, "container-name")


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (allocatable("cpu", 1, value="x"), "spec.value"),
        (allocatable("cpu", 1, key="cpu"), "spec.key"),
        (label("gpu", "true", requests=1), "spec.requests"),
        (label("gpu", "true", limits=1), "spec.limits"),
        (label("gpu", "true", units="MB"), "spec.units"),
        ({"allocatable": True, "name": "cpu"}, "spec.requests: missing"),
        ({"allocatable": False, "name": "gpu"}, "spec.value: missing"),
        ({"allocatable": True, "requests": 1}, "spec.name: missing"),
        ({"name": "cpu", "requests": 1}, "spec.allocatable: missing"),
    ],
)
def test_case_22_14_each_kind_has_its_own_fields(consumer: httpx.Client, spec: dict[str, Any], message: str) -> None:
    _assert_problem(consumer.post(REQUIREMENTS, json=meta("r", **spec)), 400, message)


def test_case_22_15_children_must_be_deleted_first(consumer: httpx.Client) -> None:
    _post(consumer, REQUIREMENTS, meta("r", **allocatable("cpu", 1)))
    _assert_problem(consumer.delete(f"{CONSUMERS}/c1"), 409, "resource-requirements/r")
    _assert_problem(consumer.put(f"{CONSUMERS}/c1", json=CONSUMER), 409, "resource-requirements/r")
    for path in (f"{REQUIREMENTS}/r", f"{CONSUMERS}/c1", f"{INTENTS}/i1"):
        response = consumer.delete(path)
        assert (response.status_code, response.content) == (204, b"")
    for path in (f"{REQUIREMENTS}/r", f"{CONSUMERS}/c1", f"{INTENTS}/i1"):
        assert consumer.get(path).status_code == 404
        assert consumer.delete(path).status_code == 404


def test_case_22_16_query_parameter_selects_one_item(consumer: httpx.Client) -> None:
    assert consumer.get(INTENTS, params={"intent": "i1"}).json() == consumer.get(f"{INTENTS}/i1").json()
    assert consumer.get(CONSUMERS, params={"consumer": "c1"}).json() == CONSUMER
    _assert_problem(consumer.get(INTENTS, params={"intent": "zzz"}), 404, "hpa-intents/zzz")


def test_case_22_17_two_intents_for_one_application(intent: httpx.Client) -> None:
    _post(intent, INTENTS, meta("i2", appName="fwall"))
    assert [item["metadata"]["name"] for item in intent.get(INTENTS).json()] == ["i1", "i2"]


def test_case_22_18_names_are_unique_per_parent(consumer: httpx.Client) -> None:
    _post(consumer, CONSUMERS, {**CONSUMER, "metadata": {"name": "c2"}})
    for item in ("c1", "c2"):
        _post(consumer, f"{CONSUMERS}/{item}/resource-requirements", meta("r", **allocatable("cpu", 1)))


@pytest.mark.parametrize(
    ("spec", "status", "message"),
    [
        (allocatable("cpu", "0.0005"), 400, "less than 1 millicore"),  # case 4
        (allocatable("cpu", 1.0005), 400, "not a whole number of millicores"),
        (allocatable("cpu", 0), 400, "spec.requests"),
        (allocatable("cpu", -1), 400, "spec.requests"),
        (allocatable("memory", 1, units="m"), 400, "spec.units"),  # case 5
        (allocatable("memory", 1, units="MX"), 400, "spec.units"),
        (allocatable("cpu", 1, units="MB"), 400, "spec.units"),
        (allocatable("nvidia.com/gpu", 1, units="k"), 400, "spec.units"),
        (allocatable("memory", "1Gi", units="MB"), 400, "spec.units"),
        (label("a", True), 422, "spec.value"),  # case 7
        (label("a", "not a value"), 400, "spec.value"),
        (allocatable("nvidia.com/gpu", 1, 2), 400, "spec.limits"),  # case 17
        (allocatable("nvidia.com/gpu", 0.5), 400, "less than 1"),
        (allocatable("nvidia.com/gpu", 1.5), 400, "not a whole number"),
        (allocatable("cpu", 3, 2), 400, "spec.requests"),
        (allocatable("hugepages-2Mi", "3Mi"), 400, "not a whole number of pages"),
        (allocatable("hugepages-2Mi", "4Mi", "6Mi"), 400, "spec.limits"),
        (allocatable("gpu", 1), 400, "spec.name"),
        (allocatable("cpu", 1, weight=0), 400, "spec.weight"),
        (allocatable("cpu", 1, weight=11), 400, "spec.weight"),
        (allocatable("cpu", 1, weight="5"), 422, "spec.weight"),
        (allocatable("cpu", 2**70), 400, "more than any node has"),
    ],
)
def test_invalid_amounts_units_and_weights_are_rejected(
    consumer: httpx.Client, spec: dict[str, Any], status: int, message: str
) -> None:
    _assert_problem(consumer.post(REQUIREMENTS, json=meta("r", **spec)), status, message)
    assert consumer.get(REQUIREMENTS).json() == []


def test_alternative_field_names_are_normalized(intent: httpx.Client) -> None:
    """The field names of EMCO 21.03 and of later versions are accepted too."""
    flat = meta(
        "c1", **{"api-version": "v1", "kind": "Deployment", "replicas": 2, "name": "d", "container-name": "c"}
    )
    assert _post(intent, CONSUMERS, flat)["spec"] == {
        "consumer": {"apiVersion": "v1", "kind": "Deployment", "replicas": 2, "name": "d", "container-name": "c"}
    }
    other = meta("c2", apiVersion="v1", kind="Deployment", name="d", container="c")
    assert _post(intent, CONSUMERS, other)["spec"]["consumer"]["container-name"] == "c"
    nested = meta(
        "r1", allocatable=True, mandatory=True, weight=1, resource={"name": "cpu", "requests": 4, "limits": 4}
    )
    assert _post(intent, REQUIREMENTS, nested)["spec"] == {
        "allocatable": True, "mandatory": True, "weight": 1, "name": "cpu", "requests": 4, "limits": 4,
    }  # fmt: skip
    keyed = meta("r2", allocatable=False, resource={"key": "feature.node.kubernetes.io/intel_qat", "value": "true"})
    assert _post(intent, REQUIREMENTS, keyed)["spec"] == {
        "allocatable": False, "name": "feature.node.kubernetes.io/intel_qat", "value": "true",
    }  # fmt: skip
    for spelling in ("app", "app-name"):
        assert _post(intent, INTENTS, meta(spelling, **{spelling: "fwall"}))["spec"] == {"appName": "fwall"}


@pytest.mark.parametrize("version", ["/v2", ""])
def test_usage_example_is_accepted(tmp_path: Path, version: str) -> None:
    backend = FakeBackend(control=tmp_path / "control.sqlite")
    with serve_app(backend.app()) as url, httpx.Client(base_url=url) as client:
        post_example(client, version)
        shown = client.get(f"{GROUP.removeprefix('/v2')}/hpa-intents").json()
        assert shown == client.get(f"{GROUP}/hpa-intents").json()
        by_app = {item["spec"]["appName"]: item["spec"]["resourceConsumers"] for item in shown}
        assert {app: [item["metadata"]["name"] for item in consumers] for app, consumers in by_app.items()} == {
            "analytics": ["ai-model", "logger"], "fwall": ["api-server", "core-fwall"],
        }  # fmt: skip
        # The API and the file reader must produce the same intents from the same documents.
        items = ControlStore(tmp_path / "control.sqlite").read(lambda con: control_store.list_descendants(con, ""))
        written = tmp_path / "intents.yaml"
        written.write_text("---\n".join(example_documents()))
        stored = model.build_intents((item.path, item.body) for item in items)
        assert stored == input_files.read_intents([written]).intents
        app = f"{GROUP.rpartition('/deployment')[0]}/apps/fwall"
        _assert_problem(client.delete(app), 409, "hpa-intents/fwall-hpa-intent refers to it")


def test_group_placement_is_validated(client: httpx.Client) -> None:
    groups = INTENTS.rpartition("/dig1")[0]
    body = meta("dig2", placement={"anyOf": ["c", "a"]}, compositeProfile="kept")
    assert _post(client, groups, body) == body
    for wrong in ({"anyOf": []}, {}, {"anyOf": ["a"], "allOf": ["a"]}, {"anyOf": ["a", "a"]}, {"oneOf": ["a"]}):
        _assert_problem(client.post(groups, json=meta("dig3", placement=wrong)), 400, "spec.placement")
    _assert_problem(client.post(groups, json=meta("dig3", placement={"anyOf": "a"})), 422, "spec.placement.anyOf")


def test_clusters_are_created_and_listed(client: httpx.Client) -> None:
    _post(client, "/v2/clusters", {"metadata": {"name": "edge"}})
    assert client.get("/clusters").json() == [{"metadata": {"name": "edge"}}]
    assert client.put("/v2/clusters/edge", json=meta("edge", region="north")).status_code == 200
    assert client.delete("/clusters/edge").status_code == 204


@pytest.mark.slow
def test_concurrent_writes_leave_no_orphans(intent: httpx.Client) -> None:
    """Twelve clients create the same consumer while four delete its parent."""

    def create(_: int) -> int:
        return httpx.post(f"{intent.base_url}{CONSUMERS}", json=CONSUMER).status_code

    def delete(_: int) -> int:
        return httpx.delete(f"{intent.base_url}{INTENTS}/i1").status_code

    with ThreadPoolExecutor(16) as pool:
        created, deleted = pool.map(create, range(12)), pool.map(delete, range(4))
        create_statuses, delete_statuses = sorted(created), sorted(deleted)
    assert set(create_statuses) <= {201, 404, 409} and create_statuses.count(201) <= 1
    assert set(delete_statuses) <= {204, 404, 409} and delete_statuses.count(204) <= 1
    assert create_statuses.count(201) + delete_statuses.count(204) == 1
    assert intent.get(CONSUMERS).status_code == (200 if create_statuses.count(201) else 404)
