"""Every command answers as JSON and says what it holds, or says why it answers nothing."""

import json

import pytest
import typer
import yaml

from jobs.cli.help import walk_commands
from jobs.cli.learn import _format_counts
from jobs.cli.main import app, main
from jobs.cli.output import Format, render_rows
from tools.docgen import commands as docgen_commands
from tools.docgen.commands import OUTPUT_FIELDS, WITHOUT_OUTPUT

COMMANDS = dict(walk_commands(typer.main.get_command(app)))


def test_every_command_has_a_form_for_programs_or_a_reason_to_have_none() -> None:
    forms = {
        name: each.type_descriptor.choices
        for name, command in COMMANDS.items()
        for each in command.params
        if each.name == "output"
    }
    assert set(forms) == set(OUTPUT_FIELDS) == set(COMMANDS) - set(WITHOUT_OUTPUT)
    assert [name for name, choices in forms.items() if "json" not in map(str, choices)] == []
    assert not set(OUTPUT_FIELDS) & set(WITHOUT_OUTPUT)


def test_the_reference_says_what_each_answer_holds() -> None:
    parts = dict(part.split("\n", 1) for part in docgen_commands.markdown().split("\n## colocate ")[1:])
    assert set(parts) == set(COMMANDS)
    for name, forms in OUTPUT_FIELDS.items():
        for fields in forms.values():
            assert fields in parts[name] if isinstance(fields, str) else f"`{'`, `'.join(fields)}`" in parts[name]
    for name, why in WITHOUT_OUTPUT.items():
        assert why in parts[name]


def test_whole_numbers_have_separators_of_thousands_for_people_alone() -> None:
    row = [{"rows": 1_234_567, "share": 0.25, "well": True}]
    assert "1,234,567" in render_rows(tuple(row[0]), row, Format.table)
    assert render_rows(tuple(row[0]), row, Format.csv) == "rows,share,well\n1234567,0.25,true\n"
    assert (
        _format_counts({"none": 1_234_567.0, "given": 0.0, "skew_max_ms": 1.5}, ",")
        == "none 1,234,567, skew_max_ms 1.5"
    )
    assert _format_counts({"none": 1_234_567.0}, "") == "none 1234567"


WITH_CLUSTER = [name for name, each in COMMANDS.items() if any("--cluster" in one.opts for one in each.params)]


@pytest.mark.parametrize(
    ("given", "said"),
    [("a\tb", "--cluster 'a\\tb': must not contain control characters"), ("", "--cluster: must not be empty")],
)
def test_a_cluster_is_named_alike_in_all_commands(tmp_path, monkeypatch, capsys, given, said) -> None:
    monkeypatch.chdir(tmp_path)
    assert len(WITH_CLUSTER) > 15
    for name in WITH_CLUSTER:
        assert (name, main([*name.split(), "--cluster", given])) == (name, 2)
        assert (name, capsys.readouterr().err) == (name, f"colocate: {said}\n")


def test_a_terminal_is_not_told_what_it_would_obey(monkeypatch: pytest.MonkeyPatch) -> None:
    columns, records = ["name"], [{"name": "a\x1b[31m\x9b1m\x7fé"}]
    told = {form: render_rows(columns, records, form) for form in (Format.json, Format.yaml, Format.csv)}
    assert told[Format.csv] == "name\na\x1b[31m\x9b1m\x7fé\n", "programs get what there is"
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    told[Format.csv] = render_rows(columns, records, Format.csv)
    assert told[Format.csv] == "name\na\\u001b[31m\\u009b1m\\u007fé\n"
    for text in told.values():
        assert text.replace("\n", "").isprintable()
    assert json.loads(told[Format.json]) == yaml.safe_load(told[Format.yaml]) == records
