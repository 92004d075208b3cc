"""Check the web UI in a real browser with hostile names, tokens, server failures and a large cluster."""

import re
from http import HTTPStatus
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Route, expect

from benchmarks.serving.web_ui import PAGES
from benchmarks.serving.web_ui import build_snapshot as build_large_snapshot
from colocation_advisor.server.access_review import Access
from colocation_advisor.server.auth import AuthPolicy
from featurestore.records.causes import Cause
from featurestore.records.findings import Subject
from featurestore.store.engine.database import Store
from jobs.config import StoreSettings
from tests.support.pages.browser import needs_chromium, open_tab
from tests.support.service import FakeBackend, serve_app
from tests.support.services import team_cluster
from tests.support.services.sample_findings import ENCODE, UNTIL, WEB, build_snapshot

pytestmark = [needs_chromium, pytest.mark.slow]

HOSTILE = '<img src=x onerror="window.taken=1">/"\'`&#?</textarea></script><script>window.taken=1</script>'


class Reviewer:
    """Grants the token "may-RIGHT" that right only."""

    async def check(self, token: bytes, right: str, namespace: str | None, peer: str) -> Access:
        if not token.startswith(b"may-"):
            return Access(HTTPStatus.UNAUTHORIZED)
        return Access(HTTPStatus.OK if token.decode() == f"may-{right}" else HTTPStatus.FORBIDDEN)


def test_markup_in_names_is_text(chromium: Browser) -> None:
    with serve_app(FakeBackend(build_snapshot(web=HOSTILE)).app()) as url, open_tab(chromium, url) as tab:
        page = tab.page
        for link, heading in ((HOSTILE, HOSTILE), ("Nodes", "Nodes"), ("Placement", "Placement")):
            page.get_by_role("link", name=link, exact=True).first.click()
            expect(page.locator("#content h1")).to_have_text(heading)
            assert page.locator("body img, body script").count() == 0
        assert (tab.errors, tab.external_requests) == ([], [])


def test_link_survives_the_sign_in_and_no_script_can_read_the_token(chromium: Browser) -> None:
    app = FakeBackend(build_snapshot(has_node=True)).app(auth=AuthPolicy(reviewer=Reviewer()))
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/workload?cluster=c1&name={WEB}") as tab:
        page = tab.page
        expect(page.locator("#token")).to_be_focused()
        assert tab.violations() == []
        for token, text in (
            ("wrong", "rejected this token"),
            ("may-metrics", "ClusterRole viewer"),
            ("may-read", "shop/web"),
        ):
            page.fill("#token", token)
            page.keyboard.press("Enter")
            expect(page.locator("main")).to_contain_text(text)
        assert not any("may-" in request for request in tab.requests)
        assert page.evaluate("[localStorage.length, document.cookie, sessionStorage.length]") == [0, "", 0]
        page.get_by_role("link", name="Placement").click()
        page.fill("#manifest", "kind: Node")
        page.click("#recommend button")
        expect(page.locator("#answer")).to_contain_text("no workload")  # A viewer may ask.
        page.route("**/v1/session", lambda route: route.abort())
        page.click("#sign-out")
        expect(page.locator("#problem")).to_contain_text("sign-out failed")
        page.unroute("**/v1/session")
        page.click("#sign-out")
        expect(page.locator("#content")).to_be_empty()
        assert page.context.cookies() == []


def test_late_response_is_ignored_and_a_failure_is_shown(chromium: Browser) -> None:
    with (
        serve_app(FakeBackend(team_cluster.build_snapshot()).app()) as url,
        open_tab(chromium, f"{url}/ui/workloads") as tab,
    ):
        page = tab.page
        waiting: list[Route] = []
        page.route("**/*search=encode*", lambda route: waiting.append(route))
        for search in ("encode", "export"):
            page.fill("#search", search)
            page.keyboard.press("Enter")
        expect(page.locator("td:first-child")).to_have_text(["shop/export"])
        with page.expect_request_finished():
            waiting[0].continue_()
        page.wait_for_timeout(100)
        assert page.input_value("#search") == "export"
        page.route("**/v1/pages/*", lambda route: route.abort())
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text("Cannot reach the service")


@pytest.mark.extended
def test_pages_of_1000_workloads_are_small_and_paged(chromium: Browser) -> None:
    with serve_app(FakeBackend(build_large_snapshot(1000)).app()) as url, open_tab(chromium, url) as tab:
        page = tab.page
        for path in (*PAGES, "workloads"):
            page.goto(f"{url}/ui/{path}")
            tab.wait()
            assert len(page.content().encode()) < 1_000_000
        page.get_by_role("link", name="Next").click()
        expect(page.locator(".pager")).to_contain_text("51 to 100 of 1,000")
        assert tab.errors == []


def test_a_page_refreshes_itself_unless_the_reader_is_typing(chromium: Browser) -> None:
    with (
        serve_app(FakeBackend(team_cluster.build_snapshot()).app()) as url,
        open_tab(chromium, f"{url}/ui/workloads", clock=True) as tab,
    ):
        tab.wait()
        tab.page.fill("#search", "unfinished")
        tab.page.clock.fast_forward(61_000)
        tab.wait()
        assert tab.page.input_value("#search") == "unfinished"
        tab.page.locator("#search").blur()
        with tab.page.expect_request(re.compile("/v1/pages/workloads")):
            tab.page.clock.fast_forward(61_000)


def write_nodes(directory: Path, nodes: int, victim: str, aggressor: str, last_node: str) -> StoreSettings:
    """Store two windows without memory. The last node has both workloads among 250 pods, and the others have 30."""
    query = """
    INSERT INTO windows BY NAME
    SELECT 'c1' AS cluster, $until - to_minutes(step) AS "time", 60 AS seconds, '' AS node_type, now() AS collected,
        if(n = 0, $last, 'n' || n) AS node, n || '-' || p AS pod, 0.1 * step AS cpu_cores, 64 AS node_cpu_cores,
        if(n = 0 AND p < 2, [$victim, $aggressor][p + 1], 'other/deployment/w' || p) AS workload,
        0 AS cpu_request_cores
    FROM range(1, 3) AS steps(step), range($nodes) AS nodes(n), range(250) AS pods(p) WHERE n = 0 OR p < 30
    """
    values = {"until": UNTIL, "nodes": nodes, "victim": victim, "aggressor": aggressor, "last": last_node}
    path = directory / "nodes.duckdb"
    Store(path).write(lambda con: con.execute(query, values))
    return StoreSettings(path=path)


def test_the_map_of_1000_nodes_is_small_and_begins_with_the_worst(chromium: Browser, tmp_path: Path) -> None:
    app = FakeBackend(build_snapshot()).app(store=write_nodes(tmp_path, 1000, WEB, ENCODE, "worst"))
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/nodes") as tab:
        page = tab.page
        card = page.locator(".map .panel").first
        expect(card).to_contain_text("worstCPU 50 cores of 64 cores at 2026-03-01 12:58 CET")
        assert card.locator(".pods :is(.culprit, .victim)").all_inner_texts() == ["batch/encode", "shop/web"]
        assert "of 1,000 nodes" in page.inner_text("main")
        assert len(page.content().encode()) <= 1_000_000
        card.get_by_role("link", name="shop/web").click()
        expect(page.locator("#content h1")).to_have_text("shop/web")


def test_one_crowded_node_with_long_names_and_no_memory_fits(chromium: Browser, tmp_path: Path) -> None:
    victim, aggressor, node = f"shop/deployment/{'v' * 253}", f"batch/deployment/{'a' * 253}", "n" * 253
    app = FakeBackend(build_snapshot(victim, aggressor)).app(store=write_nodes(tmp_path, 1, victim, aggressor, node))
    pages = {
        "overview": "and 238 more",
        f"node?name={node}": "memory usage was not measured",
        f"workload?name={victim}": "memory usage was not measured",
        f"workload?name={victim}&since=now-1h": "Too little usage is stored",
        "nodes?since=now-1h": "No usage of any pod is stored",
        f"problem?name={Subject(Cause.NEIGHBOUR, victim, aggressor).id}": "v" * 253,
    }
    with serve_app(app) as url, open_tab(chromium, url) as tab:
        for number, (path, text) in enumerate(pages.items()):
            tab.page.goto(f"{url}/ui/{path}")
            expect(tab.page.locator("main")).to_contain_text(text)
            for width in (390, 1360):
                tab.page.set_viewport_size({"width": width, "height": 850})
                script = "all => all.filter(box => box.scrollWidth > box.clientWidth).length"
                assert tab.page.locator("html, .scroll, .panel, .entry").evaluate_all(script) == 0, (number, width)
        assert tab.errors == []
