"""Check in a real browser that the demo's web UI shows what the store contains."""

import json
import os
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import ROUND_HALF_UP, Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import httpx
import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from jobs.demo.run import new_pod
from tests.support.browser import TIME_ZONE, BrowserTab, needs_chromium, open_tab
from tests.support.served_demo import DEMO_TIMEOUT_S, Demo
from tests.support.service import wait_until

pytestmark = [needs_chromium, pytest.mark.slow]

#: Set this to a directory to save the screenshots that the README uses.
PICTURES = os.environ.get("COLOCATION_PICTURES")
WIDE = {"viewport": {"width": 1280, "height": 900}}


@pytest.fixture(scope="module")
def tab(demo: Demo, chromium: Browser) -> Iterator[BrowserTab]:
    """Open the UI and wait until every section has data."""
    # Wait until the server has loaded the enriched snapshot.
    wait_until(lambda: httpx.get(f"{demo.url}/v1/regions").json()["total"] == 2, DEMO_TIMEOUT_S)
    with open_tab(chromium, demo.url, **WIDE) as tab:
        wait_until_loaded(tab.page)
        yield tab
        expected_error = "the server responded with a status of 400"  # Some tests post invalid pods.
        assert [message for message in tab.errors if expected_error not in message] == []


@pytest.fixture
def page(tab: BrowserTab) -> Page:
    return tab.page


def wait_until_loaded(page: Page) -> None:
    for part in (
        "#findings .finding",
        "#sources tr",
        "#node-rows tr",
        "#map tbody tr",
        "#decision-rows tr",
        "#region-rows tr",
    ):
        expect(page.locator(part).first).to_be_visible()


def rows(demo: Demo, query: str, *parameters: Any) -> list[tuple[Any, ...]]:
    result: list[tuple[Any, ...]] = demo.store.read(lambda con: con.execute(query, list(parameters)).fetchall())
    return result


def local_time(at: datetime) -> str:
    return at.astimezone(ZoneInfo(TIME_ZONE)).strftime("%Y-%m-%d %H:%M:%S")


def test_demo_prints_ui_location(demo: Demo) -> None:
    assert "The web UI is on the port shown in the log" in demo.output


def test_health_shows_latest_result_of_each_source(demo: Demo, tab: BrowserTab) -> None:
    shown = {row[0]: row for row in tab.texts("#sources tr")}
    last = rows(
        demo, 'SELECT source, arg_max(outcome, started), max(finished), sum("rows") FROM runs GROUP BY source'
    )
    assert set(shown) == {source for source, *_ in last}
    for source, outcome, finished, number in last:
        word = "✖ failed: timeout" if outcome == "failed" else "▲ stale"  # The recording is months old.
        assert (shown[source][1], shown[source][5], shown[source][6]) == (word, local_time(finished), f"{number:,}")
    marks = dict(rows(demo, 'SELECT source, min("at") FROM watermarks GROUP BY source'))
    assert {source: row[4] for source, row in shown.items()} == {
        source: local_time(marks[source]) if source in marks else "–" for source in shown
    }
    summary = tab.page.inner_text("#snapshot")
    succeeded = f"{len(shown) - 1} of {len(shown)} sources succeeded in their latest collection"
    assert f"{succeeded}; workflows failed. {len(shown)} have stale data." in summary


def test_page_opens_with_the_most_costly_findings_and_their_plots(demo: Demo, tab: BrowserTab) -> None:
    page = tab.page
    assert page.locator("main h2").first.inner_text() == "Findings"
    expect(page.locator("#findings-stale")).to_contain_text("Stale")
    stored = rows(demo, "SELECT victim, aggressor, slowdown FROM pairs JOIN models USING (cluster, model)"
                        " WHERE active AND verdict = 'found'")  # fmt: skip
    slowdowns = {(victim, aggressor): f"+{round(100 * slowdown)} %" for victim, aggressor, slowdown in stored}
    shown = tab.texts("#findings .ranking tbody tr")[:5]
    assert [row[0] for row in shown] == list("12345")
    assert [row[3] for row in shown] == [slowdowns[row[1], row[2]] for row in shown]
    expect(page.locator("#findings .finding .plot")).to_have_count(5)
    page.click("#findings-more")
    expect(page.locator("#findings .finding .plot")).to_have_count(min(20, len(stored)))


def test_times_show_utc_on_hover(demo: Demo, page: Page) -> None:
    [[at]] = rows(demo, "SELECT max(finished) FROM runs WHERE source = 'nodes'")
    time = page.locator("#sources tr", has_text="nodes").locator("time").nth(2)
    assert time.get_attribute("title") == f"{at.astimezone(ZoneInfo('UTC')):%Y-%m-%d %H:%M:%S} UTC"
    assert TIME_ZONE in page.inner_text("#zone")


def test_nodes_show_load_and_functions(demo: Demo, tab: BrowserTab) -> None:
    shown = {row[0]: row for row in tab.texts("#node-rows tr")}
    nodes = rows(demo, "SELECT node, cpu_cores, memory_bytes FROM node_specs WHERE valid_to IS NULL")
    assert set(shown) == {node for node, *_ in nodes}
    for node, cores, memory in nodes:
        used = dict(
            rows(
                demo,
                "SELECT metric, arg_max(value, \"at\") FROM usage WHERE scope = 'node' AND name = ? GROUP BY metric",
                node,
            )
        )
        _, state, cpu_cell, memory_cell, pods, functions, *_ = shown[node]
        assert state == "● ready"
        assert cpu_cell.startswith(f"{round(100 * used['cpu_cores'] / cores)}% ")
        assert cpu_cell.endswith(f" of {cores:g} cores")
        assert memory_cell == (
            f"{round(100 * used['memory_bytes'] / memory)}% {used['memory_bytes'] / 2**20:,.1f} MiB"
            f" of {memory / 2**30:.1f} GiB"
        )
        alive = rows(
            demo,
            "SELECT function, count(*) FROM placements WHERE ended IS NULL AND node = ? AND phase = 'Running'"
            " GROUP BY function",
            node,
        )
        assert int(pods) == sum(number for _, number in alive)
        assert {f"{name} {number};" for name, number in alive if name} <= {
            f"{' '.join(chip.split()[:2])}" for chip in _chips(tab.page, node)
        }, functions


def _chips(page: Page, node: str) -> list[str]:
    return page.locator("#node-rows tr", has_text=node).locator("td > .chips li").all_inner_texts()


def test_search_filters_nodes(demo: Demo, page: Page) -> None:
    [[node, function]] = rows(
        demo, "SELECT node, function FROM placements WHERE ended IS NULL AND function <> '' ORDER BY 1, 2 LIMIT 1"
    )
    page.fill("#nodes-search", node)
    expect(page.locator("#nodes-count")).to_contain_text(f"1 node matching “{node}”")
    expect(page.locator("#node-rows tr")).to_have_count(1)
    page.fill("#nodes-search", function.upper())
    expect(page.locator("#nodes-count")).to_contain_text(function.upper())
    assert node in page.locator("#node-rows th").all_inner_texts()
    page.fill("#nodes-search", "")
    expect(page.locator("#nodes-count")).to_have_text("5 nodes, busiest first.")


def format_percent(percents: float) -> str:
    exact = Decimal("0.1") if percents < 10 else Decimal(1)
    return str(Decimal(percents).quantize(exact, ROUND_HALF_UP)).removesuffix(".0")


def test_heat_map_matches_pair_table(demo: Demo, tab: BrowserTab) -> None:
    pairs = rows(demo, "SELECT victim, aggressor, status, slowdown FROM pairs JOIN models USING (cluster, model)"
                       " WHERE active")  # fmt: skip
    best: dict[str, float] = {}
    for victim, _, _, slowdown in pairs:
        best[victim] = max(best.get(victim, -9.0), slowdown)
    marks = {"observed": "{}", "predicted": "({})", "shared_cause": "~{}"}
    columns = tab.page.locator("#map thead th").all_inner_texts()
    shown = {
        (row[0], column): cell
        for row in tab.texts("#map tbody tr")
        for column, cell in zip(columns, row[1:], strict=True)
    }
    assert shown == {
        (victim, aggressor): "?" if status == "unknown" else marks[status].format(format_percent(100 * slowdown))
        for victim, aggressor, status, slowdown in pairs
    }
    victims = tab.page.locator("#map tbody th").all_inner_texts()
    assert [best[victim] for victim in victims] == sorted(best.values(), reverse=True)


def test_clicking_a_pair_shows_its_evidence(demo: Demo, page: Page) -> None:
    [[victim, aggressor, slowdown, low, high, overlaps, runs]] = rows(
        demo,
        "SELECT victim, aggressor, slowdown, low, high, effective_overlaps, activations FROM pairs"
        " JOIN models USING (cluster, model) WHERE active AND status = 'observed' ORDER BY slowdown DESC LIMIT 1",
    )
    page.get_by_role("button", name=f"{victim} with {aggressor}:").click()
    evidence = page.locator("#evidence")
    expect(evidence.get_by_role("heading", name=f"{victim} with {aggressor}")).to_be_focused()
    expect(evidence.locator("dl")).to_be_visible()
    facts = dict(zip(evidence.locator("dt").all_inner_texts(), evidence.locator("dd").all_inner_texts(), strict=True))
    assert facts["Status"] == "observed"
    assert facts["Slowdown"] == f"+{round(100 * slowdown)}%"
    assert facts["90% interval"] == f"{round(100 * low)}% to {round(100 * high)}%"
    assert facts["Effective overlaps"] == f"{overlaps:,.1f}"
    assert facts["Overlapping activations"].split(" of ")[0] == f"{runs:,}"
    short, long = evidence.locator(".meaning").all_inner_texts()
    assert short.startswith(f"Summary: {aggressor} slows down {victim} by more than ")
    assert long.startswith(
        f"the slowdown of {victim} is +{100 * slowdown:.0f} % while one activation of {aggressor} "
    )
    expect(evidence).to_contain_text(f"{aggressor} with {victim}:")
    for name in (victim, aggressor):
        [[dominant, disk]] = rows(
            demo,
            "SELECT dominant, disk FROM function_profiles JOIN models USING (cluster, model)"
            " WHERE active AND node_type = '' AND function = ?",
            name,
        )
        expect(evidence.locator("li", has_text=f"{name}:")).to_contain_text(f"disk {disk}; dominant: {dominant}")
    page.keyboard.press("Escape")
    expect(evidence).to_be_hidden()
    expect(page.get_by_role("button", name=f"{victim} with {aggressor}:")).to_be_focused()


def test_decisions_match_history_newest_first(demo: Demo, page: Page, tab: BrowserTab) -> None:
    while page.locator("#decisions-more").is_visible():
        page.click("#decisions-more")
    shown = tab.texts("#decision-rows tr:not(.details)")
    stored = rows(
        demo,
        'SELECT d."at", d.namespace, d.pod, d.function, d.mode, o.node, o.compliant FROM decisions AS d'
        ' JOIN decision_outcomes AS o USING (cluster, decision) ORDER BY d."at" DESC',
    )
    recent, older = shown[: -len(stored)], shown[-len(stored) :]
    assert [row[1] for row in recent] == ["team/p"] * 3
    assert {tuple(row[:4]) + tuple(row[5:7]) for row in older} == {
        (local_time(at), f"{namespace}/{name}", function, mode, node, "0% / 25%" if compliant else "40% / 25%")
        for at, namespace, name, function, mode, node, compliant in stored
    }
    assert [row[0] for row in shown] == sorted((row[0] for row in shown), reverse=True)
    page.fill("#decisions-search", stored[0][2])
    expect(page.locator("#decision-rows tr:not(.details)")).to_have_count(
        sum(stored[0][2] in name for _, _, name, *_ in stored)
    )
    # The stored decisions were created without reasons.
    details = expand_first_decision(page)
    expect(details).to_contain_text("No reasons were recorded.")
    expect(details).to_contain_text("Top nodes, of 2 ranked:")
    expect(details.locator("li").nth(1)).to_contain_text("last")
    page.fill("#decisions-search", "")
    # Wait for the layout to settle, so that the next test finds stable positions.
    expect(page.locator("#decision-rows tr:not(.details)")).to_have_count(len(shown))


def test_regions_show_state_drains_and_resets(tab: BrowserTab) -> None:
    """`served_demo` stores regions whose timestamps are 2026-01-05 08:00 UTC."""
    expect(tab.page.locator("#regions-count")).to_have_text("2 regions.")
    at = local_time(datetime(2026, 1, 5, 8, tzinfo=UTC))
    expected = ["streams", "periodic", "7", "1200 ms", "300 ms", "1 of 5", at, at]
    cells = [row.locator("th, td").all_inner_texts() for row in tab.page.locator("#region-rows tr").all()]
    assert [[text.replace("\u00a0", " ") for text in row] for row in cells] == [
        ["j", str(index), "● PROCESSING, healthy", *expected] for index in range(2)
    ]
    tab.page.get_by_role("link", name="Regions").focus()
    tab.page.keyboard.press("Enter")
    expect(tab.page.get_by_role("heading", name="Consistent regions")).to_be_in_viewport()


def test_region_table_fits_a_normal_window(tab: BrowserTab) -> None:
    page = tab.page
    page.set_viewport_size({"width": 1200, "height": 700})
    expect(page.locator("#region-rows tr")).to_have_count(2)
    box = page.locator("#regions .scroll")
    assert box.evaluate("each => each.scrollWidth - each.clientWidth") == 0
    page.set_viewport_size(WIDE["viewport"])


def expand_first_decision(page: Page) -> Locator:
    """Expand the first decision and return a locator that stays valid if rows are added above it."""
    row = page.locator("#decision-rows button").first.get_attribute("aria-controls")
    page.locator(f"#decision-rows button[aria-controls='{row}']").click()
    return page.locator(f"[id='{row}']")


def test_expanded_decision_survives_refresh(demo: Demo, page: Page) -> None:
    newest = httpx.get(f"{demo.url}/v1/decisions?limit=1").json()["items"][0]["decision"]
    reasons = httpx.get(f"{demo.url}/v1/decisions/{newest}").json()["document"]["reasons"]
    # Select by ID, because newly flushed decisions may appear above this one.
    toggle = page.locator(f"#decision-rows button[aria-controls='why-{newest}']")
    toggle.click()
    details = page.locator(f"[id='why-{newest}']")
    for reason in reasons:
        expect(details).to_contain_text(reason["sentence"])
    assert toggle.get_attribute("aria-expanded") == "true"
    with page.expect_response("**/v1/decisions?*"):
        page.evaluate("document.getElementById('refresh').click()")
    expect(page.locator("#decisions-mode")).to_be_visible()
    expect(toggle).to_be_focused()
    expect(details).to_be_visible()
    toggle.click()
    expect(details).to_be_hidden()


def test_pasted_pod_gets_recommendation(demo: Demo, page: Page) -> None:
    victim = page.locator("#map tbody th").first.inner_text()
    manifest = new_pod(victim)
    expected = httpx.post(f"{demo.url}/v1/recommendations", json={"pod": manifest, "mode": "require"}).json()
    page.fill("#pod", json.dumps(manifest))
    page.select_option("#mode", "require")
    page.get_by_role("button", name="Recommend", exact=True).click()
    panel = page.locator("#recommendation")
    expect(panel).to_contain_text(f"the best node is {expected['nodes'][0]['name']}. In mode require")
    for reason in expected["reasons"]:
        expect(panel.locator(".reasons")).to_contain_text(reason["sentence"])
    shown = panel.locator("table tbody tr").all()
    assert [row.locator("td").nth(1).inner_text() for row in shown] == [node["name"] for node in expected["nodes"]]
    panel.get_by_text("Affinity, as JSON").click()
    assert json.loads(panel.locator("pre").first.inner_text()) == {"affinity": expected["affinity"]}


def test_example_pod_can_be_submitted_by_keyboard(page: Page) -> None:
    victim = page.locator("#map tbody th").first.inner_text()
    page.get_by_role("button", name="Fill in an example").press("Enter")
    expect(page.locator("#pod")).to_be_focused()
    page.keyboard.press("Control+Enter")
    expect(page.locator("#recommendation .reasons")).to_contain_text(
        f"function {victim}, identified by the pod's labels"
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("kind: Deployment\nspec: {}\n", "body: expected a Pod, got kind 'Deployment'."),
        ("a: b: c", "body: neither JSON nor YAML"),
        ("- just\n- a list", "body: expected one object, in JSON or YAML."),
        ('{"kind": "Pod", "spec": {"containers": [{"resources": {"requests": {"cpu": "lots"}}}]}}', "lots"),
    ],
)
def test_invalid_pod_shows_one_line_error(page: Page, text: str, message: str) -> None:
    page.fill("#pod", text)
    page.get_by_role("button", name="Recommend", exact=True).click()
    problem = page.locator("#pod-problem")
    expect(problem).to_contain_text(message)
    assert "\n" not in problem.inner_text()
    assert problem.get_attribute("role") == "alert"
    assert page.get_attribute("#pod", "aria-invalid") == "true"
    expect(page.locator("#recommendation")).to_be_empty()


def test_keyboard_navigation(demo: Demo, tab: BrowserTab, chromium: Browser) -> None:
    with open_tab(chromium, demo.url, **WIDE) as fresh:
        page = fresh.page
        wait_until_loaded(page)
        page.keyboard.press("Tab")
        assert fresh.focused() == "Skip to content"
        page.keyboard.press("Enter")
        page.keyboard.press("Tab")
        assert fresh.focused() == "Noisy neighbours, ranked by the latency that they cost"
        stops = []
        while fresh.focused() != "Recommend" and len(stops) < 100:
            page.keyboard.press("Tab")
            stops.append(fresh.focused())
        victims, aggressors = (page.locator(f"#map {part} th").all_inner_texts() for part in ("tbody", "thead"))
        pairs = [stop for stop in stops if " with " in stop]
        # The grid is a single tab stop.
        assert [stop.split(":")[0] for stop in pairs] == [f"{victims[0]} with {aggressors[0]}"]
        assert {"nodes-search", "pairs-search", "pairs-size", "decisions-mode", "pod", "mode"} <= set(stops)
        page.locator("#map button[tabindex='0']").focus()
        for key, row, column in (
            ("ArrowRight", 0, 1), ("ArrowDown", 1, 1), ("End", 1, -1), ("Control+End", -1, -1), ("ArrowDown", -1, -1),
            ("Home", -1, 0), ("ArrowUp", -2, 0), ("Control+Home", 0, 0), ("ArrowLeft", 0, 0), ("ArrowDown", 1, 0),
        ):  # fmt: skip
            page.keyboard.press(key)
            assert fresh.focused().startswith(f"{victims[row]} with {aggressors[column]}:"), key
        page.keyboard.press("Enter")
        expect(page.locator("#evidence-head")).to_be_focused()
        page.keyboard.press("Tab")
        assert fresh.focused() == "evidence-close"
        page.keyboard.press("Enter")
        assert fresh.focused().startswith(f"{victims[1]} with {aggressors[0]}:")


def test_ui_is_accessible_self_contained_and_responsive(demo: Demo, chromium: Browser) -> None:
    with open_tab(chromium, demo.url, color_scheme="light", reduced_motion="reduce", **WIDE) as fresh:
        page = fresh.page
        wait_until_loaded(page)
        page.locator("#map tbody button").first.click()
        expect(page.locator("#evidence dl")).to_be_visible()
        page.click("#example")
        page.keyboard.press("Control+Enter")
        expect(page.locator("#recommendation .reasons")).to_be_visible()
        expect(expand_first_decision(page).locator("li").first).to_be_visible()
        assert fresh.violations() == []
        assert brightness(page) > 600
        save_screenshots(page, "light")
        page.emulate_media(color_scheme="dark")
        assert brightness(page) < 150
        assert fresh.violations("color-contrast") == []
        save_screenshots(page, "dark")
        page.set_viewport_size({"width": 360, "height": 740})
        assert page.evaluate("document.documentElement.scrollWidth") == 360
        assert page.evaluate("getComputedStyle(document.documentElement).scrollBehavior") == "auto"
        assert fresh.requests
        assert fresh.external_requests == []
        assert fresh.errors == []


def brightness(page: Page) -> int:
    background: str = page.evaluate("getComputedStyle(document.body).backgroundColor")
    return sum(map(int, background.removeprefix("rgb(").removesuffix(")").split(", ")))


def save_screenshots(page: Page, scheme: str) -> None:
    """Save the screenshots for the README and docs/ if `COLOCATION_PICTURES` is set."""
    if PICTURES:
        page.set_viewport_size({"width": 1200, "height": 700})
        page.evaluate("scrollTo(0, 0)")
        clip = {"x": 0, "y": 0, "width": 1200, "height": 880}
        page.screenshot(path=Path(PICTURES) / f"page-{scheme}.png", clip=clip, full_page=True)
        page.locator("#regions").screenshot(path=Path(PICTURES) / f"regions-{scheme}.png")
