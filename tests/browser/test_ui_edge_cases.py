"""Check the web UI in a real browser with hostile names, tokens, server failures and a large cluster."""

from http import HTTPStatus

import pytest
from playwright.sync_api import Browser, Route, expect

from benchmarks.serving.web_ui import PAGES
from benchmarks.serving.web_ui import build_snapshot as build_large_snapshot
from colocation_advisor.server.access_review import Access
from colocation_advisor.server.auth import AuthPolicy
from tests.support.browser import needs_chromium, open_tab
from tests.support.sample_findings import WEB, build_snapshot
from tests.support.service import FakeBackend, serve_app

pytestmark = [needs_chromium, pytest.mark.slow]

HOSTILE = '<img src=x onerror="window.taken=1">/"\'`&#?</textarea></script><script>window.taken=1</script>'


class Reviewer:
    """Grants the token "may-RIGHT" that right only."""

    async def check(self, token: bytes, right: str, namespace: str | None) -> Access:
        if not token.startswith(b"may-"):
            return Access(HTTPStatus.UNAUTHORIZED)
        return Access(HTTPStatus.OK if token.decode() == f"may-{right}" else HTTPStatus.FORBIDDEN)


def test_markup_in_names_is_text(chromium: Browser) -> None:
    with serve_app(FakeBackend(build_snapshot(web=HOSTILE)).app()) as url, open_tab(chromium, url) as tab:
        page = tab.page
        for link, heading in ((HOSTILE, HOSTILE), ("Findings", "Findings"), ("Placement", "Placement")):
            page.get_by_role("link", name=link, exact=True).first.click()
            expect(page.locator("#content h1")).to_have_text(heading)
            assert page.locator("body img, body script").count() == 0
        assert (tab.errors, tab.external_requests) == ([], [])


def test_link_survives_the_sign_in_and_no_script_can_read_the_token(chromium: Browser) -> None:
    app = FakeBackend(build_snapshot()).app(auth=AuthPolicy(reviewer=Reviewer()))
    with serve_app(app) as url, open_tab(chromium, f"{url}/ui/workload?cluster=c1&name={WEB}") as tab:
        page = tab.page
        expect(page.locator("#token")).to_be_focused()
        assert tab.violations() == []
        for token, text in (
            ("wrong", "rejected this token"),
            ("may-metrics", "ClusterRole viewer"),
            ("may-read", WEB),
        ):
            page.fill("#token", token)
            page.keyboard.press("Enter")
            expect(page.locator("main")).to_contain_text(text)
        assert not any("may-" in request for request in tab.requests)
        assert page.evaluate("[localStorage.length, document.cookie, sessionStorage.length]") == [0, "", 0]
        page.get_by_role("link", name="Placement").click()
        page.fill("#manifest", "kind: Node")
        page.click("#recommend button")
        expect(page.locator("#answer")).to_contain_text("no pod or workload")  # A viewer may ask.
        page.click("#sign-out")
        expect(page.locator("#content")).to_be_empty()
        assert page.context.cookies() == []


def test_late_response_is_ignored_and_a_failure_is_shown(chromium: Browser) -> None:
    with serve_app(FakeBackend(build_snapshot()).app()) as url, open_tab(chromium, f"{url}/ui/findings") as tab:
        page = tab.page
        waiting: list[Route] = []
        page.route("**/*search=encode*", lambda route: waiting.append(route))
        for search in ("encode", "backup"):
            page.fill("#search", search)
            page.keyboard.press("Enter")
        expect(page.locator("td:first-child")).to_have_text(["shop/cart"])
        with page.expect_request_finished():
            waiting[0].continue_()
        page.wait_for_timeout(100)
        assert page.input_value("#search") == "backup"
        page.route("**/v1/pages/*", lambda route: route.abort())
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text("Cannot reach the service")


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
