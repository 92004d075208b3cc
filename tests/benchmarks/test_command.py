"""Tests of ``python -m benchmarks``: exit codes, error handling, rounds and the results file."""

import importlib
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks import __main__ as command
from benchmarks.reporting import Figure, save_results


def _fails(scale: float) -> list[Figure]:
    raise AssertionError("3 rows, not 4")


@pytest.fixture
def benchmarks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Register three fake benchmarks: one raises, one meets its goal, and one misses it."""
    runs = {
        "breaks": _fails,
        "meets": lambda scale: [Figure("speed", 2.0 * scale, "/s", goal=">= 1", met=True)],
        "misses": lambda scale: [Figure("memory", 9.0 * scale, "MB", goal="<= 5", met=False)],
    }
    for name, run in runs.items():
        monkeypatch.setitem(sys.modules, f"benchmarks.{name}", SimpleNamespace(run=run))
    monkeypatch.setattr(command, "BENCHMARKS", {name: name for name in runs})


@pytest.mark.usefixtures("benchmarks")
def test_other_benchmarks_run_after_an_exception(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["--all"]) == 1
    printed = capsys.readouterr().out
    assert "3 rows, not 4" in printed
    assert "| speed | 2 /s |" in printed
    assert printed.endswith("\nmissed: memory\n\nfailed: breaks\n")


@pytest.mark.usefixtures("benchmarks")
def test_other_benchmarks_run_after_a_missing_package(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "BENCHMARKS", {"binding": "placement.binding", "meets": "meets"})
    monkeypatch.delitem(sys.modules, "benchmarks.placement.binding", raising=False)
    monkeypatch.setitem(sys.modules, "jsonpatch", None)
    assert command.main(["--all"]) == 1
    printed = capsys.readouterr().out
    assert "## binding\nneeds jsonpatch, which `make test` installs\n" in printed
    assert "| speed | 2 /s |" in printed


@pytest.mark.usefixtures("benchmarks")
@pytest.mark.parametrize(("name", "code"), [("meets", 0), ("misses", 1), ("breaks", 1)])
def test_a_missed_goal_or_an_exception_fails_the_command(name: str, code: int) -> None:
    assert command.main([name]) == code


@pytest.mark.usefixtures("benchmarks")
def test_a_benchmark_has_one_table_with_its_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "RESULTS", tmp_path / "RESULTS.md")
    for arguments in (["meets"], ["meets", "--scale", "10"]):
        command.main([*arguments, "--results"])
    lines = (tmp_path / "RESULTS.md").read_text(encoding="utf-8").splitlines()
    assert [line for line in lines if line.startswith("## ")] == ["## meets"]
    assert sum(line.startswith("`python -m benchmarks meets --scale 10`") for line in lines) == 1
    [row] = [line for line in lines if line.startswith("| speed")]
    assert row.startswith("| speed | 20 /s |")


@pytest.mark.usefixtures("benchmarks")
def test_a_skipped_benchmark_keeps_its_previous_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "RESULTS", tmp_path / "RESULTS.md")
    command.main(["meets", "--results"])
    before = (tmp_path / "RESULTS.md").read_text(encoding="utf-8")
    monkeypatch.setitem(sys.modules, "benchmarks.meets", SimpleNamespace(run=lambda scale: []))
    command.main(["meets", "--results"])
    assert (tmp_path / "RESULTS.md").read_text(encoding="utf-8") == before


@pytest.mark.usefixtures("benchmarks")
@pytest.mark.parametrize(("options", "expected"), [([], 7), (["--rounds", "1"], 1)])
def test_rounds_are_passed_to_the_benchmarks_that_take_them(
    options: list[str], expected: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    repeated = SimpleNamespace(run=lambda scale, rounds=7: [Figure("rounds", rounds, "")])
    monkeypatch.setitem(sys.modules, "benchmarks.misses", repeated)
    assert command.main(["meets", "misses", *options]) == 0
    assert f"| rounds | {expected}  |" in capsys.readouterr().out


def test_saving_results_keeps_the_method_and_the_other_sections(tmp_path: Path) -> None:
    path = tmp_path / "RESULTS.md"
    path.write_text("# Results\n\n## two\n\nThe method.\n\n`python -m benchmarks two`:\n\n| old |\n")
    save_results(path, "one", "one", [Figure("other", 1, "s")])
    save_results(path, "two", "two", [Figure("new", 3, "s", goal="2 s", met=False)])

    text = path.read_text()
    assert "| old |" not in text and "baseline" not in text
    parts = ("## one", "| other | 1 s |\n", "## two", "The method.", "| new | **3 s** | 2 s |\n")
    assert sorted(parts, key=text.index) == list(parts)


@pytest.mark.slow
@pytest.mark.parametrize("name", command.BENCHMARKS)
def test_every_benchmark_can_be_imported(name: str) -> None:
    module = importlib.import_module(f"benchmarks.{command.BENCHMARKS[name]}")
    assert hasattr(module, "run") or hasattr(module, "soak")
