"""``--help`` is fast and shows valid examples, and shell completion works."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from colocation_advisor.cli import main
from colocation_advisor.cli.help_examples import EXAMPLES, walk_commands
from colocation_advisor.cli.main import create_app
from featurestore.store.engine.database import Store
from interference.registry.snapshot_file import write_snapshot
from tests.support.services.sample_findings import build_snapshot

COMMANDS = dict(walk_commands(typer.main.get_command(create_app())))

#: Modules that are slow to import.
HEAVY = {
    "jobs.config",
    "duckdb",
    "pandas",
    "pydantic",
    "pyarrow",
    "numpy",
    "scipy",
    "sklearn",
    "numba",
    "kubernetes",
    "prometheus_client",
    "rich",
    "structlog",
    "uvicorn",
    "yaml",
}


@pytest.fixture(autouse=True)
def narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("COLUMNS", "80")
    yield


def test_each_command_is_found_without_the_other_modules() -> None:
    for name in {words.split()[0] for words, command in COMMANDS.items() if not command.hidden}:
        loaded = typer.main.get_command(create_app(name)).commands
        assert name in loaded
        assert len(loaded) <= 5, name


def test_help_imports_no_heavy_module() -> None:
    program = (
        "import sys, io\nfrom contextlib import redirect_stdout\nfrom colocation_advisor.cli import main\n"
        f"for words in {[*COMMANDS, '']!r}:\n"
        "    with redirect_stdout(io.StringIO()):\n"
        "        assert main([*words.split(), '--help']) == 0, words\n"
        f"print(sorted({HEAVY!r} & set(sys.modules)))\n"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (0, "[]\n"), result.stderr


@pytest.mark.slow
def test_reading_results_imports_no_estimator_and_no_api_client(tmp_path: Path) -> None:
    write_snapshot(build_snapshot(), tmp_path / "colocation.snapshot")
    program = (
        "import sys\nfrom colocation_advisor.cli import main\n"
        "assert main(['findings', '--cluster', 'c1']) == main(['nodes', '--cluster', 'c1']) == 0\n"
        "print(sorted({'kubernetes', 'httpx', 'duckdb', 'numba', 'scipy', 'sklearn'} & set(sys.modules)))\n"
    )
    result = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert result.stdout.splitlines()[-1] == "[]"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["workloads", "interference -o csv"])
def test_listing_a_table_imports_neither_pandas_nor_duckdb(command: str, tmp_path: Path) -> None:
    write_snapshot(build_snapshot(), tmp_path / "colocation.snapshot")
    program = (
        f"import sys\nfrom colocation_advisor.cli import main\nassert main({command.split()!r}) == 0\n"
        "print(sorted({'pandas', 'duckdb'} & set(sys.modules)))\n"
    )
    result = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert result.stdout.splitlines()[-1] == "[]"


@pytest.mark.slow
def test_a_query_of_the_history_imports_no_numerical_library(tmp_path: Path) -> None:
    Store(tmp_path / "colocation.duckdb").read(lambda con: None)
    program = (
        "import sys\nfrom colocation_advisor.cli import main\nassert main(['sql', 'FROM activations']) == 0\n"
        "print(sorted({'numpy', 'pyarrow'} & set(sys.modules)))\n"
    )
    result = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert result.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize("words", ["", "streams", "hpa", "disks", "export"])
def test_command_summaries_are_not_truncated(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*words.split(), "--help"]) == 0
    output = capsys.readouterr().out.split("Options:")[1]
    assert "..." not in output
    if not words:
        assert "  learn         Train a model on the history and publish a snapshot.\n" in output


def test_help_lists_every_command_that_is_not_hidden(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    lines = capsys.readouterr().out.split("Get started:")[1].splitlines()
    listed = [line.split()[0] for line in lines if line.startswith("  ")]
    assert sorted(listed) == sorted({name.split()[0] for name, command in COMMANDS.items() if not command.hidden})


@pytest.mark.parametrize("name", COMMANDS)
def test_help_has_no_python_types_and_ends_with_examples(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*name.split(), "--help"]) == 0
    description, output = capsys.readouterr().out.split("Examples:")
    assert not re.search(r"<\w|\bx[<>]=|{[A-Z]", description)
    assert [item.strip() for item in output.splitlines() if item.strip()] == [
        f"colocate {item}" for item in EXAMPLES[name]
    ]


@pytest.mark.parametrize("words", ["", "learn", "disks", "disks plan"])
def test_fast_help_matches_typer_help(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--verbose", *words.split(), "--help"]) == 0
    ordinary = capsys.readouterr().out
    assert main([*words.split(), "-h"]) == 0
    assert capsys.readouterr().out == ordinary


def test_help_for_unknown_command_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["disk", "--help"]) == 2
    assert "disk" in capsys.readouterr().err


@pytest.mark.parametrize("line", [line for lines in EXAMPLES.values() for line in lines])
def test_example_parses(line: str) -> None:
    words = shlex.split(line)
    name = max((item for item in COMMANDS if f"{line} ".startswith(f"{item} ")), key=len)
    assert line in EXAMPLES[name]
    COMMANDS[name].make_context(name, words[len(name.split()) :])


def test_every_command_has_examples() -> None:
    assert set(EXAMPLES) == set(COMMANDS)


@pytest.mark.slow
def test_shell_completes_commands_and_options() -> None:
    def complete(words: str) -> list[str]:
        variables = {"_COLOCATE_COMPLETE": "complete_bash", "COMP_WORDS": words, "COMP_CWORD": str(words.count(" "))}
        command = [sys.executable, "-m", "colocation_advisor.cli"]
        result = subprocess.run(command, env={**os.environ, **variables}, capture_output=True, text=True, check=True)
        return result.stdout.split()

    assert complete("colocate inter") == ["interference"]
    assert complete("colocate disks plan --sy") == ["--symmetric"]


@pytest.mark.parametrize("words", ["", "disks", "export"])
def test_group_without_command_prints_help(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*words.split(), "--help"]) == 0
    help_text = capsys.readouterr().out
    assert main(words.split()) == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert output.err.strip() == help_text.strip()


def test_invalid_choice_lists_valid_values(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["interference", "--status", "foo"]) == 2
    output = capsys.readouterr().err
    assert output.startswith("colocate: Invalid value for '--status': 'foo' is not one of 'observed', 'predicted', ")
