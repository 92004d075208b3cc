"""The page Workloads plots the functions in the quadrants of their classes, and lists the same figures."""

from collections.abc import Iterator
from dataclasses import replace

import httpx
import pytest

from colocation_advisor.cli.output import render_table
from testbed.fakes.snapshots import table
from tests.colocation_advisor.server.ui.test_cells import Page
from tests.support.service import FakeBackend, serve_app
from tests.support.services.sample_findings import assessment, build_snapshot

#: A pressure of 1 causes a slowdown of 10 %, so a function is noisy from a pressure of 0.5 on.
FIGURES = {"both": (0.3, 2.0), "noisy": (0.03, 0.6), "sensitive": (0.06, 0.4), "neutral": (0.01, 0.1)}


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    rows = [
        assessment(f"guest/{name}", interference_class=name, sensitivity=first, pressure=second)
        | {"cluster": "c1", "slowdown_caused": 0.1 * second}
        for name, (first, second) in FIGURES.items()
    ]
    sample = build_snapshot()
    snapshot = replace(sample, tables={**sample.tables, "workload_summaries": table("workload_summaries", rows)})
    with serve_app(FakeBackend(snapshot).app()) as url, httpx.Client(base_url=f"{url}/v1") as client:
        yield client


def open_page(client: httpx.Client, **query: str) -> Page:
    return Page(client.get("pages/workloads", params=query).raise_for_status().text)


def test_each_function_lies_in_the_quadrant_of_its_class(client: httpx.Client) -> None:
    root = open_page(client).root
    vertical, horizontal = root.iterfind(".//line[@class='threshold']")
    sides = {
        dot.get("class"): (
            float(dot.attrib["cx"].rstrip("%")) > float(vertical.attrib["x1"].rstrip("%")),
            float(dot.attrib["cy"]) < float(horizontal.attrib["y1"]),
        )
        for dot in root.iterfind(".//circle")
    }
    assert sides == {"both": (1, 1), "noisy": (1, 0), "sensitive": (0, 1), "neutral": (0, 0)}


def test_the_figures_are_sorted_as_numbers(client: httpx.Client) -> None:
    page = open_page(client, table="Profiles", sort="-Sensitivity")
    assert page.read_column("Profiles", "Sensitivity") == ["30.0 %", "6.0 %", "3.0 %", "1.0 %"]
    assert page.read_column("Profiles", "Pressure") == ["2.00", "0.40", "0.60", "0.10"]


def test_the_command_formats_the_figures_like_the_page() -> None:
    text = render_table(("sensitivity", "pressure"), [{"sensitivity": 0.3, "pressure": 2.0}])
    assert text.splitlines()[-1].split() == ["30.0", "%", "2.00"]


@pytest.mark.parametrize("name", ["noisy", "sensitive", "both"])
def test_a_filter_includes_the_functions_that_are_both(client: httpx.Client, name: str) -> None:
    assert set(open_page(client, **{"class": name}).read_column("Profiles", "Class")) == {name, "both"}
    listed = client.get("workloads", params={"class": name}).raise_for_status().text
    assert {each for each in FIGURES if f'"guest/{each}"' in listed} == {name, "both"}
