"""Helpers for driving a Chromium that can reach only this machine."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, ConsoleMessage, Page, Request, expect, sync_playwright

_CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)

#: Skips a test if no browser is installed.
needs_chromium = pytest.mark.skipif(_CHROMIUM is None, reason="not installed: chromium")

#: Generous timeout, so that a busy machine does not fail tests.
TIMEOUT_MS = 90_000.0
TIME_ZONE = "Europe/Berlin"

expect.set_options(timeout=TIMEOUT_MS)


@dataclass
class BrowserTab:
    """A page with the requests that it made and the errors that it logged."""

    page: Page
    requests: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    @property
    def external_requests(self) -> list[str]:
        """URLs of requests to other hosts."""
        return [url for url in self.requests if urlsplit(url).hostname not in ("127.0.0.1", "localhost")]

    def wait(self) -> None:
        """Wait until the web UI has loaded the content of its URL."""
        expect(self.page.locator("#content")).to_have_attribute("aria-busy", "false")

    def texts(self, selector: str) -> list[list[str]]:
        """Return the visible text of each cell in the matching rows, with whitespace collapsed."""
        script = "rows => rows.map(row => [...row.children].map(cell => cell.innerText.replace(/\\s+/g, ' ').trim()))"
        result: list[list[str]] = self.page.eval_on_selector_all(selector, script)
        return result

    def focused(self) -> str:
        """Return the label, ID or text of the focused element."""
        script = "(e => e.getAttribute('aria-label') || e.id || e.innerText)(document.activeElement)"
        return str(self.page.evaluate(script)).strip()

    def violations(self, *rules: str) -> list[str]:
        """Run an accessibility check, optionally limited to some rules, and return the violations."""
        # Describing every element that passed would take longer than the check.
        options: dict[str, Any] = {"resultTypes": ["violations"]}
        if rules:
            options["runOnly"] = list(rules)
        result = Axe().run(self.page, options=options).response
        # Proves that the check ran.
        assert {rule["id"] for rule in result["passes"]} >= set(rules or ["color-contrast"])
        return [
            f"{violation['id']}: {[node['target'] for node in violation['nodes']]}"
            for violation in result["violations"]
        ]


@contextmanager
def launch_browser() -> Iterator[Browser]:
    """Start Chromium with DNS resolution disabled for all other hosts."""
    arguments = ["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu", "--disable-background-networking",
                 "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"]  # fmt: skip
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=_CHROMIUM, args=arguments, timeout=TIMEOUT_MS)
        try:
            yield chromium
        finally:
            chromium.close()


@contextmanager
def open_tab(chromium: Browser, url: str, *, clock: bool = False, **options: Any) -> Iterator[BrowserTab]:
    """Open a URL in a new browser context. With `clock`, the test can advance the page's time."""
    context = chromium.new_context(**{"timezone_id": TIME_ZONE, "locale": "en-GB", **options})
    context.set_default_timeout(TIMEOUT_MS)
    try:
        tab = BrowserTab(context.new_page())

        def on_request(request: Request) -> None:
            tab.requests.append(request.url)

        def on_console(message: ConsoleMessage) -> None:
            if message.type == "error":
                tab.errors.append(message.text)

        tab.page.on("request", on_request)
        tab.page.on("console", on_console)
        tab.page.on("pageerror", lambda error: tab.errors.append(str(error)))
        if clock:
            tab.page.clock.install()
        tab.page.goto(url)
        yield tab
    finally:
        context.close()
