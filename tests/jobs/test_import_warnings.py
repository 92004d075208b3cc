"""What is said of a file that is taken and may not be meant so, and of one that is another form than expected."""

import datetime as dt

import pytest

from featurestore.store.database import Store
from jobs import import_history
from jobs.cli import main
from jobs.config import Settings
from pipeline.errors import BadInput

HEAD = "activation_id,function,start,end"
TIMES = "1767571200001,1767571202201"
NAMELESS = "runs are of a function without a namespace, such as f: they are kept as given"
NODELESS = "no run names its node (column node)"


@pytest.fixture
def bring(tmp_path):
    def call(text, name="a.csv", *others):
        file = tmp_path / name
        file.write_text(text)
        store = Store(tmp_path / "history.duckdb")
        now = dt.datetime(2026, 2, 1, tzinfo=dt.UTC)
        return import_history.import_files(
            Settings(), "activations", [file, *others], cluster="c1", now=lambda: now, store=store
        )

    return call


@pytest.mark.parametrize(
    ("head", "runs", "said"),
    [
        (f"{HEAD},node", [f"a,f,{TIMES},n1", f"b,g,{TIMES},n1", f"c,ns/f,{TIMES},n1"], [f"2 {NAMELESS}"]),
        (HEAD, [f"a,ns/f,{TIMES}"], [NODELESS]),
        (f"{HEAD},node", [f"a,ns/f,{TIMES},"], [NODELESS]),
        (f"{HEAD},node", [f"a,ns/f,{TIMES},", f"b,ns/f,{TIMES},n1"], []),
        (f"{HEAD},pod", [f"a,ns/f,{TIMES},p1"], []),
        (
            f"{HEAD},node",
            ["a,ns/f,0001-01-01T00:00:00Z,0001-01-01T00:00:01Z,n1"],
            ["its last run began at 0001-01-01T00:00:00Z;"],
        ),
    ],
)
def test_what_is_taken_and_may_not_be_meant_so_is_noted(bring, tmp_path, head, runs, said):
    outcome = bring("\n".join([head, *runs, ""]))
    assert outcome.rows == len(runs)
    assert len(outcome.notes) == len(said)
    for note, start in zip(outcome.notes, said, strict=True):
        assert note.startswith(f"{tmp_path}/a.csv: {start}")


def test_files_without_a_node_beside_others_with_one_are_as_an_export_has_them(bring, tmp_path):
    for name in ("b", "c"):
        (tmp_path / f"{name}.csv").write_text(f"{HEAD}\n{name},ns/f,{TIMES}\n")
    with_one = bring(f"{HEAD},node\na,ns/f,{TIMES},n1\n", "a.csv", tmp_path / "b.csv")
    assert (with_one.rows, with_one.notes) == (2, ())
    [note] = bring(f"{HEAD}\nd,ns/f,{TIMES}\n", "d.csv", tmp_path / "c.csv").notes
    assert note.startswith(f"{tmp_path}/d.csv and 1 more: {NODELESS}")


@pytest.mark.parametrize(
    ("text", "name", "said"),
    [
        (
            "activation_id;function;start;end\n",
            "a.csv",
            "a.csv: seems to be separated by semicolons: values are to be",
        ),
        ("activation_id\tfunction\tstart\tend\n", "a.csv", "a.csv: seems to be separated by tabs: values are to be"),
        ("plain text; no table\n", "a.csv", "a.csv: neither JSON nor a table: begins with 'plain text; no table'"),
        ("activation_id\n", "a.csv", "a.csv: neither JSON nor a table: begins with 'activation_id'"),
        ("plain text\n", "a.csv", "a.csv: neither JSON nor a table: begins with 'plain text'"),
        (
            '{"activation_id": "a", "function": "ns/f", "start": 1, "end": 2}\n' * 2,
            "a.json",
            "nothing in it has an activationId; expected are OpenWhisk's own, or a CSV or Parquet table with activ",
        ),
        (
            f"{HEAD},kind\na,ns/f,{TIMES},x\nb,ns/f,{TIMES},{'x' * 3_000_000}\n",
            "a.csv",
            "a.csv, line 3: a row is too long",
        ),
    ],
)
def test_a_file_of_another_form_is_refused_with_what_is_expected(bring, text, name, said):
    with pytest.raises(BadInput) as told:
        bring(text, name)
    assert said in str(told.value)


@pytest.mark.parametrize(
    ("many", "said"), [(10, "c8, c9\n"), (11, "c8, c9 and 1 more\n"), (1_300, "c8, c9 and 1,290 more\n")]
)
def test_ten_columns_that_are_left_out_are_named(tmp_path, monkeypatch, capsys, many, said):
    file = tmp_path / "a.csv"
    names, values = ",".join(f"c{number}" for number in range(many)), ",".join("1" * many)
    file.write_text(f"{HEAD},node,{names}\na,ns/f,{TIMES},n1,{values}\n")
    monkeypatch.setenv("COLOCATE_STORE__PATH", str(tmp_path / "s.duckdb"))
    assert main(["import", "activations", str(file), "--cluster", "c1"]) == 0
    first = "columns not known and left out: c0, c1, c2, c3, c4, c5, c6, c7,"
    assert capsys.readouterr().err.endswith(f"{first} {said}")
