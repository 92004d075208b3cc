"""Tests of import warnings, and of the errors for files in an unsupported format."""

import datetime as dt

import pytest

from colocation_advisor.cli import main
from featurestore.store.engine.database import Store
from jobs.config import Settings
from jobs.history import importing
from pipeline.errors import BadInput

HEAD = "activation_id,function,start,end"
TIMES = "1767571200001,1767571202201"
NO_NAMESPACE = "activations have a function name without a namespace, such as f;"
NO_NODE = "no activation has a node"


@pytest.fixture
def run_import(tmp_path):
    def call(text, name="a.csv", *others):
        file = tmp_path / name
        file.write_text(text)
        store = Store(tmp_path / "history.duckdb")
        now = dt.datetime(2026, 2, 1, tzinfo=dt.UTC)
        return importing.import_files(
            Settings(), "activations", [file, *others], cluster="c1", now=lambda: now, store=store
        )

    return call


@pytest.mark.slow
@pytest.mark.parametrize(
    ("head", "runs", "message"),
    [
        (f"{HEAD},node", [f"a,f,{TIMES},n1", f"b,g,{TIMES},n1", f"c,ns/f,{TIMES},n1"], [f"2 {NO_NAMESPACE}"]),
        (HEAD, [f"a,ns/f,{TIMES}"], [NO_NODE]),
        (f"{HEAD},node", [f"a,ns/f,{TIMES},"], [NO_NODE]),
        (f"{HEAD},node", [f"a,ns/f,{TIMES},", f"b,ns/f,{TIMES},n1"], []),
        (f"{HEAD},pod", [f"a,ns/f,{TIMES},p1"], []),
        (
            f"{HEAD},node",
            ["a,ns/f,0001-01-01T00:00:00Z,0001-01-01T00:00:01Z,n1"],
            ["the latest start is 0001-01-01T00:00:00Z;"],
        ),
    ],
)
def test_warns_about_suspicious_data(run_import, tmp_path, head, runs, message):
    outcome = run_import("\n".join([head, *runs, ""]))
    assert outcome.rows == len(runs)
    assert len(outcome.notes) == len(message)
    for note, start in zip(outcome.notes, message, strict=True):
        assert note.startswith(f"{tmp_path}/a.csv: {start}")


@pytest.mark.slow
def test_node_warning_considers_all_files(run_import, tmp_path):
    for name in ("b", "c"):
        (tmp_path / f"{name}.csv").write_text(f"{HEAD}\n{name},ns/f,{TIMES}\n")
    with_one = run_import(f"{HEAD},node\na,ns/f,{TIMES},n1\n", "a.csv", tmp_path / "b.csv")
    assert (with_one.rows, with_one.notes) == (2, ())
    [note] = run_import(f"{HEAD}\nd,ns/f,{TIMES}\n", "d.csv", tmp_path / "c.csv").notes
    assert note.startswith(f"{tmp_path}/d.csv and 1 more: {NO_NODE}")


@pytest.mark.parametrize(
    ("text", "name", "message"),
    [
        ("plain text; no table\n", "a.csv", "a.csv: missing column activation_id; the required columns are"),
        ("activation_id\n", "a.csv", "activation_id, function, start, end, but the header is 'activation_id'"),
        ("PK\x03\x04", "a.xlsx", "a.xlsx: is a workbook"),
        (
            '{"activation_id": "a", "function": "ns/f", "start": 1, "end": 2}\n' * 2,
            "a.json",
            "(no object has an activationId); expected OpenWhisk records, or a CSV or Parquet table with activ",
        ),
        (
            f"{HEAD},kind\na,ns/f,{TIMES},x\nb,ns/f,{TIMES},{'x' * 3_000_000}\n",
            "a.csv",
            "a.csv, line 3: a row is too long",
        ),
    ],
)
def test_unsupported_format_error_names_expected_format(run_import, text, name, message):
    with pytest.raises(BadInput) as caught:
        run_import(text, name)
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("many", "message"), [(10, "c8, c9\n"), (11, "c8, c9 and 1 more\n"), (1_300, "c8, c9 and 1,290 more\n")]
)
@pytest.mark.slow
def test_lists_at_most_ten_ignored_columns(tmp_path, monkeypatch, capsys, many, message):
    file = tmp_path / "a.csv"
    names, values = ",".join(f"c{number}" for number in range(many)), ",".join("1" * many)
    file.write_text(f"{HEAD},node,{names}\na,ns/f,{TIMES},n1,{values}\n")
    monkeypatch.setenv("COLOCATE_STORE__PATH", str(tmp_path / "s.duckdb"))
    assert main(["import", "activations", str(file), "--cluster", "c1"]) == 0
    first = "ignored unknown columns: c0, c1, c2, c3, c4, c5, c6, c7,"
    assert capsys.readouterr().err.endswith(f"{first} {message}")
