"""Extract panels, queries and variables from dashboard JSON."""

from collections.abc import Iterator, Mapping
from typing import Any


def panels(document: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield every panel with queries, those inside of collapsed rows too."""
    for panel in document["panels"]:
        if panel["type"] == "row":
            yield from panels({"panels": panel.get("panels") or ()})
        elif panel["type"] != "text":
            yield panel


def queries(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield the expression of every query."""
    for panel in panels(document):
        for target in panel["targets"]:
            yield target["expr"]


def variables(document: Mapping[str, Any]) -> dict[str, str]:
    """Return the query of each variable that has one."""
    definitions = document["templating"]["list"]
    return {item["name"]: item["query"] for item in definitions if item["type"] == "query"}
