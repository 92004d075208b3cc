"""Tests for the table endpoints: columns, filters, order, paging and errors."""

import csv
import io
import json
from collections.abc import Iterator
from datetime import UTC, datetime

import httpx
import pytest

from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.snapshots import snapshot
from tests.support.service import AT, FakeBackend, make_decision, serve_app
from tests.support.services.sample_findings import BACKUP, CART, build_snapshot

PAIRS = [
    {"cluster": "c1", "victim": "a", "aggressor": "b", "node_type": "", "status": "observed", "slowdown": 0.25,
     "low": 0.1, "high": 0.4, "probability": 0.99, "effective_overlaps": 80.0, "activations": 900,
     "period_start": datetime(2026, 2, 1, tzinfo=UTC), "period_end": datetime(2026, 3, 1, tzinfo=UTC)},
    {"cluster": "c1", "victim": "b", "aggressor": "a", "node_type": "", "status": "unknown",
     "slowdown": float("nan"), "low": float("-inf"), "high": float("inf"),
     "effective_overlaps": 3.0, "activations": 9},
    {"cluster": "c2", "victim": "a", "aggressor": "c", "node_type": "", "status": "observed", "slowdown": 0.8,
     "low": 0.7, "high": 0.9, "probability": 1.0, "effective_overlaps": 50.0, "activations": 70},
]  # fmt: skip
FUNCTIONS = [
    {"cluster": "c1", "function": "f", "node_type": "", "dominant": "cpu", "cpu": "high", "memory": "low",
     "network": "low", "disk": "low", "source": "measured", "activations": 10, "p50_ms": 12.5, "p95_ms": 20.0},
    {"cluster": "c1", "function": "f", "node_type": "t1", "dominant": "cpu", "cpu": "high", "memory": "low",
     "network": "low", "disk": "low", "source": "measured", "activations": 4, "p50_ms": 11.0, "p95_ms": 19.0},
]  # fmt: skip
NODES = [
    {"cluster": "c1", "node": name, "node_type": "t1", "ready": True, "schedulable": name != "n2", "gpu_count": 0}
    for name in ("n2", "n1", "n3")
]


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    current = snapshot(AT, {"pairs": PAIRS, "functions": FUNCTIONS, "nodes": NODES}, clusters=("c1", "c2"))
    with (
        serve_app(FakeBackend(current).app(configured=("c0",))) as url,
        httpx.Client(base_url=url) as client,
    ):
        yield client


def _rows(response: httpx.Response) -> list[dict[str, str]]:
    assert response.headers["content-type"].startswith("text/csv")
    return list(csv.DictReader(io.StringIO(response.text)))


def test_interference_csv_columns(client: httpx.Client) -> None:
    response = client.get("/v1/interference?format=csv")
    assert response.text.splitlines()[0] == (
        "victim,aggressor,node_type,status,slowdown,low,high,probability,verdict,reason,effective_overlaps,activations,"
        "period_start,period_end,slowdown_p95,signal,cluster"
    )
    strongest = _rows(response)[0]
    assert (strongest["victim"], strongest["slowdown"], strongest["cluster"]) == ("a", "0.25", "c1")
    assert strongest["period_end"] == "2026-03-01T00:00:00Z"


def test_non_finite_numbers_are_null_or_empty(client: httpx.Client) -> None:
    def refuse(constant: str) -> None:
        raise AssertionError(f"bare {constant}")

    response = client.get("/v1/interference?victim=b")
    [row] = json.loads(response.text, parse_constant=refuse)["items"]
    assert (row["slowdown"], row["low"], row["high"], row["effective_overlaps"]) == (None, None, None, 3.0)
    [row] = _rows(client.get("/v1/interference?victim=b&format=csv"))
    assert (row["slowdown"], row["low"], row["high"]) == ("", "", "")


def test_names_may_omit_the_kind() -> None:
    with serve_app(FakeBackend(build_snapshot()).app()) as url:
        [row] = httpx.get(f"{url}/v1/interference?victim=shop/cart&aggressor=batch/backup").json()["items"]
    assert (row["victim"], row["aggressor"], row["slowdown"]) == (CART, BACKUP, 0.8)


def test_filters_are_combined(client: httpx.Client) -> None:
    response = client.get("/v1/interference?victim=a&cluster=c2").json()
    assert (response["total"], [row["aggressor"] for row in response["items"]]) == (1, ["c"])
    assert client.get("/v1/interference?status=shared_cause").json()["items"] == []


@pytest.mark.parametrize(
    ("query", "aggressors"),
    [
        ("min_slowdown=0.25", ["b", "c"]),
        ("min_slowdown=0.26", ["c"]),
        ("min_slowdown=-1", ["b", "c"]),  # An unknown slowdown never matches.
        ("min_probability=0.99", ["b", "c"]),
        ("verdict=found", ["b", "c"]),
        ("min_probability=1", ["c"]),
        ("min_probability=.9&min_slowdown=.2&cluster=c1", ["b"]),
    ],
)
def test_minimum_filters(client: httpx.Client, query: str, aggressors: list[str]) -> None:
    rows = client.get(f"/v1/interference?{query}").json()["items"]
    assert [row["aggressor"] for row in rows] == aggressors


def test_functions_default_to_all_node_types(client: httpx.Client) -> None:
    response = client.get("/v1/functions?format=csv")
    assert response.text.splitlines()[0] == (
        "function,dominant,cpu,memory,network,disk,source,activations,p50_ms,p95_ms,interference_class,class_source,"
        "class_basis,version,earlier_class,cluster"
    )
    assert [row["activations"] for row in _rows(response)] == ["10"]
    assert [row["p50_ms"] for row in client.get("/v1/functions?node_type=t1").json()["items"]] == [11.0]


def test_nodes_are_sorted_and_paged(client: httpx.Client) -> None:
    unpaged = client.get("/v1/nodes").json()
    assert [row["node"] for row in unpaged["items"]] == ["n1", "n2", "n3"]
    assert unpaged["snapshot"] == "v1"
    page = client.get("/v1/nodes?limit=1&offset=1").json()
    assert (page["total"], [row["node"] for row in page["items"]]) == (3, ["n2"])
    assert [row["schedulable"] for row in _rows(client.get("/v1/nodes?format=csv"))] == ["true", "false", "true"]


@pytest.mark.parametrize(
    ("query", "parameter"),
    [
        ("colour=red", "colour"),
        ("format=xml", "format"),
        ("limit=-1", "limit"),
        ("limit=many", "limit"),
        ("limit=100001", "limit"),
        ("offset=1.5", "offset"),
        ("limit=²", "limit"),
        ("offset=-3", "offset"),
    ],
)
@pytest.mark.parametrize("path", ["/v1/functions", "/v1/decisions"])
def test_invalid_parameter_is_400(client: httpx.Client, path: str, query: str, parameter: str) -> None:
    response = client.get(f"{path}?{query}")
    assert response.status_code == 400
    assert response.headers["content-type"] == "application/problem+json"
    assert response.json()["detail"].startswith(f"{parameter}: ")


@pytest.mark.parametrize(
    ("path", "message"),
    [
        (
"interference?status=seen", "status: 'seen' is not one of observed, predicted, unknown, shared_cause, related",),
        ("functions?dominant=gpu", "dominant: 'gpu' is not one of cpu, memory, network, disk, mixed, none"),
        ("decisions?mode=shout", "mode: 'shout' is not one of observe, declared, prefer, require"),
        ("decisions?outcome=", "outcome: '' is not one of patched, held_out, unchanged, skipped"),
        ("regions?state=ASLEEP", "state: 'ASLEEP' is not one of STARTED, PROCESSING, UNHEALTHY, DRAINING, RESETTING, "
         "MAXIMUM_RESET_ATTEMPTS_REACHED, CHECKPOINT_PENDING"),
        ("interference?min_slowdown=much", "min_slowdown: 'much' is not a number of at least -1"),
        ("interference?min_slowdown=nan", "min_slowdown: 'nan' is not a number of at least -1"),
        ("interference?min_slowdown=inf", "min_slowdown: 'inf' is not a number of at least -1"),
        ("interference?min_probability=90", "min_probability: '90' is not a number from 0 to 1"),
        ("nodes?min_slowdown=1", "min_slowdown: unknown parameter; valid parameters: cluster, node, node_type, "
         "format, limit, offset"),
        ("nodes?offset=-3", "offset: '-3' is not a whole number of at least 0 and at most 18 digits"),
        ("nodes?limit=-3", "limit: '-3' is not a whole number from 0 to 100000"),
        *(
            (f"{name}?cluster=c9", "cluster 'c9': neither configured nor imported; available clusters: c0, c1, c2")
            for name in ("functions", "interference", "nodes", "regions", "decisions")
        ),
    ],
)  # fmt: skip
def test_invalid_value_error_lists_valid_values(client: httpx.Client, path: str, message: str) -> None:
    response = client.get(f"/v1/{path}")
    assert (response.status_code, response.json().get("detail")) == (400, message)


@pytest.mark.parametrize(
    ("path", "parameter"),
    [
        ("v1/functions?limit=1&limit=2", "limit"),
        ("v1/interference?status=observed&status=unknown", "status"),
        ("v1/interference?limit=1&offset=0&limit=1", "limit"),
        ("v1/nodes?format=csv&format=csv", "format"),
        ("v1/regions?offset=1&offset=2", "offset"),
        ("v1/decisions?mode=prefer&mode=observe", "mode"),
        ("v1/evidence?victim=a&aggressor=b&victim=c", "victim"),
        ("v2/projects/p/composite-apps/a/1/deployment-intent-groups/g/hpa-intents?intent=a&intent=b", "intent"),
    ],
)
def test_repeated_parameter_is_400(client: httpx.Client, path: str, parameter: str) -> None:
    response = client.get(f"/{path}")
    assert (response.status_code, response.json().get("detail")) == (400, f"{parameter}: parameter is repeated")


def test_repeated_recommendation_parameter_is_400(client: httpx.Client) -> None:
    response = client.post("/v1/recommendations?mode=prefer&mode=require", json={"kind": "Pod", "spec": {}})
    assert (response.status_code, response.json().get("detail")) == (400, "mode: parameter is repeated")


def test_configured_cluster_without_data_has_no_rows(client: httpx.Client) -> None:
    for name in ("functions", "interference", "nodes", "regions", "decisions"):
        assert client.get(f"/v1/{name}?cluster=c0").json()["total"] == 0


def test_decisions_of_removed_cluster_are_listed() -> None:
    backend = FakeBackend(snapshot(AT, {}, clusters=("c2",)))
    with serve_app(backend.app()) as url, httpx.Client(base_url=url) as client:
        client.post("/mutate", content=encode_json(review(uid="u")))  # The fake decision is for cluster c1.
        assert client.get("/v1/decisions?cluster=c1").json()["total"] == 1
        assert client.get("/v1/decisions?cluster=c3").json()["detail"].endswith("available clusters: c2")


def test_an_unknown_path_and_method_are_problems(client: httpx.Client) -> None:
    missing = client.get("/v1/nothing")
    assert (missing.status_code, missing.headers["content-type"]) == (404, "application/problem+json")
    assert missing.json()["title"] == "Not Found"
    assert missing.json()["detail"] == "/v1/nothing: unknown path; GET /openapi.json lists all paths"
    wrong = client.delete("/v1/nodes")
    assert (wrong.status_code, wrong.headers["content-type"]) == (405, "application/problem+json")
    assert wrong.json()["detail"] == "DELETE /v1/nodes: method not allowed; allowed methods: GET, HEAD"
    several = client.patch("/v2/projects/p1")  # Each method has its own handler.
    assert (several.status_code, several.headers["allow"]) == (405, "DELETE, GET, HEAD, PUT")


def test_recent_decisions_are_sorted_and_filtered() -> None:
    backend = FakeBackend()
    with serve_app(backend.app()) as url, httpx.Client(base_url=url) as client:
        for number, mode in enumerate(["observe", "prefer", "prefer"]):
            timestamp = datetime(2026, 3, 1, 12, number, tzinfo=UTC)
            backend.decide_with = lambda request, m=mode, at=timestamp: make_decision(request, mode=m, at=at)  # type: ignore[misc]
            client.post("/mutate", content=encode_json(review(uid=f"u-{number}")))
        items = client.get("/v1/decisions").json()["items"]
        assert [row["decision"] for row in items] == ["u-2", "u-1", "u-0"]
        assert list(items[0])[-1] == "cluster"
        filtered = client.get("/v1/decisions?mode=observe").json()["items"]
        assert [row["decision"] for row in filtered] == ["u-0"]


def test_internal_error_text_is_not_exposed() -> None:
    backend = FakeBackend()

    def broken(filters: object, limit: int) -> list[dict[str, object]]:
        raise RuntimeError("password=hunter2")

    backend.history = broken  # type: ignore[assignment,method-assign]
    with serve_app(backend.app()) as url:
        response = httpx.get(url + "/v1/decisions")
    assert (response.status_code, response.headers["content-type"]) == (500, "application/problem+json")
    assert "hunter2" not in response.text
