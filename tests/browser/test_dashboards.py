"""Draw the dashboards of invented clusters with Grafana's components. `test_served_demo` draws those of the demo."""

import copy
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser

from testbed.programs.prometheus import needs_prometheus
from tests.support.pages.browser import needs_chromium
from tests.support.pages.dashboard_clusters import build_healthy_cluster, build_large_cluster, scrape, serve_history
from tests.support.pages.panels import DOCUMENTS, draw_panels, find_panel
from tools.draw_dashboards.canvas import View, build_page, draw

pytestmark = [needs_chromium, needs_prometheus, pytest.mark.external("npm"), pytest.mark.slow]

#: Grafana's dark red, and the grey of a tile without a number.
RED, GREY = "#C4162A", "#6e7178"


@pytest.fixture(scope="module")
def large() -> Iterator[str]:
    rows, trials = build_large_cluster()
    with serve_history(scrape(rows, trials=trials)) as url:
        yield url


@pytest.fixture(scope="module")
def down() -> Iterator[str]:
    with serve_history(scrape(build_healthy_cluster()), is_down=True) as url:
        yield url


@pytest.mark.parametrize("board", DOCUMENTS)
def test_the_longest_names_of_a_large_cluster_fit_a_small_screen(chromium: Browser, large: str, board: str) -> None:
    drawn = draw_panels(chromium, large, board, View(width=1280, light=True, since="now-1h"))
    assert any("customer-recommendation" in str(panel.rows) for panel in drawn.values()) or board == "health"


@pytest.mark.parametrize("board", DOCUMENTS)
def test_an_advisor_that_went_down_leaves_no_number_of_its_healthy_past(
    chromium: Browser, down: str, board: str
) -> None:
    drawn = draw_panels(chromium, down, board, View(since="now-3h", opens_rows=False))
    [[banner]] = drawn.pop("").rows
    assert (banner.text.partition(",")[0], banner.colour) == ("No data: the advisor is down", RED)
    for title, panel in drawn.items():
        kind = find_panel(board, title)["type"]
        assert kind == "timeseries" or "no data" in dict(panel.remarks), title
        assert kind != "stat" or [(value.text, value.colour) for value in panel.rows[0]] == [("Unknown", GREY)]


@pytest.mark.extended
def test_the_tool_finds_each_kind_of_fault(chromium: Browser, large: str) -> None:
    names = ("Noisiest services and jobs", "Functions, the most sensitive first", "Noisy", "Sensitive")
    bars, table, broken, raw = (copy.deepcopy(dict(find_panel("workloads", name))) for name in names)
    bars["gridPos"]["w"] = table["gridPos"]["w"] = 6
    broken["targets"][0]["expr"] = "sum("
    raw["fieldConfig"]["defaults"]["unit"] = "misspelt"
    board = DOCUMENTS["workloads"] | {"panels": [bars, table, broken, raw]}
    kinds = {panel.title: dict(panel.remarks) for panel in draw(chromium, build_page(), large, board, View())}
    for name, kind in zip(names, ("cut off", "scrolls sideways", "error", "unreadable"), strict=True):
        assert kind in kinds[name]
