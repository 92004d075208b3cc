"""Check the web UI in a real browser with hostile names, tokens, server failures and large clusters."""

import threading
import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, Route, expect

from jobs.server.auth import Token
from pipeline.errors import BadInput, TemporaryError
from tests.support.browser import TIMEOUT_MS, BrowserTab, needs_chromium, open_tab
from tests.support.service import AT, FakeBackend, serve_app
from tests.support.snapshots import snapshot

pytestmark = [needs_chromium, pytest.mark.slow]

HOSTILE = '<img src=x onerror="window.taken=1">/"\'`</script><script>window.taken=1</script>'
TOKEN = "s3cret-token"


def node(name: str, cluster: str = "c1", used: float = 1.0) -> dict[str, Any]:
    return {"cluster": cluster, "node": name, "node_type": name, "ready": True, "schedulable": True, "cpu_cores": 4.0,
            "memory_bytes": 100.0, "cpu_used_cores": used, "memory_used_bytes": 1.0, "used_at": AT}  # fmt: skip


def pair(victim: str, aggressor: str, slowdown: float = 0.5, cluster: str = "c1") -> dict[str, Any]:
    return {"cluster": cluster, "victim": victim, "aggressor": aggressor, "node_type": "", "status": "observed",
            "slowdown": slowdown, "low": 0.1, "high": 0.9, "probability": 0.99, "effective_overlaps": 40.0,
            "activations": 9}  # fmt: skip


def placement(function: str, on: str, cluster: str = "c1") -> dict[str, Any]:
    return {"cluster": cluster, "uid": function + on, "namespace": "ns", "pod": "p", "node": on, "function": function,
            "phase": "Running"}  # fmt: skip


def health(source: str, reason: str = "") -> dict[str, Any]:
    return {"cluster": "c1", "source": source, "last_success": AT, "last_attempt": AT,
            "outcome": "failed" if reason else "ok", "reason": reason, "rows": 1, "refused": 0, "watermark": AT,
            "rows_total": 1, "errors_total": 0}  # fmt: skip


def explanation(*, explained: Mapping[str, Any]) -> dict[str, Any]:
    base = {
            "status": "observed", "slowdown": 0.5, "low": 0.1, "high": 0.9, "probability": 0.99, "period_start": None,
            "period_end": None, "model": {}, "estimate": {"slowdown": None}, "covariates": {}, "placebo": None,
            "naive": None, "baseline_ms": {}, "other_direction": None, "missing": [],
            "evidence": {"effective_overlaps": 40.0, "activations": 9, "runs": None, "alone": None, "nodes": []},
    }  # fmt: skip
    return {**base, **explained}


def test_markup_in_names_is_escaped(chromium: Browser) -> None:
    backend = FakeBackend(snapshot(AT, {
        "nodes": [node(HOSTILE)], "placements": [placement(HOSTILE, HOSTILE)], "pairs": [pair(HOSTILE, HOSTILE)],
        "health": [health(HOSTILE, HOSTILE)],
    }))  # fmt: skip
    row = {
           "decision": HOSTILE.replace("/", ""), "at": AT, "satisfiable": True, "cluster": "c1",
           **dict.fromkeys(("namespace", "pod", "function", "mode", "outcome", "node", "snapshot"), HOSTILE),
    }  # fmt: skip
    reason = {"rule": HOSTILE, "sentence": HOSTILE, "evidence": None}
    recommendation = {
        "decision": HOSTILE, "snapshot": HOSTILE, "mode": HOSTILE, "satisfiable": True, "outcome": HOSTILE,
        "affinity": {HOSTILE: HOSTILE}, "patch": [{"value": HOSTILE}], "skipped_rules": [HOSTILE],
        "nodes": [{"name": HOSTILE, "score": 1.0, "reasons": [HOSTILE]}], "reasons": [reason],
    }  # fmt: skip
    explained = explanation(explained={
        "victim": HOSTILE, "aggressor": HOSTILE, "meaning": HOSTILE, "missing": [HOSTILE],
        "model": {"model": HOSTILE}, "covariates": {HOSTILE: 0.1}, "baseline_ms": {HOSTILE: 1.0},
        "placebo": {"meaning": HOSTILE}, "naive": {"meaning": HOSTILE}, "other_direction": pair(HOSTILE, HOSTILE),
    })  # fmt: skip
    app = backend.app(
        history=lambda filters, limit: [row],
        stored=lambda name: {**row, "document": recommendation},
        recommend=lambda request: recommendation,
        explain=lambda *_: [explained],
    )
    with serve_app(app) as url, open_tab(chromium, url) as tab:
        page = tab.page
        page.locator("#map button").first.click()
        expect(page.locator("#evidence .meaning")).to_have_text(f"{HOSTILE}.")
        page.locator("#decision-rows button").click()
        expect(page.locator("#decision-rows .details li").first).to_contain_text(HOSTILE)
        page.fill("#pod", "spec: {}")
        page.get_by_role("button", name="Recommend", exact=True).click()
        expect(page.locator("#recommendation .reasons li")).to_contain_text(HOSTILE)
        assert page.locator("#node-rows th").inner_text() == HOSTILE
        assert page.locator("#sources th").inner_text() == HOSTILE
        expect(page.locator("#findings .finding .name")).to_have_text([HOSTILE, HOSTILE])
        assert page.evaluate("window.taken") is None
        assert page.locator("body img, body script").count() == 0
        assert (tab.errors, tab.external_requests) == ([], [])


@pytest.fixture
def tab_with_token(chromium: Browser) -> Iterator[BrowserTab]:
    backend = FakeBackend(snapshot(AT, {"nodes": [node("n1")], "pairs": [pair("a", "b")]}))
    with serve_app(backend.app(Token(TOKEN, None))) as url, open_tab(chromium, url) as tab:
        yield tab


def test_token_is_requested_and_stored_only_in_session(tab_with_token: BrowserTab) -> None:
    page = tab_with_token.page
    expect(page.locator("#sign-in")).to_be_visible()
    expect(page.locator("#token")).to_be_focused()
    expect(page.locator("#main")).to_be_hidden()
    page.keyboard.type("wrong")
    page.keyboard.press("Enter")
    expect(page.locator("#problem")).to_have_text("The service rejected this token.")
    page.fill("#token", TOKEN)
    page.keyboard.press("Enter")
    expect(page.locator("#node-rows th")).to_have_text("n1")
    expect(page.locator("#sign-in")).to_be_hidden()
    expect(page.locator("#problem")).to_be_hidden()
    assert page.input_value("#token") == ""
    assert not any(TOKEN in url for url in [page.url, *tab_with_token.requests])
    assert page.evaluate("[localStorage.length, document.cookie, sessionStorage.length]") == [0, "", 1]
    page.reload()
    expect(page.locator("#node-rows th")).to_have_text("n1")
    page.click("#forget")
    expect(page.locator("#sign-in")).to_be_visible()
    expect(page.locator("#main")).to_be_hidden()
    assert page.evaluate("sessionStorage.length") == 0


def test_unreachable_service_shows_error_and_keeps_data(chromium: Browser) -> None:
    backend = FakeBackend(snapshot(AT, {"nodes": [node("n1")], "pairs": [pair("a", "b")]}))
    with serve_app(backend.app()) as url:
        visit = open_tab(chromium, url)
        tab = visit.__enter__()
        expect(tab.page.locator("#map td button")).to_have_count(1)
    try:
        tab.page.click("#refresh")
        expect(tab.page.locator("#problem")).to_have_text(
            "Cannot reach the service. The page shows the last data that it received."
        )
        assert tab.page.get_attribute("#problem", "role") == "alert"
        expect(tab.page.locator("#node-rows th")).to_have_text("n1")
    finally:
        visit.__exit__(None, None, None)


def test_section_failures_show_messages(chromium: Browser) -> None:
    backend = FakeBackend(snapshot(AT, {"nodes": [node("n1")], "pairs": [pair("a", "b"), pair("b", "a")]}))

    def explain(current: object, victim: str, *_: object) -> list[Any]:
        if victim == "a":
            raise TemporaryError("store", "busy", "colocation.duckdb: in use by another process")
        raise BadInput("function 'b': no such function")

    def broken(filters: object, limit: int) -> list[dict[str, object]]:
        raise RuntimeError("secret")

    with (
        serve_app(backend.app(explain=explain, history=broken)) as url,
        open_tab(chromium, url) as tab,
    ):
        page = tab.page
        expect(page.locator("#problem")).to_have_text("internal error; see the server log for details.")
        expect(page.locator("#node-rows th")).to_have_text("n1")
        page.get_by_role("button", name="a with b:").click()
        expect(page.locator("#evidence-body")).to_have_text("colocation.duckdb: in use by another process.")
        page.keyboard.press("Escape")
        page.get_by_role("button", name="b with a:").click()
        expect(page.locator("#evidence-body")).to_have_text("function 'b': no such function.")


def test_large_cluster_is_paginated_and_searchable(chromium: Browser) -> None:
    names = [f"ns/f{number:03d}" for number in range(120)]
    current = snapshot(AT, {
        "nodes": [node(f"node-{number:03d}", used=number / 100) for number in range(300)],
        "placements": [placement(name, "node-299") for name in names],
        "pairs": [pair(victim, aggressor, (row + column) / 100) for row, victim in enumerate(names)
                  for column, aggressor in enumerate(names)],
    })  # fmt: skip
    with serve_app(FakeBackend(current).app()) as url, open_tab(chromium, url) as tab:
        page = tab.page
        expect(page.locator("#nodes-count")).to_have_text("The 50 busiest of 300 nodes.")
        assert page.locator("#node-rows th").first.inner_text() == "node-299"
        expect(page.locator("#node-rows tr")).to_have_count(50)
        page.locator("#node-rows summary").first.click()
        expect(page.locator("#node-rows details").first).to_contain_text("and 70 more")
        page.click("#nodes-more")
        expect(page.locator("#node-rows tr")).to_have_count(100)
        expect(page.locator("#node-rows details").first).to_have_attribute("open", "")
        expect(page.locator("#map tbody tr")).to_have_count(20)
        expect(page.locator("#pairs-count")).to_contain_text("the 20 strongest of 120 victims")
        assert page.locator("#map tbody th").first.inner_text() == "ns/f119"
        page.select_option("#pairs-size", "10")
        expect(page.locator("#map tbody tr")).to_have_count(10)
        page.fill("#pairs-search", "F007")
        expect(page.locator("#pairs-count")).to_contain_text("“F007”")
        page.fill("#nodes-search", "node-007")
        expect(page.locator("#node-rows tr")).to_have_count(1)
        page.fill("#nodes-search", "nowhere")
        expect(page.locator("#nodes-count")).to_have_text("0 nodes matching “nowhere”, busiest first.")
        assert tab.errors == []


def test_cluster_selector(chromium: Browser) -> None:
    rows = {"nodes": [node("east-1", "east"), node("west-1", "west")],
            "pairs": [pair("a", "b", cluster="east"), pair("x", "y", cluster="west")]}  # fmt: skip
    with (
        serve_app(FakeBackend(snapshot(AT, rows, clusters=("east", "west"))).app()) as url,
        open_tab(chromium, url) as tab,
    ):
        page = tab.page
        expect(page.locator("#node-rows th")).to_have_text("east-1")
        page.select_option("#cluster", "west")
        expect(page.locator("#node-rows th")).to_have_text("west-1")
        expect(page.locator("#map tbody th")).to_have_text("x")
        # A selection made while a request is in flight must not be lost.
        waiting: list[Route] = []
        page.route("**/v1/decisions?*", lambda route: waiting.append(route))
        page.evaluate("document.getElementById('refresh').click()")
        wait_for_request(page, waiting)
        page.select_option("#cluster", "east")
        page.unroute("**/v1/decisions?*")  # Releases the intercepted request.
        expect(page.locator("#node-rows th")).to_have_text("east-1")


def wait_for_request(page: Page, waiting: list[Route]) -> None:
    """Wait until a request has been intercepted."""
    until = time.monotonic() + TIMEOUT_MS / 1000
    while not waiting:
        assert time.monotonic() < until
        page.wait_for_timeout(20)


def test_late_response_does_not_replace_newer_one(chromium: Browser) -> None:
    backend = FakeBackend(snapshot(AT, {"nodes": [node("n1"), node("n2")]}))
    with serve_app(backend.app()) as url, open_tab(chromium, url) as tab:
        page, waiting = tab.page, list[Route]()
        page.uncheck("#repeat")
        expect(page.locator("#node-rows th")).to_have_count(2)
        page.route("**/v1/loads?*search=n2*", lambda route: waiting.append(route))
        page.fill("#nodes-search", "n2")
        wait_for_request(page, waiting)
        page.fill("#nodes-search", "n1")
        expect(page.locator("#nodes-count")).to_contain_text("“n1”")
        with page.expect_response("**/v1/loads?*search=n2*"):
            waiting[0].continue_()
        page.evaluate("new Promise(done => setTimeout(done, 100))")
        assert page.locator("#node-rows th").all_inner_texts() == ["n1"]


def test_refresh_keeps_focus_on_same_pair(chromium: Browser) -> None:
    backend = FakeBackend(snapshot(AT, {"nodes": [node("n1")], "pairs": [pair("a", "b"), pair("c", "d", 0.2)]}))
    with serve_app(backend.app()) as url, open_tab(chromium, url) as tab:
        page = tab.page
        page.locator("#map button").first.focus()
        page.keyboard.press("Control+End")
        assert tab.focused().startswith("c with d: slowdown +20%")
        later = datetime(2026, 3, 1, 13, tzinfo=UTC)
        backend.snapshot = snapshot(later, {"nodes": [node("n1")], "pairs": [pair("a", "b"), pair("c", "d", 0.9)]})
        page.evaluate("document.getElementById('refresh').click()")
        expect(page.locator("#map tbody th").first).to_have_text("c")
        assert tab.focused().startswith("c with d: slowdown +90%")
        assert page.locator("#map button[tabindex='0']").count() == 1


def test_auto_refresh_can_be_disabled(chromium: Browser) -> None:
    backend = FakeBackend(snapshot(AT, {"nodes": [node("n1")]}))
    with serve_app(backend.app()) as url, open_tab(chromium, url, clock=True) as tab:
        page = tab.page
        name = page.locator("#node-rows th")
        expect(name).to_have_text("n1")
        backend.snapshot = snapshot(AT, {"nodes": [node("n2")]}, version="v2")
        page.clock.fast_forward(15_000)
        expect(name).to_have_text("n2")
        page.uncheck("#repeat")
        backend.snapshot = snapshot(AT, {"nodes": [node("n3")]}, version="v3")
        before = sum("/v1/sources" in url for url in tab.requests)
        page.clock.fast_forward(60_000)
        page.click("#refresh")
        expect(name).to_have_text("n3")
        assert sum("/v1/sources" in url for url in tab.requests) == before + 1


def test_request_timeout_shows_error(chromium: Browser) -> None:
    backend, released = FakeBackend(snapshot(AT, {"nodes": [node("n1")]})), threading.Event()

    def stuck(filters: object, limit: int) -> list[dict[str, object]]:
        released.wait(TIMEOUT_MS / 1000)
        return []

    with serve_app(backend.app(history=stuck)) as url, open_tab(chromium, url, clock=True) as tab:
        try:
            expect(tab.page.locator("#node-rows th")).to_have_text("n1")
            tab.page.clock.fast_forward(30_000)
            expect(tab.page.locator("#problem")).to_have_text("The service did not respond within 30 s.")
        finally:
            released.set()
        tab.page.click("#refresh")
        expect(tab.page.locator("#problem")).to_be_hidden()


def test_empty_state(chromium: Browser) -> None:
    with serve_app(FakeBackend().app()) as url, open_tab(chromium, url) as tab:
        page = tab.page
        expect(page.locator("#pairs-count")).to_have_text("No pairs have been estimated yet.")
        expect(page.locator("#nodes-count")).to_have_text("0 nodes, busiest first.")
        expect(page.locator("#decisions-count")).to_have_text("0 decisions.")
        expect(page.locator("#snapshot")).to_contain_text("stale: only declared requirements apply")
        assert tab.violations() == []
        assert tab.errors == []
