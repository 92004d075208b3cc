"""Run the queries of dashboard panels against a real Prometheus, or draw the panels with Grafana's components."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import httpx
from playwright.sync_api import Browser

from dashboards.generate import DIRECTORY
from tests.support.pages.dashboards import panels, variables
from tools.draw_dashboards.canvas import FAULTS, DrawnPanel, View, build_page, draw

DOCUMENTS = {path.stem: json.loads(path.read_text(encoding="utf-8")) for path in sorted(DIRECTORY.glob("*.json"))}

#: Values of Grafana's built-in variables for a scrape interval of two seconds.
_BUILT_IN_VARIABLES = {"__rate_interval": "15s", "__interval": "2s", "__range": "10m"}


class PanelChecker:
    """Runs queries at the current time, or at `at` (epoch seconds)."""

    def __init__(self, url: str, at: float | None = None) -> None:
        self.url = url
        self._client = httpx.Client(base_url=url, timeout=30)
        self._at = {} if at is None else {"time": str(at)}

    def series(self, query: str) -> list[Mapping[str, Any]]:
        """Return the result of a query; an invalid expression fails the test."""
        response = self._client.get("/api/v1/query", params={"query": query, **self._at})
        assert response.status_code == 200, f"{query}: {response.text}"
        result: list[Mapping[str, Any]] = response.json()["data"]["result"]
        return result

    def run(self, target: Mapping[str, Any], **chosen: str) -> list[Mapping[str, Any]]:
        """Return the result of a panel's query, the largest value first. Other variables are set to All."""
        values = _BUILT_IN_VARIABLES | chosen
        query = target["expr"].replace('="$', '=~"$')
        query = re.sub(r"\$([a-z_]+)", lambda match: values.get(match[1], ".*"), query)
        result = self.series(query)
        assert not any("instance" in series["metric"] for series in result), f"by replica: {query}"
        return sorted(result, key=lambda series: -float(series["value"][1]))

    def read_rows(self, board: str, title: str, **chosen: str) -> list[Mapping[str, str]]:
        """Return the labels of each row or bar of a panel, in the order in which it shows them."""
        return [series["metric"] for series in self.run(find_panel(board, title)["targets"][0], **chosen)]

    def read_number(self, board: str, title: str, **chosen: str) -> float | None:
        """Return the number on a tile, or None if it says "Unknown"."""
        result = self.run(find_panel(board, title)["targets"][0], **chosen)
        assert len(result) <= 1
        return float(result[0]["value"][1]) if result else None

    def empty(self, document: Mapping[str, Any]) -> Iterator[str]:
        """Yield the titles of the panels whose queries select none of the advisor's series."""
        for panel in panels(document):
            results = [series for target in panel["targets"] for series in self.run(target)]
            if all(series["metric"] == {"name": "no data"} for series in results):
                yield panel["title"]

    def choices(self, document: Mapping[str, Any], **chosen: str) -> dict[str, list[str]]:
        """Return the options of each variable. Other variables are set to All."""
        options: dict[str, list[str]] = {}
        for name, query in variables(document).items():
            if match := re.fullmatch(r"label_values\((.*), (\w+)\)", query):
                query = f"query_result(group by ({match[2]}) ({match[1]}))"
            result = self.run({"expr": query.removeprefix("query_result")}, **chosen)
            options[name] = sorted(value for series in result for value in series["metric"].values())
        return options


def find_panel(board: str, title: str) -> Mapping[str, Any]:
    """Return a panel of a committed dashboard. The banner's title is empty."""
    [panel] = [panel for panel in panels(DOCUMENTS[board]) if panel["title"] == title]
    return panel


def draw_panels(chromium: Browser, prometheus: str, board: str, view: View) -> dict[str, DrawnPanel]:
    """Draw a dashboard, and return its panels by title. A fault in any of them fails the test."""
    drawn = draw(chromium, build_page(), prometheus, DOCUMENTS[board], view)
    faults = [(panel.title, kind, text) for panel in drawn for kind, text in panel.remarks if kind in FAULTS]
    assert faults == [], faults
    for panel in drawn:
        if find_panel(board, panel.title)["type"] == "table":
            for row in panel.rows:
                [name] = [value.text for value in row if value.name.lower().endswith("cluster")]
                assert name not in ("", "-"), f"{panel.title} has a row without a name"
    return {panel.title: panel for panel in drawn}
