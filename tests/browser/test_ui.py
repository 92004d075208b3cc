"""Check in a real browser that the served demo's web UI shows what its API and its store contain."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import httpx
import jsonschema
import pytest
from playwright.sync_api import Browser, expect

from colocation_advisor.demo import example_inputs
from colocation_advisor.report.wording import format_lost
from tests.support.browser import BrowserTab, needs_chromium, open_tab
from tests.support.served_demo import Demo

pytestmark = [needs_chromium, pytest.mark.slow]

#: Set this to a directory to save the screenshots that the documentation uses.
PICTURES = os.environ.get("COLOCATION_PICTURES")
VICTIM = "platform/deployment/meilisearch"
#: The URL of each page, and a text that it must show.
PAGES = {
    "overview": "Who shares a node",
    "findings": "batch/archiver",
    "incidents?cluster=before-fix": "OOM kill",
    "overview?namespace=platform&since=30d": "slowed down platform/",
    "action?name=": "proposed request",
    "workloads": "platform/meilisearch",
    f"workload?name={VICTIM}": "Who harms it",
    "workload?name=batch/archiver": "What to do",
    "workload?cluster=recorded&name=shop/thumbnail": "slowed down shop/thumbnail",
    "pair?cluster=recorded&victim=shop/thumbnail&aggressor=shop/transcode": "Verdict: found",
    "nodes": "node-2",
    "node?name=node-1": "batch/archiver",
    "placement": "patched",
    "requirements": "with PE 0; apart from PE 2",
    "health": "windows",
    "api": "POST /v1/recommendations",
}


@pytest.fixture
def tab(demo: Demo, chromium: Browser) -> Iterator[BrowserTab]:
    options = {"viewport": {"width": 1360, "height": 850}, "permissions": ["clipboard-read", "clipboard-write"]}
    with open_tab(chromium, demo.url, **options) as tab:
        tab.wait()
        yield tab
        assert tab.external_requests == []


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
def test_the_worst_problem_its_severity_and_its_fix_need_no_scrolling(tab: BrowserTab, width: int) -> None:
    tab.page.set_viewport_size({"width": width, "height": 850})
    entry = tab.page.locator(".entry").first
    expect(entry).to_have_text(
        re.compile("Criticalbatch/importer .* killed once.* CES?T.*Fix: Request memory: 2304Mi")
    )
    expect(entry).to_be_in_viewport(ratio=1)


def test_a_preset_keeps_the_cluster_whose_total_agrees_with_the_api(demo: Demo, tab: BrowserTab) -> None:
    tab.page.select_option("#range", "now-6h")
    expect(tab.page).to_have_url(re.compile("cluster=before-fix&since=now-6h"))
    tab.wait()
    findings = httpx.get(f"{demo.url}/v1/findings?cluster=before-fix").json()["findings"]
    total = format_lost(sum(finding["request_s"] or 0 for finding in findings))
    assert f"by cause: {total}" in tab.page.inner_text("main")


def test_nodes_show_their_usage(demo: Demo, tab: BrowserTab) -> None:
    tab.page.goto(f"{demo.url}/ui/node?name=node-1")
    expect(tab.page.locator(".tiles")).to_contain_text("CPU now")


def test_one_click_leads_to_the_evidence_and_a_command_to_copy(demo: Demo, tab: BrowserTab) -> None:
    page = tab.page
    [action, *_] = httpx.get(f"{demo.url}/v1/findings?cluster=before-fix").json()["plan"]
    command = " &&\n".join(change["command"] for change in action["changes"])
    page.get_by_role("link", name=action["title"]).click()
    expect(page.locator(".plot").first).to_contain_text("proposed request 2304Mi")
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


def test_selected_cluster_stays_selected(tab: BrowserTab) -> None:
    tab.page.select_option("#cluster", "recorded")
    expect(tab.page.locator(".bars").first).to_contain_text("shop/transcode")
    tab.page.get_by_role("link", name="Nodes").click()
    expect(tab.page).to_have_url(re.compile("cluster=recorded"))
    expect(tab.page.locator("tbody tr")).to_have_count(2)


def test_form_recommends_or_names_the_error_and_decisions_have_reasons(demo: Demo, tab: BrowserTab) -> None:
    page = tab.page
    page.goto(f"{demo.url}/ui/placement")
    page.click("#recommend button")
    expect(page.locator("#answer")).to_contain_text("podAntiAffinity")
    assert tab.violations() == []
    page.fill("#manifest", "a: b: c")
    page.click("#recommend button")
    expect(page.locator("#answer [role=alert]")).to_contain_text("neither JSON nor YAML")
    page.get_by_role("link", name="patched").first.click()
    expect(page.locator("#content h1")).to_contain_text("Decision for platform/")
    assert tab.violations() == []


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


def test_pictures_of_the_documentation_show_data(demo: Demo, tab: BrowserTab, tmp_path: Path) -> None:
    directory = Path(PICTURES or tmp_path)
    for name, path in (
        ("page", "overview"),
        ("workload", "workload?cluster=after-fix&name=shop/sessions"),
        ("requirements", "requirements"),
    ):
        tab.page.goto(f"{demo.url}/ui/{path}")
        expect(tab.page.locator("main :is(svg, canvas)").first).to_be_visible()
        for scheme in ("light", "dark"):
            tab.page.emulate_media(color_scheme=scheme)
            tab.page.screenshot(path=directory / f"{name}-{scheme}.png")
