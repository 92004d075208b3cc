"""Fuzz the intent API and check every response against the OpenAPI document."""

from collections.abc import Iterator
from typing import Any

import httpx
import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from tests.support.requirements.intents import allocatable, create_parents, meta
from tests.support.service import FakeBackend, serve_app

#: Path parameters that name existing items, so that most requests get past the parent lookup.
_EXISTING = {
    "project": "p1", "composite_app": "ca1", "version": "v1", "group": "dig1", "intent": "i1", "consumer": "c1",
    "requirement": "r1", "app": "a1", "cluster": "edge",
}  # fmt: skip
_CHECKS = [not_a_server_error, status_code_conformance, content_type_conformance, response_schema_conformance]


@pytest.fixture(scope="module")
def url_with_parents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    backend = FakeBackend(control=tmp_path_factory.mktemp("fuzz") / "control.sqlite")
    with serve_app(backend.app()) as url, httpx.Client(base_url=url) as client:
        create_parents(client)
        yield url


def _restore(url: str) -> None:
    """Recreate one item on each level if it was deleted."""
    group = "/v2/projects/p1/composite-apps/ca1/v1/deployment-intent-groups/dig1"
    consumers = f"{group}/hpa-intents/i1/hpa-resource-consumers"
    bodies: dict[str, Any] = {
        "/v2/projects": {"metadata": {"name": "p1"}},
        "/v2/projects/p1/composite-apps": meta("ca1", compositeAppVersion="v1"),
        group.rpartition("/dig1")[0]: {"metadata": {"name": "dig1"}},
        f"{group}/hpa-intents": meta("i1", appName="a1"),
        consumers: meta("c1", consumer={"name": "x", "container-name": "y"}),
        f"{consumers}/c1/resource-requirements": meta("r1", **allocatable("cpu", 1)),
    }
    with httpx.Client(base_url=url) as client:
        for path, body in bodies.items():
            assert client.post(path, json=body).status_code in (201, 409)


@pytest.mark.extended
def test_generated_requests_conform_to_openapi(url_with_parents: str) -> None:
    document = httpx.get(f"{url_with_parents}/openapi.json").json()
    document["paths"] = {path: item for path, item in document["paths"].items() if path.startswith("/v2/")}
    schema = schemathesis.openapi.from_dict(document)
    operations = [result.ok() for result in schema.get_all_operations()]
    assert len(operations) == 41
    _restore(url_with_parents)
    reached: set[int] = set()

    @settings(
        max_examples=90, deadline=None, database=None, derandomize=True, phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )  # fmt: skip
    @given(st.sampled_from(operations).flatmap(lambda operation: operation.as_strategy()), st.integers(0, 9))
    def attempt(case: Any, odds: int) -> None:
        if odds:
            case.path_parameters = {name: _EXISTING[name] for name in case.path_parameters or {}}
        response = case.call(base_url=url_with_parents)
        case.validate_response(response, checks=_CHECKS)
        reached.add(response.status_code)
        if case.method == "DELETE" and response.status_code == 204:
            _restore(url_with_parents)

    attempt()
    assert {200, 201, 400, 404, 409} <= reached, reached
