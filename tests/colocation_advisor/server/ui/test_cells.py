"""Each page shows the right value under each header, and only the values of the selected cluster."""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from xml.etree import ElementTree

import httpx
import msgspec
import pytest

from diagnosis.problems.published import encode_plan, rank_model
from featurestore.records.actions import Action, ActionKind
from featurestore.snapshot import Snapshot
from rules.hosts.label_keys import JOB_LABEL, PE_LABEL
from testbed.fakes.snapshots import table
from tests.support.service import FakeBackend, serve_app
from tests.support.services.sample_findings import (
    BACKUP,
    CART,
    ENCODE,
    UNTIL,
    WEB,
    assessment,
    build_snapshot,
    loss_row,
    pair,
)

MIB = 2**20
NOON = "2026-03-01 12:00"
IDLE = "shop/deployment/idle"
DECISION = {
    "decision": "d1", "at": UNTIL, "cluster": "c1", "namespace": "shop", "pod": "web-1", "function": WEB,
    "mode": "prefer", "outcome": "patched", "satisfiable": True, "node": "n2", "harm": 0.1, "baseline_harm": 0.4,
    "document": {
        "reasons": [{"sentence": "n1 is noisy"}],
        "nodes": [{"name": "n2", "score": 90.0, "reasons": ["quiet"]}],
        "skipped_rules": ["latency"],
        "affinity": {"nodeAffinity": "somewhere"},
    },
}  # fmt: skip


def node(name: str, **more: object) -> dict:
    state = {"ready": True, "schedulable": True, "labels": "{}", "taints": "[]", "allocatable": "{}"}
    return {"node": name, "node_type": "large", "cpu_cores": 4.0, "memory_bytes": 1000 * MIB, **state, **more}


def pod(name: str, workload: str, on: str, cores: float | None, labels: dict | None = None) -> dict:
    identity = {"namespace": workload.partition("/")[0], "pod": name, "workload": workload}
    return {**identity, "node": on, "cpu_request_cores": cores, "started": UNTIL, "labels": json.dumps(labels or {})}


def source(name: str, at: datetime, outcome: str = "ok", reason: str = "") -> dict:
    times = dict.fromkeys(("last_success", "last_attempt", "watermark"), at)
    counts = {"rows": 1, "refused": 2, "rows_total": 1200, "errors_total": 3}
    return {"source": name, "outcome": outcome, "reason": reason, **times, **counts}


def build_two_clusters() -> Snapshot:
    """Complete the sample model of c1. In c2, the same victim has another aggressor on another node."""
    region = {
        "namespace": "etl", "stream_job": "feed", "region": 0, "trigger": "periodic", "state": "PROCESSING",
        "healthy": True, "last_completed_seq_id": 7, "last_consistent_at": UNTIL, "average_drain_ms": 20,
        "average_reset_ms": 30, "reset_attempts": 1, "max_reset_attempts": 5, "seen": UNTIL,
    }  # fmt: skip
    usage = {"dominant": "cpu", "cpu_cores": 0.25, "memory_bytes": 64 * MIB, "network": "high", "disk": "low"}
    added = {
        "nodes": [
            node("n1", schedulable=False),
            node("n2", cpu_used_cores=3.0, memory_used_bytes=100 * MIB),
            node("n3", ready=False),
            node("far", cluster="c2"),
        ],
        "placements": [
            pod("web-1", WEB, "n2", 0.5),
            pod("encode-1", ENCODE, "n2", 1.5),
            pod("encode-2", ENCODE, "n1", None),
            pod("feed-3", "etl/pod/feed", "n3", 0.0, {JOB_LABEL: "feed", PE_LABEL: "feed-3"}),
            pod("web-far", WEB, "far", 1.0) | {"cluster": "c2"},
        ],
        "workload_summaries": [
            assessment(IDLE, "no_latency_signal"),
            assessment(BACKUP, "no_latency_signal"),
            assessment(WEB, interference_class="sensitive", signal="latency", **usage),
            assessment("far/job/hog", cluster="c2"),
        ],
        "health": [
            source("nodes", datetime.now(UTC)),
            source("usage", datetime.now(UTC) - timedelta(days=3)),
            source("windows", UNTIL, "failed", "timeout"),
            source("far", UNTIL) | {"cluster": "c2"},
        ],
        "regions": [region, region | {"cluster": "c2", "stream_job": "far"}],
        "pairs": [pair(WEB, "far/job/hog", 1.0, 0.99, cluster="c2")],
        "hourly_loss": [loss_row(WEB, "far/job/hog", 40.0, cluster="c2")],
    }
    sample = build_snapshot()
    common = {"kind": next(iter(ActionKind)), "reason": "Because."}
    web, cart, _ = rank_model(sample, "c1").findings
    plan = [
        Action(
            rank=1,
            title="Help web.",
            victims=[WEB],
            findings=[1],
            finding_ids=[web.id],
            gain_s_per_day=600.0,
            **common,
        ),
        Action(rank=2, id="cart", title="Help cart.", victims=[CART], findings=[2], finding_ids=[cart.id], **common),
    ]
    added["plans"] = [{"document": encode_plan(msgspec.structs.replace(rank_model(sample, "c1"), plan=plan))}]
    tables = dict(sample.tables)
    for name, rows in added.items():
        tables[name] = table(name, sample[name].to_pylist() + [{"cluster": "c1", **row} for row in rows])
    return replace(sample, tables=tables, clusters=("c1", "c2"))


def read_text(element: ElementTree.Element) -> str:
    return " ".join("".join(element.itertext()).split())


class Page:
    """The text, the labelled figures and the tables of a page."""

    def __init__(self, html: str) -> None:
        self.root = ElementTree.fromstring("<main>" + re.sub(r"<(input|wbr|br)\b[^>]*>", "", html) + "</main>")
        self.text = read_text(self.root)
        self.tiles = {
            read_text(label): read_text(value) for label, value in self.root.iterfind("dl[@class='tiles']/div")
        }

    def read_table(self, title: str) -> list[str]:
        """Return the header and the rows under a heading, with a bar between the cells."""
        return [" | ".join(map(read_text, row)) for row in self.root.iterfind(f"section[h2='{title}']//tr")]

    def read_column(self, title: str, header: str) -> list[str]:
        headers, *rows = (line.split(" | ") for line in self.read_table(title))
        return [row[headers.index(header)] for row in rows]


OpenPage = Callable[..., Page]


@pytest.fixture(scope="module")
def open_page() -> Iterator[OpenPage]:
    def find_decisions(filters: dict, limit: int) -> list[dict]:
        return [DECISION] if all(DECISION[name] == value for name, value in filters.items()) else []

    app = FakeBackend(build_two_clusters()).app(history=find_decisions, stored=lambda name: DECISION)
    with serve_app(app) as url, httpx.Client(base_url=f"{url}/v1/pages", params={"cluster": "c1"}) as client:
        yield lambda page, **query: Page(client.get(page, params=query).raise_for_status().text)


@pytest.mark.parametrize("page", ["overview", "workloads", "workload", "nodes", "requirements", "health"])
def test_a_page_shows_only_its_own_cluster(open_page: OpenPage, page: str) -> None:
    assert "far" not in open_page(page, name=WEB).text
    other = open_page(page, name=WEB, cluster="c2")
    assert "far" in other.text
    assert not re.search("encode|n2|feed", other.text)
    assert other.root.find(".//select[@id='cluster']/option[@selected]").text == "c2"


def test_overview(open_page: OpenPage) -> None:
    page = open_page("overview")
    first = page.root.find(".//article")
    assert re.fullmatch("Warningbatch/encode slowed down shop/web.*12:00 UTC.*Help web.", read_text(first))
    assert "The newest data behind the findings is" in page.text


def test_a_problem(open_page: OpenPage) -> None:
    page = open_page("problem", name="cart")
    expected = {
        "Victim": "shop/cart",
        "Culprit": "batch/backup",
        "Total delay": "90 s",
        "Last seen": NOON,
        "State": "active",
    }
    assert {header: page.read_column("Victims", header)[0] for header in expected} == expected
    assert re.search("batch/backup slowed down shop/cart.*What to do.*Help cart.*Because.*Victims", page.text)


def test_workloads(open_page: OpenPage) -> None:
    assert open_page("workloads").read_table("Profiles") == [
        "Workload | Found as | Class | Delay from neighbours | Delay caused | Main resource | CPU | Memory | Checked",
        "shop/web | victim | sensitive | 2.1 h | - | cpu | 250m | 64 MiB | yes",
        "batch/backup | culprit | unknown | - | 90 s | - | - | - | no latency signal",
        "shop/idle | - | unknown | - | - | - | - | - | no latency signal",
    ]


def test_a_victim(open_page: OpenPage) -> None:
    page = open_page("workload", name="shop/web")
    assert page.tiles == {
        "Delay from named neighbours": "2.1 h",
        "Main resource": "cpu",
        "CPU, 90th percentile": "250m",
        "Memory, 90th percentile": "64 MiB",
        "Network usage": "high",
        "Disk usage": "low",
    }
    assert page.read_column("Who harms it", "Culprit") == ["batch/encode"]
    assert page.read_column("Other neighbours", "Verdict") == ["suspected", "unknown", "unknown", "cleared"]
    assert page.read_table("Pods") == ["Pod | Node | CPU request | Started", f"web-1 | n2 | 500m | {NOON}"]
    assert "Help web." in page.text
    assert not re.search("Whom it harms|Help cart|No pod of this workload|earlier steps|Active since", page.text)


def test_an_aggressor_without_pods(open_page: OpenPage) -> None:
    page = open_page("workload", name=BACKUP)
    assert page.tiles == {"Total delay caused": "90 s"}
    assert page.read_column("Whom it harms", "Victim") == ["shop/cart"]
    assert re.search("No pod of this workload.*Help cart.*no stored history", page.text)


def test_only_an_open_finding_misses_its_action(open_page: OpenPage) -> None:
    assert "No fix was found" in open_page("workload", name="shop/cache").text
    assert "Fix:" not in open_page("workload", name=IDLE).text


def test_a_pair(open_page: OpenPage) -> None:
    assert re.search("20 → 26 ms.*Help web", open_page("pair", victim=WEB, aggressor=ENCODE).text)
    assert open_page("pair", victim=WEB, aggressor=BACKUP).text.endswith("Effect of batch/backup on shop/web")


def test_nodes(open_page: OpenPage) -> None:
    page = open_page("nodes")
    assert page.read_table("Victims and load") == [
        "Node | State | Type | Victims | Pods | CPUs | CPU requested | CPU now | Memory now",
        "n2 | ready | large | 1 | 2 | 4 | 50 % | 75 % | 10 %",
        "n1 | cordoned | large | 0 | 1 | 4 | 0 % | - | -",
        "n3 | not ready | large | 0 | 1 | 4 | 0 % | - | -",
    ]
    assert "No node usage" not in page.text
    assert "No node usage" in open_page("nodes", cluster="c2").text


def test_a_node(open_page: OpenPage) -> None:
    page = open_page("node", name="n2")
    assert (page.tiles["CPU requested"], page.tiles["CPU now"]) == ("50 %", "75 %")
    assert page.read_column("Who suffers here (figures for all nodes)", "Victim") == ["shop/web"]
    assert page.read_table("Running here") == ["Workload | Pods", "shop/web | 1", "batch/encode | 1"]
    with pytest.raises(httpx.HTTPStatusError, match="404"):
        open_page("node", name="far")


def test_decisions(open_page: OpenPage) -> None:
    assert open_page("placement").read_table("Latest decisions") == [
        "Time | Pod | Workload | Mode | Outcome | Ran on",
        f"{NOON} | shop/web-1 | shop/web | prefer | patched | n2",
    ]
    assert not open_page("placement", cluster="c2").read_table("Latest decisions")
    page = open_page("decision", name="d1")
    labels = ("Ran on", "Expected added time there", "On an average node")
    assert [page.tiles[label] for label in labels] == ["n2", "10 %", "40 %"]
    assert page.read_column("Reasons", "Main reason") == ["quiet"]
    assert re.search("Workload: shop/web.*n1 is noisy.*failed: latency.*somewhere", page.text)


def test_requirements(open_page: OpenPage) -> None:
    page = open_page("requirements")
    assert page.read_table("Stream jobs")[1:] == ["etl/feed | 3 | in the pod's own affinity | n3"]
    assert page.read_table("Consistent regions") == [
        "Job | Region | State | Health | Checkpoint | Consistent at | Drain (ms) | Reset (ms) | Reset attempts",
        f"etl/feed | 0 | processing | healthy | 7 | {NOON} | 20 | 30 | 1 of 5",
    ]


def test_health(open_page: OpenPage) -> None:
    page = open_page("health")
    assert (page.tiles["Sources that work"], page.tiles["Workloads checked"]) == ("1 of 3", "3 of 6")
    assert page.read_column("Data sources", "Last run") == ["ok", "stale", "failed: timeout"]
    headers = ("Age of the data", "Rows", "Rejected", "Failed runs")
    assert [page.read_column("Data sources", header)[1] for header in headers] == ["3 d", "1,200", "2", "3"]
    assert "The results are stale" in page.text


def test_a_sorted_and_paged_table_links_to_its_next_states(open_page: OpenPage) -> None:
    title = "Victims and load"
    page = open_page("nodes", table=title, sort="Node", offset=1)
    links = {link.text: httpx.URL(link.get("href")).params for link in page.root.iterfind(".//a[@class='in-place']")}
    assert page.read_column(title, "Node") == ["n2", "n3"]
    assert [links[text]["sort"] for text in ("Node", "State", "Pods")] == ["-Node", "State", "-Pods"]
    assert page.root.find(".//th[@aria-sort]").get("aria-sort") == "ascending"
    assert page.text.endswith("2 to 3 of 3Previous")
    assert "offset" not in links["Previous"]
