"""Tests for the OpenAPI document."""

import json
import re
import shlex
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qs, urlsplit

import httpx
import pytest

from colocation_advisor.server.auth import Token
from tests.support.service import FakeBackend, serve_app
from tools.docgen import http_api

AUTHORIZATION = {"Authorization": "Bearer secret-token"}


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    with serve_app(FakeBackend().app(Token("secret-token"))) as url, httpx.Client(base_url=url) as client:
        yield client


@pytest.fixture(scope="module")
def document(client: httpx.Client) -> Any:
    return client.get("/openapi.json", headers=AUTHORIZATION).json()


@pytest.fixture(scope="module")
def reference_page() -> str:
    return http_api.markdown()


def test_documented_methods_are_exactly_the_served_ones(client: httpx.Client, document: Any) -> None:
    assert {"/mutate", "/v1/recommendations", "/v1/findings"} <= set(document["paths"])
    for path, operations in document["paths"].items():
        response = client.patch(path, headers=AUTHORIZATION)
        assert response.status_code == 405, path
        assert set(response.headers["allow"].lower().split(", ")) - {"head"} == set(operations), path


def test_every_route_except_probes_static_files_and_sign_out_requires_the_token(
    client: httpx.Client, document: Any
) -> None:
    public = set()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            response = client.request(method, path, content=b"{}" if method == "post" else None)
            if operation.get("security") == []:
                public.add(path)
                assert response.status_code != 401, path
            else:
                assert response.status_code == 401, path
                assert response.headers["www-authenticate"] == "Bearer"
                assert response.headers["content-type"] == "application/problem+json"
    assert public == {"/", "/ui/{page}", "/page/{file}", "/healthz", "/readyz", "/v1/session"}


def test_every_reference_resolves(document: Any) -> None:
    schemas = set(document["components"]["schemas"])
    references = set(re.findall(r'"\$ref": "([^"]*)"', json.dumps(document)))
    assert references == {f"#/components/schemas/{name}" for name in schemas}
    assert {"ProblemDetails", "AdmissionReview", "NodesPage", "Recommendation"} <= schemas


def test_every_json_response_names_its_schema(document: Any) -> None:
    unnamed = [
        path
        for path, operations in document["paths"].items()
        for operation in operations.values()
        for response in operation["responses"].values()
        for media_type, media in response.get("content", {}).items()
        if "json" in media_type and "$ref" not in json.dumps(media)
    ]
    assert unnamed == ["/openapi.json"]


def test_reference_page_has_every_route_and_schema(client: httpx.Client, document: Any) -> None:
    page = client.get("/v1/pages/api", headers=AUTHORIZATION).text
    assert set(re.findall(r"<code>[A-Z]+ (/[^<]*)", page)) == set(document["paths"])
    assert set(re.findall(r'<details id="([^"]+)"', page)) == set(document["components"]["schemas"])


def test_errors_are_problem_documents(document: Any) -> None:
    nodes = document["paths"]["/v1/nodes"]["get"]
    assert list(nodes["responses"]) == ["200", "default"]
    assert "application/problem+json" in nodes["responses"]["default"]["content"]
    assert {parameter["name"] for parameter in nodes["parameters"]} == {
        "cluster", "node", "node_type", "format", "limit", "offset",
    }  # fmt: skip


def test_parameters_have_types_ranges_and_enum_values(document: Any) -> None:
    schemas = {
        (path, parameter["name"]): {key: value for key, value in parameter["schema"].items() if key != "description"}
        for path in ("/v1/interference", "/v1/decisions", "/v1/functions")
        for parameter in document["paths"][path]["get"]["parameters"]
    }
    assert schemas["/v1/interference", "victim"] == {"type": "string"}
    for location in (("/v1/interference", "limit"), ("/v1/decisions", "offset")):
        assert schemas[location] == {"type": "integer", "minimum": 0}
    assert schemas["/v1/interference", "min_slowdown"] == {"type": "number", "minimum": -1}
    assert schemas["/v1/interference", "min_probability"] == {"type": "number", "minimum": 0, "maximum": 1}
    for location, choices in {
        ("/v1/interference", "status"): ["observed", "predicted", "unknown", "shared_cause", "related"],
        ("/v1/interference", "format"): ["json", "csv"],
        ("/v1/functions", "dominant"): ["cpu", "memory", "network", "disk", "mixed", "none"],
        ("/v1/decisions", "mode"): ["observe", "declared", "prefer", "require"],
    }.items():
        assert schemas[location] == {"type": "string", "enum": choices}


@pytest.mark.parametrize("example", [command for _, command in http_api.EXAMPLES])
def test_documentation_examples_use_existing_routes_and_parameters(
    document: Any, reference_page: str, example: str
) -> None:
    arguments = shlex.split(example)
    url = urlsplit(arguments[-1])
    operation = document["paths"][url.path.removeprefix("{}")]["post" if "--data-binary" in arguments else "get"]
    assert set(parse_qs(url.query, strict_parsing=True)) <= {
        parameter["name"] for parameter in operation["parameters"]
    }
    assert f"    {example.format('http://localhost:8080')}\n" in reference_page
