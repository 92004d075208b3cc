"""Check in a real browser that the pages keep what the reader did, and show the state of sources and drives."""

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest
from playwright.sync_api import Browser, expect

from colocation_advisor.server.auth import AuthPolicy
from featurestore.store.engine.database import Store
from featurestore.store.tables.queries import JobRun, record_run
from jobs.config import StoreSettings
from pipeline.disk_records import Drive
from rules.hosts.label_keys import JOB_LABEL, PE_LABEL
from testbed.fakes.snapshots import snapshot
from tests.browser.test_ui_edge_cases import Reviewer, write_nodes
from tests.support.pages.browser import BrowserTab, needs_chromium, open_tab
from tests.support.service import FakeBackend, serve_app
from tests.support.services.sample_findings import ENCODE, UNTIL, WEB, build_snapshot

pytestmark = [needs_chromium, pytest.mark.slow]

MANIFEST = "kind: ConfigMap"
ANSWER = "The input has no workload to check."


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with serve_app(FakeBackend(build_snapshot(has_node=True)).app()) as address:
        yield address


def submit_manifest(tab: BrowserTab) -> None:
    tab.page.fill("#manifest", MANIFEST)
    tab.page.click("#recommend button")


def refresh(tab: BrowserTab) -> None:
    with tab.page.expect_request(re.compile("/v1/pages/")):
        tab.page.clock.fast_forward(61_000)
    tab.wait()


def test_a_manifest_and_its_answer_survive_a_search_and_a_refresh(chromium: Browser, url: str) -> None:
    with open_tab(chromium, f"{url}/ui/placement", clock=True) as tab:
        page = tab.page
        submit_manifest(tab)
        expect(page.locator("#answer")).to_have_text(ANSWER)
        page.fill("#search", "web")
        page.click("#apply")
        tab.wait()
        refresh(tab)
        assert (page.input_value("#manifest"), page.inner_text("#answer")) == (MANIFEST, ANSWER)
        page.fill("#namespace", "shop")
        page.click("#show")
        expect(page.locator("#recommend")).to_contain_text("in the namespace shop")
        assert (page.input_value("#manifest"), page.inner_text("#answer")) == (MANIFEST, "")
        assert tab.errors == []


def test_a_refresh_keeps_a_half_entered_range_and_its_failure_keeps_the_page(chromium: Browser, url: str) -> None:
    with open_tab(chromium, f"{url}/ui/overview", clock=True) as tab:
        page = tab.page
        tab.wait()
        page.select_option("#range", "custom")
        page.fill("#from", "2026-03-01T09:30")
        page.locator("#from").blur()
        refresh(tab)
        assert (page.input_value("#range"), page.input_value("#from")) == ("custom", "2026-03-01T09:30")
        page.route("**/v1/pages/*", lambda route: route.abort())
        refresh(tab)
        expect(page.get_by_role("alert")).to_contain_text("Cannot reach the service")
        expect(page.locator(".entry").first).to_contain_text("shop/web")
        page.unroute("**/v1/pages/*")
        refresh(tab)
        expect(page.get_by_role("alert")).to_be_hidden()


def test_after_a_sign_out_elsewhere_the_form_asks_to_sign_in_and_keeps_its_text(chromium: Browser) -> None:
    app = FakeBackend(build_snapshot(has_node=True)).app(auth=AuthPolicy(reviewer=Reviewer()))
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/placement") as tab:
        page = tab.page
        page.fill("#token", "may-read")
        page.keyboard.press("Enter")
        expect(page.locator("#manifest")).to_be_visible()
        page.context.clear_cookies()
        submit_manifest(tab)
        page.fill("#token", "may-read")
        page.keyboard.press("Enter")
        expect(page.locator("#manifest")).to_have_value(MANIFEST)


def test_signing_out_in_a_second_tab_clears_the_page(chromium: Browser) -> None:
    app = FakeBackend(build_snapshot(has_node=True)).app(auth=AuthPolicy(reviewer=Reviewer()))
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/placement") as tab:
        page = tab.page
        page.fill("#token", "may-read")
        page.keyboard.press("Enter")
        expect(page.locator("#manifest")).to_be_visible()
        page.context.clear_cookies()
        page.click("#sign-out")
        expect(page.locator("#token")).to_be_visible()
        expect(page.locator("#manifest")).to_be_hidden()
        expect(page.locator("#problem")).not_to_contain_text("failed")


def test_health_shows_a_failure_of_another_process_with_its_system_and_fix(chromium: Browser, tmp_path: Path) -> None:
    store = Store(tmp_path / "store.duckdb")
    app = FakeBackend(build_snapshot()).app(store=StoreSettings(path=store.path))
    now = datetime.now(UTC)
    run = JobRun("c1", "activations", now, now, outcome="failed", reason="status_401", message="whisk: status 401")
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/health", clock=True) as tab:
        expect(tab.page.locator("#content")).to_contain_text("Nothing has been collected")
        store.write(lambda con: record_run(con, run))
        refresh(tab)
        expect(tab.page.locator("#content .problem")).to_have_text(
            "The last run of activations (OpenWhisk) failed: whisk: status 401. Fix: configure a valid key or token."
        )


def test_a_nodes_table_says_how_many_rows_it_has_and_sorts_numbers_by_value(
    chromium: Browser, tmp_path: Path
) -> None:
    app = FakeBackend(build_snapshot()).app(store=write_nodes(tmp_path, 2, WEB, ENCODE, "worst"))
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/node?name=n1") as tab:
        section = tab.page.locator("section", has_text="CPU above the request")
        expect(section.locator(".pager")).to_contain_text("1 to 5 of 30")
        section.get_by_role("link", name="Workload").click()
        expect(section.locator("td:first-child")).to_have_text([re.compile(f"/w{n}$") for n in range(5)])


def test_an_offline_drive_is_not_green(chromium: Browser) -> None:
    drive = Drive(uuid="d1", csi_node="n1", health="GOOD", status="OFFLINE")
    rows = [{"cluster": "c1", "kind": "Drive", "name": "d1", "document": msgspec.json.encode(drive).decode()}]
    app = FakeBackend(snapshot(UNTIL, {"disks": rows})).app()
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/requirements") as tab:
        expect(tab.page.locator("[data-label=Health] .bad")).to_have_text("offline")


def test_processing_elements_are_listed_by_their_number(chromium: Browser) -> None:
    labels = {pe: json.dumps({JOB_LABEL: "feed", PE_LABEL: f"feed-{pe}"}) for pe in (0, 1, 10, 2)}
    pod = {"cluster": "c1", "namespace": "etl", "node": "n1"}
    rows = [pod | {"pod": f"feed-{pe}", "labels": text} for pe, text in labels.items()]
    app = FakeBackend(snapshot(UNTIL, {"placements": rows})).app()
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/requirements") as tab:
        expect(tab.page.locator("[data-label='Processing element']")).to_have_text(["0", "1", "2", "10"])
