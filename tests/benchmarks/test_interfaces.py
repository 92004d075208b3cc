"""The benchmark ``interfaces`` covers the product, and runs."""

import pytest
import typer

import colocation_advisor
from benchmarks import interfaces
from colocation_advisor.cli.help_examples import walk_commands
from colocation_advisor.cli.main import create_app
from colocation_advisor.server.ui.routes import PAGES

#: These need a cluster, Prometheus or Helm, or compute nothing.
OTHER_COMMANDS = {
    *("scan", "helm-values", "collect", "doctor", "serve", "demo", "export setup", "store purge"),
    *(f"trial {name}" for name in ("start", "stop", "reset")),
    *(f"streams {name}" for name in ("submit", "status", "cancel", "regions", "reset", "drain")),
}


def test_every_command_that_needs_no_cluster_is_measured() -> None:
    names = {name for name, each in walk_commands(typer.main.get_command(create_app())) if not each.hidden}
    measured = {name for name in names if any(f"{line} ".startswith(f"{name} ") for line in interfaces.COMMANDS)}
    assert names - measured == OTHER_COMMANDS


def test_every_page_is_measured_but_that_of_one_decision() -> None:
    paths = {route.partition("?")[0] for route in interfaces.ROUTES}
    assert {page for page in PAGES if f"/v1/pages/{page}" not in paths} == {"decision"}


def test_every_python_function_and_estimator_is_measured_but_the_scan() -> None:
    names = {name for name in colocation_advisor.__all__ if name.islower() or name.endswith(("Model", "Classifier"))}
    assert names - {name.partition(".")[0] for name in interfaces.FUNCTIONS} == {"scan", "datasets"}


@pytest.mark.extended
def test_a_small_run_gives_each_interface_a_time_and_a_baseline(monkeypatch: pytest.MonkeyPatch) -> None:
    commands = {line: floor for line, floor in interfaces.COMMANDS.items() if line.startswith("import")}
    commands = dict(list(commands.items())[:4]) | dict.fromkeys(("learn --full", "learn"), "DuckDB counts")
    monkeypatch.setattr(interfaces, "COMMANDS", commands)
    monkeypatch.setattr(interfaces, "FUNCTIONS", {"recommend": interfaces.FUNCTIONS["recommend"]})
    monkeypatch.setattr(interfaces, "_REPEATS", 1)
    costs = interfaces.measure_size(0.1, 1)
    monkeypatch.setattr(interfaces, "measure_size", lambda scale, factor: costs)

    growth, _, *rows = interfaces.run()

    assert (growth.value, growth.met) == (1, True)
    assert [row.name for row in rows[:2]] == ["`import activations`", "`import windows`"]
    assert len(rows) == len(commands) + 1 + len(interfaces.ROUTES)
    assert all(row.value and row.baseline for row in rows)
