"""Check the trials in the web UI and in their HTML report in a real browser."""

from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from colocation_advisor.report.trials.trial_html import render_trial_report
from tests.support.pages.browser import needs_chromium, open_tab
from tests.support.service import FakeBackend, serve_app
from tests.support.services.sample_trials import NOW, halted_status, sample_result, sample_status

pytestmark = [needs_chromium, pytest.mark.slow]

HOSTILE = '<img src=x onerror="window.taken=1">'
STATUSES = (sample_status(sample_result()), halted_status(halt_reason=HOSTILE))


def test_halt_is_at_the_top_of_every_page_until_it_is_reset(chromium: Browser) -> None:
    backend = FakeBackend()
    backend.trials = STATUSES
    with serve_app(backend.app()) as url, open_tab(chromium, url) as tab:
        page = tab.page
        halt = page.locator("#content .problem")
        expect(halt.locator("code")).to_have_text("colocate trial reset --cluster c1 --namespace shop")
        expect(halt).to_be_in_viewport()
        expect(halt).to_contain_text(HOSTILE)
        page.goto(f"{url}/ui/placement?cluster=c1")
        expect(page.locator(".trials path.band")).to_have_count(2)
        backend.trials = ()
        page.reload()
        expect(page.locator(".trials")).to_contain_text("colocate trial start")
        expect(halt).to_have_count(0)
        assert tab.errors == []


def test_report_is_self_contained_accessible_and_fits_a_phone(chromium: Browser, tmp_path: Path) -> None:
    path = tmp_path / "trial.html"
    path.write_text(render_trial_report(STATUSES, NOW), encoding="utf-8")
    with open_tab(chromium, path.as_uri(), viewport={"width": 360, "height": 740}) as tab:
        assert tab.page.locator(".verdict").all_inner_texts() == [
            "Advised pods are at least 6.0 % slower than held-out pods.",
            "Advised pods are at least 4.0 % faster than held-out pods.",
        ]
        assert tab.page.evaluate("document.documentElement.scrollWidth") == 360
        assert tab.violations() == []
        assert (tab.requests, tab.errors) == ([path.as_uri()], [])
