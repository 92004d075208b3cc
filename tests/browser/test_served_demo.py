"""Check ``colocate demo --serve``: its web UI in a real browser, and its dashboards through a real Prometheus.

The tests are in one module because they share one demo, which is expensive to start. Those that use the fixture
`scraped` come last, because it adds data to the demo.
"""

import html
import io
import json
import os
import re
import time
from collections.abc import Iterator
from contextlib import redirect_stdout
from datetime import datetime, timedelta
from functools import partial
from itertools import count
from pathlib import Path

import httpx
import jsonschema
import pytest
import yaml
from playwright.sync_api import Browser, expect
from prometheus_client.parser import text_string_to_metric_families

from colocation_advisor.cli import main
from colocation_advisor.demo import example_inputs
from colocation_advisor.demo.fix_story import load_fix_story
from dashboards.registry import DASHBOARDS
from jobs.history.sql_access import open_query
from pipeline.formats import format_lost
from testbed.fakes.admission_reviews import encode_json, review
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from testbed.programs.waiting import wait_until
from tests.support.pages.alert_link import check_link_leads_to_fix
from tests.support.pages.browser import BrowserTab, needs_chromium, open_tab
from tests.support.pages.dashboards import panels
from tests.support.pages.panels import DOCUMENTS, PanelChecker, draw_panels
from tests.support.pages.served_demo import DEMO_TIMEOUT_S, Demo, enrich, serve_demo
from tests.support.services.figures import FigureCollector, list_disagreements
from tools.docgen import metrics
from tools.draw_dashboards.canvas import View

pytestmark = [needs_chromium, needs_prometheus, pytest.mark.extended]

CLUSTERS = ["after-fix", "before-fix", "calls", "functions", "services"]

#: The demo runs no schedule.
ALWAYS_EMPTY = {"Jobs, by the time since their last success", "Job runs per hour"}
#: The pods that the demo sends through the webhook never run.
EMPTY_WITHOUT_OUTCOMES = {"Estimated harm avoided", "Measured gain in the selected trial"}

#: Set this to a directory to save the screenshots that the documentation uses.
PICTURES = os.environ.get("COLOCATION_PICTURES")
VICTIM = "platform/deployment/meilisearch"
#: The URL of each page, and a text that it must show.
PAGES = {
    "overview": "Who shares a node",
    "overview?namespace=platform&since=30d": "slowed down platform/",
    "problem?name=": "proposed request",
    "workloads": "platform/meilisearch",
    f"workload?name={VICTIM}": "Who harms it",
    "workload?name=batch/archiver": "Whom it harms",
    "workload?cluster=functions&name=shop/thumbnail": "slowed down shop/thumbnail",
    "pair?cluster=functions&victim=shop/thumbnail&aggressor=shop/transcode": "Verdict: found",
    "nodes": "node-2",
    "node?name=node-1": "batch/archiver",
    "placement": "patched",
    "requirements": "with PE 0; apart from PE 2",
    "health": "windows",
    "api": "POST /v1/recommendations",
}


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    directory = tmp_path_factory.mktemp("served")
    with serve_demo(directory / "kept", COLOCATE_STORE__PATH=str(directory / "real.duckdb")) as served:
        # The demo posts its examples and its first pods after the server has started.
        wait_until(lambda: httpx.get(f"{served.url}/v1/decisions", timeout=60).json()["total"] > 10, DEMO_TIMEOUT_S)
        yield served


@pytest.fixture(scope="module")
def shared_tab(chromium: Browser) -> Iterator[BrowserTab]:
    with open_tab(chromium, "about:blank", permissions=["clipboard-read", "clipboard-write"]) as tab:
        yield tab


@pytest.fixture
def tab(shared_tab: BrowserTab) -> Iterator[BrowserTab]:
    shared_tab.requests.clear()
    shared_tab.errors.clear()
    shared_tab.page.set_viewport_size({"width": 1360, "height": 850})
    shared_tab.page.emulate_media(color_scheme="light")
    yield shared_tab
    shared_tab.page.goto("about:blank")  # An open page would keep refreshing itself.
    assert shared_tab.external_requests == []


@pytest.fixture
def overview(demo: Demo, tab: BrowserTab) -> BrowserTab:
    tab.page.goto(demo.url)
    tab.wait()
    return tab


@pytest.fixture(scope="module")
def prometheus(demo: Demo) -> Iterator[PanelChecker]:
    # Scrape the server twice, as if two replicas served the same snapshot.
    pages = [f"{demo.url}/metrics", f"{demo.url.replace('127.0.0.1', 'localhost')}/metrics"]
    with start_prometheus(scrape=pages, interval="2s") as url:
        yield PanelChecker(url)


def find_empty(prometheus: PanelChecker, expected: set[str]) -> set[str]:
    """Return the empty panels. A rate needs two scrapes, so wait for any that are not `expected`."""
    until = time.monotonic() + 60
    while True:
        empty = {title for document in DOCUMENTS.values() for title in prometheus.empty(document)}
        if empty <= expected or time.monotonic() > until:
            return empty
        time.sleep(2)


@pytest.fixture(scope="module")
def empty_at_first(prometheus: PanelChecker) -> set[str]:
    return find_empty(prometheus, ALWAYS_EMPTY | EMPTY_WITHOUT_OUTCOMES)


@pytest.fixture(scope="module")
def scraped(demo: Demo, prometheus: PanelChecker, empty_at_first: set[str]) -> PanelChecker:
    enrich(demo)
    httpx.post(f"{demo.url}/mutate", content=encode_json(review(namespace=1)))
    wait_until(lambda: prometheus.series('colocation_decided_latency_ratio{compliant="no"}'), DEMO_TIMEOUT_S)
    return prometheus


# This comes first, because an incident's alert ends after 30 minutes.
def test_an_alert_links_to_the_fix(demo: Demo) -> None:
    check_link_leads_to_fix(lambda path: httpx.get(demo.url + path, timeout=60).raise_for_status().text, "before-fix")


def test_prints_recommendation_and_ignores_store_variable(demo: Demo) -> None:
    output = demo.output
    assert output.index(f"Open {demo.url}/") < output.index("4. Place") < output.index("6. Scan")
    assert output.index("A second scan") < output.index("The web UI is")
    assert not (demo.directory.parent / "real.duckdb").exists()
    assert (demo.directory / "colocation.duckdb").exists()


def test_the_terminal_and_the_page_place_the_application_alike(demo: Demo) -> None:
    clusters = re.findall(r"fwall fits on the cluster ([^,]+),", demo.output)
    assert clusters
    assert f"<span>{', '.join(clusters)}</span>" in httpx.get(f"{demo.url}/v1/pages/requirements", timeout=60).text


def test_the_overview_has_the_sentences_of_the_terminal(demo: Demo) -> None:
    for query in ("", "cluster=after-fix"):
        page = html.unescape(httpx.get(f"{demo.url}/v1/pages/overview?{query}", timeout=60).text)
        sentences = re.findall('(?:<h1|class="sentence")>([^<]+)', page)
        assert len(sentences) == 3
        assert [each for each in sentences if each not in " ".join(demo.output.split())] == []


@pytest.mark.parametrize(("cluster", "namespace"), [("services", "batch"), ("calls", "reports"), ("calls", "shop")])
def test_a_namespace_selects_findings_and_changes_none(demo: Demo, cluster: str, namespace: str) -> None:
    whole, selected = (
        httpx.get(f"{demo.url}/v1/findings?cluster={cluster}&namespace={name}", timeout=60).json()
        for name in ("", namespace)
    )
    by_id = {each["id"]: each for each in whole["findings"] + whole["other_causes"]}
    findings = selected["findings"] + selected["other_causes"]
    assert findings == [by_id[each["id"]] for each in findings] != []


@pytest.fixture(scope="module", params=CLUSTERS)
def figures(demo: Demo, request: pytest.FixtureRequest) -> FigureCollector:
    with httpx.Client(base_url=demo.url, timeout=120) as client:
        collector = FigureCollector(client, demo.directory, request.param)
        collector.read_outputs()
    return collector


def test_all_outputs_give_a_problem_the_same_figures(figures: FigureCollector) -> None:
    assert len({each.output for each in figures.readings if each.subject.startswith("slowed latency")}) > 10
    lines = figures.faults + list_disagreements(figures.readings)
    assert not lines, "\n".join(lines)


def test_an_alert_gives_the_size_of_the_headline(demo: Demo) -> None:
    report = httpx.get(f"{demo.url}/v1/findings?cluster=before-fix", timeout=60).json()
    families = text_string_to_metric_families(httpx.get(f"{demo.url}/metrics", timeout=60).text)
    alerts = [each.labels for family in families if family.name == "colocation_alert" for each in family.samples]
    [alert] = [each for each in alerts if (each["cluster"], each["kind"]) == ("before-fix", "compute")]
    size = alert["summary"].partition(": ")[2]
    assert " → " in size and any(size in problem["title"] for problem in report["problems"])


def test_the_proof_agrees_with_the_incident_and_with_the_clients(demo: Demo) -> None:
    report = httpx.get(f"{demo.url}/v1/findings?cluster=after-fix", timeout=60).json()
    [incident] = [each for each in report["incidents"] if each["resource"] == "cpu"]
    reliefs = {each["victim"]: each["proof"]["reliefs"] for each in report["findings"]}
    latencies = {each["workload"]: each["latency_s"][1] for each in incident["victims"]}
    for service, slowdown in load_fix_story().measure_remaining_slowdowns().items():
        workload = f"platform/deployment/{service}"
        [relief] = reliefs[workload]
        after = relief["after"]
        assert after["value"] == pytest.approx((1 + slowdown) * after["usual"], abs=after["margin"])
        # The proof selects its minutes by the load of the culprit, and not by the times of the incident.
        assert relief["before"]["value"] == pytest.approx(latencies[workload], rel=0.07)


@pytest.mark.parametrize("node", ["node-1", "node-2"])
def test_a_node_counts_the_victims_that_the_map_marks(demo: Demo, node: str) -> None:
    def read(page: str) -> str:
        return httpx.get(f"{demo.url}/v1/pages/{page}&cluster=functions", timeout=60).text

    marked = len(re.findall('title="(?:culprit and )?victim"', read(f"nodes?search={node}")))
    assert f"<dt>Victims</dt><dd>{marked}</dd>" in read(f"node?name={node}")


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_no_link_leads_to_an_error_or_an_empty_page(demo: Demo, cluster: str) -> None:
    """Follow every link, except those that reorder a table, and all but the first few to a pair or a problem."""
    pages = ("overview", "workloads", "nodes", "placement", "requirements", "health")
    paths = [f"{page}?cluster={cluster}" for page in pages]
    dead_ends = []
    pairs = count()
    problems = count()
    with httpx.Client(base_url=f"{demo.url}/v1/pages", timeout=60) as client:
        for path in paths:
            if path.startswith("pair") and next(pairs) >= 5:
                continue
            if path.startswith("problem") and next(problems) >= 20:
                continue
            response = client.get(path)
            text = html.unescape(response.text)
            content = text.partition("</h1>")[2]
            has_content = re.search("<table|<li|<textarea|data-chart|<article|No node of this cluster", content)
            if not (response.is_success and has_content) or re.search("No fix was found", text):
                dead_ends.append(path)
            links = re.findall(rf'href="(\w+\?cluster={cluster}[^"#]*)', text)
            paths += sorted({link for link in links if "table=" not in link} - set(paths))
    assert dead_ends == []
    assert {"problem", "workload", "node"} <= {path.partition("?")[0] for path in paths}


@pytest.mark.parametrize("path", PAGES)
def test_page_is_current_accessible_and_fits_a_phone(demo: Demo, tab: BrowserTab, path: str) -> None:
    page = tab.page
    name = httpx.get(f"{demo.url}/v1/findings").json()["plan"][0]["id"] if path.endswith("=") else ""
    page.goto(f"{demo.url}/ui/{path}{name}")
    tab.wait()
    text = page.inner_text("main")
    assert PAGES[path] in text
    assert "stale" not in text and "The newest data" not in text
    assert tab.violations() == []
    page.emulate_media(color_scheme="dark")
    expect(page.locator("body")).to_have_css("background-color", "rgb(20, 23, 27)")
    assert tab.violations("color-contrast") == []
    page.set_viewport_size({"width": 360, "height": 740})
    assert page.evaluate("document.documentElement.scrollWidth") == 360
    assert tab.errors == []


@pytest.mark.parametrize("width", [1360, 390])
def test_the_worst_problem_its_severity_and_its_fix_need_no_scrolling(overview: BrowserTab, width: int) -> None:
    overview.page.set_viewport_size({"width": width, "height": 850})
    entry = overview.page.locator(".entry").first
    expect(entry).to_have_text(
        re.compile("Criticalbatch/importer .*node-1.* OOM-killed once.* CES?T.*Fix: Request memory: 2304Mi")
    )
    expect(entry).to_be_in_viewport(ratio=1)


def test_the_timeline_leads_to_the_kill_whose_change_needs_no_scrolling(overview: BrowserTab) -> None:
    page = overview.page
    page.set_viewport_size({"width": 1360, "height": 900})
    expect(page.locator(".lanes .is-critical rect")).to_have_css("fill", "rgb(168, 35, 28)")
    page.locator(".lanes .is-critical a").click()
    expect(page).to_have_url(re.compile("problem.*since=.*until="))
    expect(page.locator("#fix tbody tr").first).to_have_text("shop/sessionsmemory requestnone2304Mi")
    for part in ("#fix table", "#fix .risk", "#fix .copyable"):
        expect(page.locator(part).first).to_be_in_viewport(ratio=1)
    assert page.evaluate("scrollY") == 0


def test_a_preset_keeps_the_cluster_whose_total_agrees_with_the_api(demo: Demo, overview: BrowserTab) -> None:
    overview.page.select_option("#range", "now-6h")
    expect(overview.page).to_have_url(re.compile("cluster=before-fix&since=now-6h"))
    overview.wait()
    findings = httpx.get(f"{demo.url}/v1/findings?cluster=before-fix").json()["findings"]
    total = format_lost(sum(finding["request_s"] or 0 for finding in findings))
    assert f"by cause: {total}" in overview.page.inner_text("main")


def test_nodes_show_their_usage(demo: Demo, tab: BrowserTab) -> None:
    tab.page.goto(f"{demo.url}/ui/node?name=node-1")
    expect(tab.page.locator(".tiles")).to_contain_text("CPU now")


def test_one_click_leads_to_the_evidence_and_a_command_to_copy(demo: Demo, overview: BrowserTab) -> None:
    page = overview.page
    [action, *_] = httpx.get(f"{demo.url}/v1/findings?cluster=before-fix").json()["plan"]
    command = " &&\n".join(change["command"] for change in action["changes"])
    page.get_by_role("link", name=action["title"]).click()
    expect(page.locator("#fix ~ .columns").first).to_contain_text("proposed request 2304Mi")
    expect(page.locator("#fix .lead")).to_be_in_viewport()
    button = page.locator(".copyable:visible").get_by_role("button")
    button.click()
    expect(button).to_have_text("Copied")
    assert page.evaluate("navigator.clipboard.readText()") == command


def test_filters_and_order_are_in_the_url_and_keep_the_focus(demo: Demo, tab: BrowserTab) -> None:
    page = tab.page
    page.goto(f"{demo.url}/ui/workloads")
    page.fill("#namespace", "batch")
    page.keyboard.press("Enter")
    expect(page.locator("tbody tr")).to_have_count(5)
    page.fill("#search", "BATCH/C")
    page.keyboard.press("Enter")
    expect(page.locator("tbody tr")).to_have_count(2)
    for direction in ("ascending", "descending"):
        page.get_by_role("link", name="Workload").last.press("Enter")
        expect(page.locator(f"th[aria-sort={direction}] a")).to_be_focused()
    page.reload()
    expect(page.locator("td:first-child")).to_have_text(["batch/compactor", "batch/checksum"])


def test_selected_cluster_stays_selected(overview: BrowserTab) -> None:
    overview.page.select_option("#cluster", "functions")
    expect(overview.page.locator(".bars").first).to_contain_text("shop/transcode")
    overview.page.get_by_role("link", name="Nodes", exact=True).click()
    expect(overview.page).to_have_url(re.compile("cluster=functions"))
    expect(overview.page.locator("tbody tr")).to_have_count(2)


def test_the_tabs_keep_the_cluster_and_link_to_the_served_one(demo: Demo, tab: BrowserTab) -> None:
    for entry, text in (("Workloads", "sensitive"), ("Placement", "patched"), ("Requirements", "apart from PE 2")):
        tab.page.goto(demo.url)
        tab.wait()
        tab.page.get_by_role("navigation").get_by_role("link", name=entry).click()
        expect(tab.page.locator("#content h1")).to_have_text(entry)
        expect(tab.page.locator("#cluster")).to_have_value("before-fix")
        tab.page.get_by_role("link", name="services", exact=True).click()
        expect(tab.page.locator("tbody").filter(has_text=text).first).to_be_visible()


def test_the_victim_of_the_kill_is_advised_away_from_its_node(demo: Demo) -> None:
    manifest = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "sessions", "namespace": "shop"}}
    manifest["spec"] = {"template": {"spec": {"containers": [{"name": "main"}]}}}
    response = httpx.post(f"{demo.url}/v1/recommendations?cluster=before-fix", json=manifest, timeout=60)
    best, worst = response.json()["nodes"]
    assert (best["name"], worst["name"]) == ("node-2", "node-1")
    assert "batch/deployment/importer got shop/deployment/sessions killed" in " ".join(worst["reasons"])


def test_sql_has_the_nodes_and_regions_of_the_api(demo: Demo) -> None:
    for view, columns in (("nodes", "cluster node cpu_cores"), ("regions", "cluster stream_job average_drain_ms")):
        items = httpx.get(f"{demo.url}/v1/{view}", timeout=60).json()["items"]
        with open_query(demo.store, f"SELECT {', '.join(columns.split())} FROM {view}") as (_, result):
            rows = result.to_arrow_table().to_pylist()
        assert rows == [{column: item[column] for column in columns.split()} for item in items] != []


def test_form_recommends_or_names_the_error_and_decisions_have_reasons(demo: Demo, tab: BrowserTab) -> None:
    page = tab.page
    page.goto(f"{demo.url}/ui/placement")
    page.click("#recommend button")
    expect(page.locator("#answer")).to_contain_text("podAntiAffinity")
    expect(page.locator("#answer h3")).to_contain_text("Risky: platform/")
    assert tab.violations() == []
    page.fill("#manifest", "a: b: c")
    page.click("#recommend button")
    expect(page.locator("#answer [role=alert]")).to_contain_text("line 1: not YAML or JSON")
    page.get_by_role("link", name="patched").first.click()
    expect(page.locator("#content h1")).to_contain_text("Decision for platform/")
    assert tab.violations() == []


DEPLOYMENT = """\
apiVersion: apps/v1
kind: Deployment
metadata: {name: meilisearch}
spec:
  replicas: 1
  selector: {matchLabels: &labels {app: meilisearch}}
  template:
    metadata: {labels: *labels}
    spec:
      containers: [{name: main, resources: {requests: {cpu: 10m}}}]
"""
TOO_LARGE = DEPLOYMENT.replace("meilisearch", "large").replace("10m", "8")
#: A manifest, the selected namespace, and a part of the answer.
MANIFESTS = {
    "anchor": (DEPLOYMENT, "", "Unknown: the release fits"),
    "namespace": (DEPLOYMENT, "platform", "Risky: platform/meilisearch"),
    "no kind": (TOO_LARGE.replace("kind: Deployment\n", ""), "", "no kind"),
    "indent": (DEPLOYMENT.replace("  selector", " selector"), "", "line 6"),
    "tab": (DEPLOYMENT.replace("  replicas", "\treplicas"), "", "line 5"),
    "template": (DEPLOYMENT.replace("replicas: 1", "replicas: {{ .Values.replicas }}"), "", "helm template"),
    "no containers": (TOO_LARGE.replace("containers", "container"), "", "containers is missing"),
    "operator": (
        f"{DEPLOYMENT}---\n{{apiVersion: db.example/v1, kind: Store}}",
        "",
        "Not checked: 1 object",
    ),
    "second too large": (f"{DEPLOYMENT}---\n{TOO_LARGE}", "platform", "No: 1 of 2 workloads does not fit"),
}


@pytest.mark.parametrize("name", MANIFESTS)
def test_the_form_answers_as_the_command_does(
    demo: Demo, tab: BrowserTab, name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    manifest, namespace, expected = MANIFESTS[name]
    tab.page.goto(f"{demo.url}/ui/placement?namespace={namespace}")
    tab.page.fill("#manifest", manifest)
    tab.page.click("#recommend button")
    answer = tab.page.locator("#answer :is(h3, [role=alert])")
    expect(answer).to_contain_text(expected)
    file = tmp_path / "release.yaml"
    file.write_text(manifest)
    options = ["--cluster=services", f"--file={file}", *([f"--namespace={namespace}"] if namespace else [])]
    main(["--config", str(demo.directory / "colocate.toml"), "recommend", *options])
    printed = " ".join(" ".join(capsys.readouterr()).split())
    assert answer.inner_text().removeprefix("Manifest") in printed


def test_the_page_and_the_command_use_the_same_words_for_users_manifests(
    demo: Demo, external_inputs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    files = sorted((external_inputs / "cases" / "manifests").glob("*.yaml"))
    assert files
    for file in files:
        url = f"{demo.url}/v1/pages/recommendations?cluster=services"
        page = httpx.post(url, content=file.read_bytes(), timeout=60).raise_for_status().text
        answer = html.unescape(re.sub("<[^>]+>", " ", page.partition("<details")[0]))
        Path("Manifest").write_bytes(file.read_bytes())  # A reason can name the file, and the page calls it so.
        options = ["--cluster=services", "--file=Manifest"]
        with redirect_stdout(io.StringIO()) as printed:
            main(["--config", str(demo.directory / "colocate.toml"), "recommend", *options])
        # The terminal wraps the cells of its table, which changes the order of the words.
        assert sorted(re.findall(r"\w+", answer)) == sorted(re.findall(r"\w+", printed.getvalue())), file.name


def open_range(demo: Demo, tab: BrowserTab, path: str, start: datetime, seconds: float) -> None:
    since, until = (f"{at:%Y-%m-%dT%H:%M:%SZ}" for at in (start, start + timedelta(seconds=seconds)))
    tab.page.goto(f"{demo.url}/ui/{path}&since={since}&until={until}")
    tab.wait()


def read_end(demo: Demo, cluster: str) -> datetime:
    report = httpx.get(f"{demo.url}/v1/findings?cluster={cluster}", timeout=60).json()
    return datetime.fromisoformat(report["until"]).replace(second=0)


def test_a_range_that_cuts_its_minutes_shows_the_calls_and_invents_nothing(demo: Demo, tab: BrowserTab) -> None:
    open_range(
        demo, tab, "workload?cluster=calls&name=shop/web", read_end(demo, "calls") - timedelta(seconds=210), 111
    )
    expect(tab.page.locator("#why table")).to_contain_text("calls to data/postgres")
    assert "replicas" not in tab.page.inner_text("#why")
    expect(tab.page.locator(".entry .sentence").first).to_contain_text(
        re.compile(r"reports/export.* for 1\.[89] min")
    )
    assert tab.page.locator(".bars").count() == 0  # They would lack the calls.


def test_a_range_before_a_fix_has_the_current_state(demo: Demo, tab: BrowserTab) -> None:
    path = "workload?cluster=after-fix&name=platform/query"
    for seconds in (300, 3600):
        open_range(demo, tab, path, read_end(demo, "after-fix") - timedelta(minutes=9), seconds)
        expect(tab.page.locator(".entry")).to_have_text([re.compile("Solvedbatch/archiver.*Fixed since.*Proof")])


def test_a_range_after_a_fix_does_not_blame_its_rollout(demo: Demo, tab: BrowserTab) -> None:
    start = read_end(demo, "after-fix") - timedelta(minutes=2)
    open_range(demo, tab, "workload?cluster=after-fix&name=platform/query", start, 180)
    expect(tab.page.locator("#why")).to_contain_text("What changed")
    assert "rollout" not in tab.page.inner_text("#why")
    assert [text for text in tab.page.locator(".entry").all_inner_texts() if "rollout" in text] == []


def test_a_range_before_a_culprit_ran_has_no_card_about_it(demo: Demo, tab: BrowserTab) -> None:
    open_range(demo, tab, "overview?cluster=calls", read_end(demo, "calls") - timedelta(minutes=9), 150)
    assert not [text for text in tab.page.locator(".entry").all_inner_texts() if "reports/export" in text]


def test_a_short_rise_during_a_shortage_is_shown_in_its_namespace(demo: Demo, tab: BrowserTab) -> None:
    tab.page.goto(f"{demo.url}/ui/overview?cluster=calls&namespace=edge")
    expect(tab.page.locator(".entry .sentence")).to_have_text([re.compile("edge/gateway was slow.* → ")])
    tab.page.get_by_role("link", name="See the evidence").click()
    expect(tab.page.locator("h1.sentence")).to_contain_text("reports/export")


def test_an_answer_starts_from_the_usual_latency_of_its_card(demo: Demo, tab: BrowserTab) -> None:
    tab.page.goto(f"{demo.url}/ui/workload?cluster=before-fix&name=platform/query&since=6h")
    [of_card] = re.findall(r"([\d.]+) → ", tab.page.inner_text(".entry .sentence"))
    [of_answer] = re.findall(r"against the usual ([\d.]+) ms", tab.page.inner_text("#why"))
    # The card has the incident's own calm samples, and the answer has the record's level.
    assert float(of_answer) == pytest.approx(float(of_card), rel=0.05)


def test_a_short_range_gives_no_advice_for_harm_that_it_does_not_show(demo: Demo, tab: BrowserTab) -> None:
    for minutes in range(10, 80, 7):
        start = read_end(demo, "services") - timedelta(minutes=minutes)
        open_range(demo, tab, f"workload?cluster=services&name={VICTIM}", start, 420)
        assert not re.search(r"disrupted|\b([\d.]+) → \1 ms", tab.page.inner_text("main")), minutes


def test_a_solved_problem_shows_the_proof_of_the_selected_victim(demo: Demo, tab: BrowserTab) -> None:
    report = httpx.get(f"{demo.url}/v1/findings?cluster=after-fix", timeout=60).json()
    [web] = [each for each in report["findings"] if each["victim"] == "platform/deployment/web"]
    [problem] = [each for each in report["problems"] if web["id"] in each["findings"]]
    tab.page.goto(f"{demo.url}/ui/problem?cluster=after-fix&name={problem['id']}")
    row = tab.page.get_by_role("region", name="Victims").get_by_role("row").filter(has_text="platform/web")
    expect(row.locator("[data-label='Last seen']")).to_have_text("before the fix")
    row.locator("[data-label=Harm] a").click()
    expect(tab.page.locator(".entry .remedy")).to_have_text(
        f"Proof for platform/web: {web['receipt']['description']}"
    )


def test_an_unknown_namespace_is_explained_and_a_known_one_selects_its_cluster(demo: Demo, tab: BrowserTab) -> None:
    page = tab.page
    for path in ("node?name=node-1&namespace=platfrom", "workloads?cluster=functions&namespace=shpo"):
        page.goto(f"{demo.url}/ui/{path}")
        expect(page.locator("#content h1")).to_contain_text("No workloads found in the namespace")
        expect(page.locator("#content .warning")).to_contain_text(re.compile("did you mean .*(platform|shop)"))
    page.goto(f"{demo.url}/ui/overview?namespace=openwhisk%20")
    expect(page.locator("#cluster")).to_have_value("functions")
    page.goto(f"{demo.url}/ui/overview?cluster=functions&namespace=shop")
    expect(page.locator("#content")).to_contain_text("shop/thumbnail")


def test_the_links_to_a_class_keep_the_search_and_the_order(demo: Demo, tab: BrowserTab) -> None:
    tab.page.goto(f"{demo.url}/ui/workloads?search=platform/p&table=Profiles&sort=-Workload")
    tab.page.get_by_role("link", name="sensitive", exact=True).click()
    expect(tab.page).to_have_url(re.compile("class=sensitive"))
    expect(tab.page.locator("td:first-child")).to_have_text(["platform/pushgateway", "platform/prometheus"])


def test_responses_match_their_schemas(demo: Demo) -> None:
    with httpx.Client(base_url=demo.url, timeout=60) as client:
        document = client.get("/openapi.json").json()
        for schema in document["components"]["schemas"].values():
            schema.setdefault("additionalProperties", False)
        tables = ("functions", "workloads", "interference", "nodes", "regions", "decisions", "findings", "sources")
        responses = [client.get(f"/v1/{name}") for name in (*tables, "trials", "replication/control")]
        for victim, aggressor in ((VICTIM, "batch/deployment/archiver"), ("shop/thumbnail", "shop/transcode")):
            responses.append(client.get("/v1/evidence", params={"victim": victim, "aggressor": aggressor}))
        for name in ("disk-plans", "recommendations"):
            response = client.post(f"/v1/{name}", content=example_inputs.STATEFUL_SET.read_bytes())
            responses.append(response)
    for response in responses:
        operation = document["paths"][response.url.path][response.request.method.lower()]
        schema = operation["responses"]["200"]["content"]["application/json"]["schema"]
        jsonschema.validate(response.json(), {**schema, "components": document["components"]})
    assert responses[-1].json()["disks"]["plan"]["node-2"] == {"data-web-0": "ssd-c", "logs-web-0": "ssd-c"}


def test_pictures_of_the_documentation_show_data(demo: Demo, tab: BrowserTab) -> None:
    for name, path in (
        ("page", "overview"),
        ("workload", "workload?cluster=after-fix&name=shop/sessions"),
        ("requirements", "requirements"),
    ):
        tab.page.goto(f"{demo.url}/ui/{path}")
        expect(tab.page.locator("main :is(svg, canvas)").first).to_be_visible()
        if PICTURES:
            for scheme in ("light", "dark"):
                tab.page.emulate_media(color_scheme=scheme)
                tab.page.screenshot(path=Path(PICTURES, f"{name}-{scheme}.png"))


def test_every_exposed_metric_is_in_the_reference(demo: Demo) -> None:
    documented = {metrics.name(family) for family in metrics.families()}
    for family in text_string_to_metric_families(httpx.get(f"{demo.url}/metrics").text):
        assert family.name + {"counter": "_total"}.get(family.type, "") in documented


def test_few_panels_are_empty_on_the_unchanged_demo_and_none_on_a_first_screen(empty_at_first: set[str]) -> None:
    assert empty_at_first <= ALWAYS_EMPTY | EMPTY_WITHOUT_OUTCOMES
    assert empty_at_first.isdisjoint(panel["title"] for board in DOCUMENTS.values() for panel in board["panels"])


@pytest.mark.usefixtures("empty_at_first")
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_the_dashboard_has_the_problems_and_numbers_of_the_api_in_each_namespace(
    prometheus: PanelChecker, demo: Demo, cluster: str
) -> None:
    """Prometheus scrapes two replicas, which must not double a number."""
    wait_until(lambda: len(prometheus.series("up == 1")) == 2, DEMO_TIMEOUT_S)
    namespaces = prometheus.choices(DOCUMENTS["findings"], cluster=cluster)["namespace"]
    assert len(namespaces) > 1
    for namespace in ("", *namespaces):
        query = {"cluster": cluster, "namespace": namespace}
        report = httpx.get(f"{demo.url}/v1/findings", params=query, timeout=60).json()
        chosen = {"cluster": cluster, "namespace": namespace or ".*"}
        read_number = partial(prometheus.read_number, "findings", **chosen)

        rows = prometheus.read_rows("findings", "Problems", **chosen)
        problems = [each for each in report["problems"] if each["is_current"]]
        assert {row["problem"]: row["title"] for row in rows} == {each["id"]: each["title"] for each in problems}
        assert namespace or [row["problem"] for row in rows] == [each["id"] for each in problems] != []
        severities = [each["severity"] for each in problems if cluster != "after-fix"]  # All are solved there.
        for title, severity in (("Critical problems", "critical"), ("Warnings", "warning")):
            assert read_number(title) == (severities.count(severity) if problems or report["assessed"] else None)

        listed = {name for problem in problems for name in problem["findings"]}
        expected = {each["id"] for each in report["other_causes"] if each["id"] in listed}
        assert namespace or expected <= {
            row["id"] for row in prometheus.read_rows("findings", "Other causes", **chosen)
        }

        delay_s = 0
        for finding in report["findings"]:
            if namespace in ("", finding["victim"].split("/")[0], finding["aggressor"].split("/")[0]):
                delay_s += finding["request_s"] or 0
        assert (read_number("Delay from neighbours") or 0) == pytest.approx(delay_s), namespace
        if report["workloads"]:
            assert read_number("Workloads checked") == pytest.approx(report["assessed"] / report["workloads"])


def test_outcomes_fill_the_other_panels(scraped: PanelChecker) -> None:
    assert find_empty(scraped, ALWAYS_EMPTY) == ALWAYS_EMPTY


@pytest.mark.external("npm")
@pytest.mark.parametrize("name", DASHBOARDS)
def test_grafana_draws_every_panel_and_its_links_lead_to_pages(
    chromium: Browser, scraped: PanelChecker, demo: Demo, name: str
) -> None:
    find_empty(scraped, ALWAYS_EMPTY)
    variables = {"ui": [demo.url], "trial_cluster": ["functions"], "trial_namespace": ["tried"]}
    drawn = draw_panels(chromium, scraped.url, name, View(width=1280, since="now-1h", variables=variables))
    assert drawn.keys() == {panel["title"] for panel in panels(DOCUMENTS[name])}
    assert {title for title, panel in drawn.items() if "no data" in dict(panel.remarks)} <= ALWAYS_EMPTY
    for panel in DOCUMENTS[name]["panels"]:
        assert panel["type"] == "row" or {"not drawn", "stand-in"}.isdisjoint(dict(drawn[panel["title"]].remarks))
    links = {link for panel in drawn.values() for row in panel.rows[:1] for value in row for link in value.links}
    assert links
    for link in links:
        if link.startswith("/d/"):
            assert link.removeprefix("/d/").partition("?")[0] in {each["uid"] for each in DOCUMENTS.values()}
        else:
            assert httpx.get(link.replace("/ui/", "/v1/pages/"), timeout=60).status_code == 200, link


@pytest.mark.parametrize("name", DASHBOARDS)
def test_every_variable_has_values(scraped: PanelChecker, name: str) -> None:
    choices = scraped.choices(DOCUMENTS[name])
    assert all(choices.values()), choices
    if "cluster" in choices:
        assert choices["cluster"] == CLUSTERS


def test_makes_only_recorded_requests(scraped: PanelChecker, demo: Demo) -> None:
    log = (demo.directory / "log").read_text(encoding="utf-8")
    assert "snapshot loaded" in log
    assert "was not recorded" not in log


def test_renaming_a_metric_in_a_dashboard_empties_its_panel(scraped: PanelChecker) -> None:
    metric = "colocation_pair_slowdown_ratio"
    renamed = json.loads(json.dumps(DOCUMENTS["findings"]).replace(metric, f"{metric}_renamed"))
    assert "Slowdown over time" in set(scraped.empty(renamed))


def test_every_rule_expression_is_valid(scraped: PanelChecker, repository: Path) -> None:
    groups = yaml.safe_load((repository / "dashboards" / "prometheus" / "rules.yaml").read_text())["groups"]
    for rule in (rule for group in groups for rule in group["rules"]):
        result = scraped.series(rule["expr"])
        if "record" in rule and "colocation:" not in rule["expr"]:  # This server records nothing itself.
            assert result, rule["record"]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_dashboard_for_one_job_shows_no_series_of_another(scraped: PanelChecker, name: str) -> None:
    text = json.dumps(DOCUMENTS[name])
    restricted = json.loads(text.replace(r"job=~\".*\"", r"job=~\"another\""))
    assert set(scraped.empty(restricted)) == {panel["title"] for panel in panels(restricted)}
    assert not any(scraped.choices(restricted).values())
