"""Commands have documented JSON output, and their output is safe for terminals."""

import json
import re

import pytest
import typer
import yaml

from colocation_advisor.cli.commands.learn import _format_counts
from colocation_advisor.cli.help_examples import walk_commands
from colocation_advisor.cli.main import create_app, main
from colocation_advisor.cli.output import Format, render_rows
from tools.docgen import commands as docgen_commands
from tools.docgen.commands import OUTPUT_FIELDS, WITHOUT_OUTPUT

COMMANDS = dict(walk_commands(typer.main.get_command(create_app())))


def test_every_command_has_json_output_or_a_reason() -> None:
    forms = {
        name: param.type_descriptor.choices
        for name, command in COMMANDS.items()
        for param in command.params
        if param.name == "output"
    }
    assert set(forms) == set(OUTPUT_FIELDS) == set(COMMANDS) - set(WITHOUT_OUTPUT)
    assert [name for name, choices in forms.items() if "json" not in map(str, choices)] == []
    assert not set(OUTPUT_FIELDS) & set(WITHOUT_OUTPUT)


def test_reference_lists_the_output_fields() -> None:
    parts = dict(part.split("\n", 1) for part in docgen_commands.markdown().split("\n## colocate ")[1:])
    assert set(parts) == set(COMMANDS)
    for name, forms in OUTPUT_FIELDS.items():
        link = re.search(r"The fields are those of \[`([^`]+)`\]", parts[name])
        section = parts[link[1] if link else name]
        for fields in forms.values():
            assert fields in section if isinstance(fields, str) else f"`{'`, `'.join(fields)}`" in section


def test_only_tables_use_thousands_separators() -> None:
    row = [{"rows": 1_234_567, "share": 0.25, "well": True}]
    assert "1,234,567" in render_rows(tuple(row[0]), row, Format.table)
    assert render_rows(tuple(row[0]), row, Format.csv) == "rows,share,well\n1234567,0.25,true\n"
    assert _format_counts({"none": 1_234_567.0, "given": 0.0, "skew_max_ms": 1.5}) == "none 1234567, skew_max_ms 1.5"
    assert _format_counts({"usable": 1_234_566.9}) == "usable 1234567"


WITH_CLUSTER = [
    name for name, command in COMMANDS.items() if any("--cluster" in param.opts for param in command.params)
]


@pytest.mark.parametrize(
    ("value", "message"),
    [("a\tb", "--cluster 'a\\tb': must not contain control characters"), ("", "--cluster: must not be empty")],
)
def test_all_commands_validate_cluster_names(tmp_path, monkeypatch, capsys, value, message) -> None:
    monkeypatch.chdir(tmp_path)
    assert len(WITH_CLUSTER) > 15
    for name in WITH_CLUSTER:
        assert (name, main([*name.split(), "--cluster", value])) == (name, 2)
        assert (name, capsys.readouterr().err) == (name, f"colocate: {message}\n")


def test_control_characters_are_escaped_for_terminals(monkeypatch: pytest.MonkeyPatch) -> None:
    columns, records = ["name"], [{"name": "a\x1b[31m\x9b1m\x7fé"}]
    rendered = {form: render_rows(columns, records, form) for form in (Format.json, Format.yaml, Format.csv)}
    assert rendered[Format.csv] == "name\na\x1b[31m\x9b1m\x7fé\n", "programs get the exact value"
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    rendered[Format.csv] = render_rows(columns, records, Format.csv)
    assert rendered[Format.csv] == "name\na\\u001b[31m\\u009b1m\\u007fé\n"
    for text in rendered.values():
        assert text.replace("\n", "").isprintable()
    assert json.loads(rendered[Format.json]) == yaml.safe_load(rendered[Format.yaml]) == records
