"""Check the HTML report of ``colocate scan`` in a real browser."""

from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from colocation_advisor.report.render.html import render_report
from diagnosis.problems.published import read_findings, read_plots
from remedies.plan import add_plan
from tests.support.pages.browser import needs_chromium, open_tab
from tests.support.services.sample_findings import build_snapshot

pytestmark = [needs_chromium, pytest.mark.slow]

HOSTILE = '"\'></title></style></svg><img src=//a.test/x onerror="window.taken=1"><script>window.taken=1</script>&lt;'


def write_report(directory: Path, source: str = "http://prometheus:9090", **names: str) -> str:
    model = build_snapshot(**names)
    path = directory / "report.html"
    path.write_text(
        render_report(add_plan(read_findings(model, "c1")), read_plots(model, "c1"), source), encoding="utf-8"
    )
    return path.as_uri()


def test_report_shows_ranking_and_plots_in_every_medium(chromium: Browser, tmp_path: Path) -> None:
    url = write_report(tmp_path)
    with open_tab(chromium, url, color_scheme="light") as tab:
        page = tab.page
        first = ["1", "shop/web", "batch/encode", "+30 %", "24 to 38 %", "2.1 h"]
        assert tab.texts(".ranking tbody tr")[0] == first
        expect(page.locator(".plan .title").first).to_have_text("Keep shop/web off the nodes of batch/encode.")
        expect(page.locator(".entry").first).to_be_in_viewport(ratio=1)
        assert page.locator("#finding-1 .measured strong").all_inner_texts() == ["20 → 26 ms for 34 % of requests"]
        # The sample's latency is 26 ms in a burst and at most 21 ms elsewhere, on an axis that ends at 30 ms.
        chart = page.locator("#finding-1 .chart").last
        assert chart.locator("text.value").all_text_contents() == ["0", "15 ms", "30 ms", "0", "2 cores"]
        tops = [
            chart.locator(f"path.{name}").evaluate("path => path.getBBox().y") for name in ("together", "elsewhere")
        ]
        assert [30 * (1 - top / 124) for top in tops] == pytest.approx([26.5, 21], abs=1)
        page.click("details:has(table) summary")
        assert tab.violations() == []
        page.emulate_media(color_scheme="dark")
        expect(page.locator("body")).to_have_css("background-color", "rgb(20, 23, 27)")
        assert tab.violations("color-contrast") == []
        page.click("details:has(table) summary")
        page.emulate_media(media="print")
        expect(page.locator("body")).to_have_css("background-color", "rgb(255, 255, 255)")
        assert set(
            page.locator("details table").evaluate_all("all => all.map(table => table.checkVisibility())")
        ) == {True}
        page.set_viewport_size({"width": 720, "height": 1000})  # the printable width of A4
        assert page.evaluate("document.documentElement.scrollWidth") == 720
        page.emulate_media(media="screen")
        page.set_viewport_size({"width": 360, "height": 740})
        assert page.evaluate("document.documentElement.scrollWidth") == 360
        assert (tab.requests, tab.errors) == ([url], [])


def test_hostile_names_are_text_and_the_policy_blocks_requests(chromium: Browser, tmp_path: Path) -> None:
    url = write_report(tmp_path, HOSTILE, web=HOSTILE, encode=f"\u202e{HOSTILE}")
    with open_tab(chromium, url) as tab:
        page = tab.page
        assert page.locator("#finding-1 .name").all_inner_texts() == [f"\\u202e{HOSTILE}", HOSTILE]
        assert page.locator("td .name").first.get_attribute("title") == HOSTILE
        assert (page.evaluate("window.taken"), page.locator("img, script").count()) == (None, 0)
        assert (tab.requests, tab.errors) == ([url], [])
        blocked = page.evaluate(
            "new Promise(done => { addEventListener('securitypolicyviolation', event => done(event.blockedURI));"
            " new Image().src = 'http://127.0.0.1:9/x'; })"
        )
        assert blocked == "http://127.0.0.1:9/x"
