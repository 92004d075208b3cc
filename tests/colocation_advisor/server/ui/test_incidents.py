"""Incidents on the pages and in the metrics."""

import re
from collections.abc import Iterator
from dataclasses import replace

import httpx
import msgspec
import pytest

from featurestore.records.causes import IncidentCause
from featurestore.records.incidents import HarmKind, IncidentVictim
from featurestore.snapshot import Snapshot
from testbed.fakes.snapshots import table
from tests.support.service import FakeBackend, serve_app
from tests.support.services.memory_incident import explain_recorded_kill
from tests.support.services.sample_findings import UNTIL, WEB, build_snapshot
from tests.support.services.sample_incidents import build_kill

RECORDED = explain_recorded_kill(UNTIL)


@pytest.fixture(scope="module")
def snapshot() -> Snapshot:
    base = build_snapshot()
    own = build_kill(cause=IncidentCause.OWN, culprits=[], reason="It reached its <b>limit.")
    cluster = base.clusters[0]
    rows = [
        {"cluster": name, "id": each.id, "last_seen": each.last_seen, "document": msgspec.json.encode(each).decode()}
        for name, each in ((cluster, build_kill(3000)), (cluster, own), (cluster, RECORDED), ("other", build_kill(5)))
    ]
    return replace(base, created=UNTIL, tables={**base.tables, "incidents": table("incidents", rows)})


@pytest.fixture(scope="module")
def client(snapshot: Snapshot) -> Iterator[httpx.Client]:
    with serve_app(FakeBackend(snapshot).app()) as url, httpx.Client(base_url=f"{url}/v1/pages") as client:
        yield client


def read_rows(client: httpx.Client, path: str) -> list[str]:
    """Return the cells of each incident's row after its time."""
    rows = re.findall(r'data-label="When".*?</td>(.*?)</tr>', client.get(path).raise_for_status().text)
    return [" ".join(re.sub(r"<[^>]*>", " ", row).split()) for row in rows]


def test_each_page_lists_its_incidents_with_the_latest_first(client: httpx.Client) -> None:
    recorded = ["node-1 memory data/importer shop/sessions, shop/catalog OOM kill, slowdown"]
    old = "n1 memory batch/hog shop/web OOM kill"
    own = "n1 memory its own failure shop/web OOM kill"
    assert read_rows(client, "overview") == [own]
    assert read_rows(client, "node?name=node-1") == read_rows(client, "workload?name=data/importer") == recorded
    assert read_rows(client, "workload?name=shop/web") == [own, old]


def test_a_workloads_page_says_why_its_pod_died(client: httpx.Client) -> None:
    assert "shop/web was killed on n1. It reached its &lt;b&gt;limit." in client.get("workload?name=shop/web").text


def test_an_incident_without_a_problem_opens_from_the_overview(client: httpx.Client) -> None:
    [name] = re.findall(r'data-label="When".*?name=(\w+)', client.get("overview").text)
    assert re.search("belongs to no problem.*It reached its", client.get(f"problem?name={name}").text)


def test_an_incident_is_told_and_drawn(client: httpx.Client) -> None:
    page = client.get(f"problem?name={RECORDED.id}").text
    assert (
        "grew from 25 to 771 MiB in 45 s, within its request of 850 MiB."
        " shop/sessions, which has no memory request, was killed." in page
    )
    for text in ("data/importer (culprit)", "capacity 2.3 GiB", "shop/catalog: latency", ">killed<", "Victims"):
        assert text in page
    assert client.get("problem?name=0").status_code == 404


@pytest.mark.slow
def test_fifty_repeats_are_one_row_that_opens_to_its_occurrences() -> None:
    victim = IncidentVictim(workload=WEB, harm=[HarmKind.LATENCY], latency_s=(0.01, 0.03))
    repeats = [
        build_kill(11 + 29 * turn, node=f"n{turn % 2}", resource="cpu", victims=[victim]) for turn in range(50)
    ]
    rows = [
        {"cluster": "c1", "id": each.id, "last_seen": each.last_seen, "document": msgspec.json.encode(each).decode()}
        for each in reversed(repeats)
    ]
    base = build_snapshot()
    model = replace(base, tables={**base.tables, "incidents": table("incidents", rows)})
    with serve_app(FakeBackend(model).app()) as url, httpx.Client(base_url=f"{url}/v1/pages") as client:
        assert read_rows(client, "workload?name=shop/web") == ["n0, n1 CPU batch/hog shop/web slowdown"]
        assert (
            f'{repeats[0].id}">50 times in 24 h, last at 2026-03-01 11:49 UTC'
            in client.get("workload?name=shop/web").text
        )
        assert "1 to 10 of 50" in client.get(f"problem?name={repeats[0].id}").text
