"""Run the queries of dashboard panels against a real Prometheus, and format the results as Grafana does."""

import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import httpx

from dashboards.generate import DIRECTORY
from tests.support.dashboards import panels, variables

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

    def empty(self, document: Mapping[str, Any], overrides: Mapping[str, str] | None = None) -> Iterator[str]:
        """Yield the titles of panels that have a query without results, with all variables set to All."""
        values = {**_BUILT_IN_VARIABLES, **(overrides or {}), **dict.fromkeys(variables(document), ".*")}
        for panel in panels(document):
            for target in panel["targets"]:
                query = re.sub(r"\$(\w+)", lambda match: values[match[1]], target["expr"])
                result = self.series(query)
                assert not any("instance" in series["metric"] for series in result), f"by replica: {query}"
                if not result:
                    yield panel["title"]
                    break

    def choices(self, document: Mapping[str, Any]) -> dict[str, list[str]]:
        """Return the options of each variable, with the other variables set to All."""
        options: dict[str, list[str]] = {}
        for name, query in variables(document).items():
            match = re.fullmatch(r"label_values\((.*), (\w+)\)", query)
            assert match is not None, query
            selector = re.sub(r"\$\w+", ".*", match[1])
            values = {series["metric"].get(match[2]) for series in self.series(selector)}
            options[name] = sorted(filter(None, values))  # A node's finding has no victim.
        return options


class ShownPanel(NamedTuple):
    """The remarks of the panel check, and the panel's text. A table has a line of headings and its first rows."""

    remarks: str
    lines: list[str]


class GrafanaCheck:
    """Applies the transformations, units and links of all panels with Grafana's libraries. Nothing is drawn."""

    def __init__(self, source: Path, directory: Path) -> None:
        shutil.copytree(source, directory, dirs_exist_ok=True)
        install = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
        subprocess.run(install, cwd=directory, check=True, timeout=600)
        self._script = directory / "panels.cjs"

    def show(self, prometheus: str, ui: str, *variables: str) -> dict[str, ShownPanel]:
        """Return the panels by title. A fault in any of them fails the test."""
        command = ["node", self._script, DIRECTORY, prometheus, ui, "--show", *variables]
        result = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        entries = re.findall(r"^(?:ok|empty) +\w+: (.*?)\. (.*)\n((?: .*\n)*)", result.stdout, re.MULTILINE)
        return {title: ShownPanel(remarks, re.findall(r"\S.*", text)) for title, remarks, text in entries}
