"""Tables fit the terminal, and untrusted names cannot inject markup or escape sequences."""

import os
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pytest

from colocation_advisor.cli import main
from colocation_advisor.cli.output import Format, render_rows, render_table


@pytest.mark.parametrize("name", ["[red]web[/red]", "a[/b]", "http(s)://HOST[:PORT][/PATH]", "[link=x]y", r"\[bold]"])
def test_markup_in_names_is_not_interpreted(name: str) -> None:
    assert name in render_rows(("pod",), [{"pod": name}], Format.table)


def test_control_characters_are_escaped() -> None:
    text = render_rows(("pod",), [{"pod": "a\nb\x1b[31mc\rd"}], Format.table)
    assert r"a\nb\x1b[31mc\rd" in text
    assert "\x1b" not in text


def test_invalid_url_error_shows_expected_form(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("colocate.toml").write_text('[[clusters]]\nname = "c"\n[clusters.prometheus]\nurl = "localhost:9090"\n')
    assert main(["collect"]) == 2
    assert "clusters.0.prometheus.url: must be http(s)://HOST[:PORT][/PATH]\n" in capsys.readouterr().err


def test_invalid_manifest_prints_one_line_without_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a\nb.yaml").write_text("\n")
    assert main(["recommend", "-f", "a\nb.yaml"]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err == "colocate: a\\nb.yaml: empty; check that the command that wrote it succeeded\n"


def test_times_are_utc_with_seconds() -> None:
    at = datetime(2026, 1, 5, 13, 45, 7, 123456, timezone(timedelta(hours=5, minutes=45)))
    assert "2026-01-05 08:00:07Z" in render_rows(("at",), [{"at": at}], Format.table)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (5.4e-5, "<0.0001"),
        (-5.4e-5, ">-0.0001"),
        (0.0, " 0\n"),
        (True, "true"),
        (10886.4, "10,886"),
        (9999.6, "10,000"),
    ],
)
def test_cell_formatting(value: object, text: str) -> None:
    assert text in render_rows(("wide heading",), [{"wide heading": value}], Format.table)


def test_constant_columns_move_below_a_wide_table() -> None:
    records = [{"pod": letter * 100, "node": "n" * 100, "cluster": "edge"} for letter in "ab"]
    text = render_table(("pod", "node", "cluster"), records, width=200)
    assert text.endswith(f"node: {'n' * 100}\ncluster: edge\n")
    assert "a" * 100 in text
    assert "b" * 100 in text


PAIRS = [
    {
        "victim": f"guest/{letter * 20}", "aggressor": "guest/compress-the-archive", "node_type": f"type-{letter}",
        "status": "observed", "slowdown": 0.25, "low": 0.2, "high": 0.3, "probability": 0.99,
        "effective_overlaps": 123456.0, "period_start": datetime(2026, 1, 5, 8, tzinfo=UTC),
        "message": f"a long sentence about {letter} that has to go over several lines",
    }
    for letter in "abc"
]  # fmt: skip


@pytest.mark.parametrize("width", range(60, 260, 21))
@pytest.mark.parametrize("count", [1, 3])
def test_table_fits_terminal_without_losing_values(width: int, count: int) -> None:
    records = PAIRS[:count]
    text = render_table(tuple(PAIRS[0]), records, "pairs", width=width)
    assert max(map(len, text.splitlines())) <= width
    assert "+25 %" in text and "2026-01-05 08:00:00Z" in text
    for record in records:  # No word is split or lost.
        assert {record["victim"], record["aggressor"], *str(record["message"]).split()} <= set(text.split())


def test_optional_columns_give_way_to_long_names_and_are_named() -> None:
    records = [{"pod": letter * 50, "node": letter * 20, "mode": letter * 9, "ok": letter} for letter in "ab"]
    lines = render_table(tuple(records[0]), records, width=80, optional=("mode", "ok")).splitlines()
    assert lines[2].split() == ["a" * 50, "a" * 20, "a"]
    assert lines[-1].startswith("Not shown: mode.")


def test_piped_output_is_not_wrapped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    records = [{"message": letter * 5000, "also": letter * 5000} for letter in "ab"]
    text = render_rows(("message", "also"), records, Format.table)
    assert "a" * 5000 in text
    assert max(map(len, text.splitlines())) > 10_000


def test_narrow_table_keeps_constant_columns() -> None:
    text = render_rows(
        ("pod", "cluster"), [{"pod": "a", "cluster": "edge"}, {"pod": "b", "cluster": "edge"}], Format.table
    )
    assert text.count("edge") == 2


def test_csv_booleans_match_json() -> None:
    assert render_rows(("ready",), [{"ready": True}, {"ready": False}], Format.csv) == "ready\ntrue\nfalse\n"


@pytest.mark.parametrize("arguments", [["decisions"], ["findings"], ["learn"]])
def test_command_without_data_fails_and_creates_no_file(
    arguments: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(arguments) == 2
    assert capsys.readouterr().err.count("\n") == 1
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "arguments",
    [
        ["workloads", "--functions", "-o", "patch"],
        ["interference", "--status", "odd"],
        ["workloads", "--functions", "--dominant", "odd"],
    ],
)
def test_invalid_choice_is_rejected(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments) == 2
    assert "is not one of" in capsys.readouterr().err


def test_only_tables_show_slowdowns_as_percentages() -> None:
    pair = {"slowdown": 5.706, "low": 4.91, "high": 6.6}
    assert re.search(r"\+571 % .*\+491 % .*\+660 %", render_rows(tuple(pair), [pair], Format.table))
    assert render_rows(tuple(pair), [pair], Format.csv).endswith("5.706,4.91,6.6" + os.linesep)


@pytest.mark.slow
def test_write_error_prints_one_line(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "colocation_advisor.cli", "recommend", "-f", "-"]
    manifest = "kind: ConfigMap\n"
    with Path("/dev/full").open("w") as full:
        result = subprocess.run(
            command, cwd=tmp_path, input=manifest, stdout=full, stderr=subprocess.PIPE, text=True, check=False
        )
    assert result.returncode == 2
    assert result.stderr.splitlines()[-1] == "colocate: output: No space left on device"
    assert "Traceback" not in result.stderr
