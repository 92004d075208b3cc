"""Tests of how an import reports invalid rows and records."""

import datetime as dt
import json
import random

import pyarrow as pa
import pyarrow.parquet
import pytest

from colocation_advisor.cli import main
from featurestore.store.engine.database import Store
from jobs.config import Settings
from jobs.history import importing
from pipeline.errors import BadInput
from tests.support.functions.stores import activations

NOW = dt.datetime(2024, 6, 1, tzinfo=dt.UTC)
START = 1714521600000  # 2024-05-01T00:00:00Z
HEAD = "activation_id,function,start,end,init_ms\n"
GOOD = f"g,ns/f,{START},{START + 5},\n"


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path / "history.duckdb")


@pytest.fixture
def import_error(store, tmp_path):
    """Return a function that imports invalid content and returns the error message after the file name."""

    def call(content, kind="activations", name="bad.csv"):
        path = tmp_path / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        with pytest.raises(BadInput) as caught:
            importing.import_files(Settings(), kind, [path], cluster="c1", now=lambda: NOW, store=store)
        message = str(caught.value)
        assert "\n" not in message
        assert message.startswith(str(path))
        assert not store.path.exists()
        return message.removeprefix(str(path))

    return call


def test_reports_each_rejected_record(store, tmp_path):
    record = {"activationId": "a", "namespace": "ns", "name": "f", "start": START, "end": START + 5, "node": ""}
    invalid = {
        "early": {"end": START - 1},
        "timeless": {"start": "now"},
        "nameless": {"name": None},
    }
    path = tmp_path / "a.json"
    path.write_text(json.dumps([record, *(record | more | {"activationId": name} for name, more in invalid.items())]))
    outcome = importing.import_files(Settings(), "activations", [path], cluster="c1", now=lambda: NOW, store=store)
    assert (outcome.rows, outcome.refused) == (1, 3)
    assert [(rejection.what, rejection.why) for rejection in outcome.refusals] == [
        (f"{path}, activation early", "end time is invalid or before the start"),
        (f"{path}, activation timeless", "invalid start time"),
        (f"{path}, activation nameless", "missing function name"),
    ]
    [row] = activations(store, "c1", NOW - dt.timedelta(days=99), NOW).to_pylist()
    assert row["node"] is None  # same as an empty cell in a table


@pytest.mark.parametrize("invalid", ["\x1b[31m", "\x07", "\x7f", "\x9b1m", "a\nb", "\x00"])
@pytest.mark.slow
def test_rejects_records_with_control_characters(store, tmp_path, invalid):
    record = {"activationId": "a", "namespace": "ns", "name": "f\u00e9", "start": START, "end": START + 5}
    bad = [record | {"activationId": field, field: f"x{invalid}y"} for field in ("name", "node", "pod", "node_type")]
    path = tmp_path / "a.json"
    path.write_text(json.dumps([record, *bad]))
    outcome = importing.import_files(Settings(), "activations", [path], cluster="c1", now=lambda: NOW, store=store)
    assert (outcome.rows, outcome.refused) == (1, 4)
    assert {rejection.why for rejection in outcome.refusals} == {"a name contains control characters"}


@pytest.mark.parametrize(
    ("row", "message"),
    [
        (f"i,ns/\x1b[31mf,{START},,", ", line 3: function 'ns/\\x1b[31mf': contains control characters"),
        (f"i\x9b,ns/f,{START},,", ", line 3: activation_id 'i\\x9b': contains control characters"),
        (f"i,ns/\x7f,{START},,", ", line 3: function 'ns/\\x7f': contains control characters"),
    ],
)
def test_rejects_table_with_control_characters(import_error, row, message):
    assert import_error(f"{HEAD}g,ns/\u00e9\u00a0\u2028,{START},,\n{row}\n") == message


def test_rejects_profiles_with_control_characters(import_error):
    message = import_error("function,cpu_cores\nns/f,1\nns/\x1bg,1\n", "profiles")
    assert message == ", line 3: function 'ns/\\x1bg': contains control characters"


@pytest.mark.slow
def test_rejected_records_cause_exit_code_3(tmp_path, capsys):
    record = {"activationId": "a", "namespace": "ns", "name": "f", "start": START, "end": START + 5}
    path, settings = tmp_path / "a.json", tmp_path / "colocate.toml"
    settings.write_text(f'[store]\npath = "{tmp_path}/s.duckdb"\n')
    command = ["--config", str(settings), "import", "activations", str(path), "--cluster", "c1", "-o", "json"]
    path.write_text(json.dumps([record, record | {"activationId": "b", "end": START - 1}]))
    assert main(command) == 3
    output = capsys.readouterr()
    assert output.err.splitlines()[-1] == f"colocate: {path}, activation b: end time is invalid or before the start"
    assert json.loads(output.out)["refused"] == 1
    path.write_text(json.dumps([record]))
    assert main(command) == 0


@pytest.mark.slow
def test_warns_only_about_file_with_implausibly_old_times(store, tmp_path):
    old, new = tmp_path / "old.csv", tmp_path / "new.csv"
    head = "activation_id,function,start,end,node\n"
    old.write_text(f"{head}a,ns/f,60000,60005,n1\n")
    new.write_text(f"{head}b,ns/f,0,5,n1\n{GOOD}")
    outcome = importing.import_files(
        Settings(), "activations", [old, new], cluster="c1", now=lambda: NOW, store=store
    )
    assert outcome.rows == 3
    assert outcome.notes == (
        f"{old}: the latest start is 1970-01-01T00:01:00Z; check that numeric times are epoch milliseconds",
    )


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        # Columns are validated in the order activation_id, function, start, end, init_ms.
        (["a,ns/f,{t},{t},-1", "b,ns/f,soon,{t},", "c,f,{t},{t},"], ", line 2: init_ms '-1'"),
        (["a,ns/f,{t},{t},", "b,ns/f,{t},0,", "c,ns/f,soon,{t},"], ", line 3: end '0'"),
        (["a,ns/f,{t},{t},", "b,ns/f,{t},{t},x", ",ns/f,{t},{t},", "c,f,{t},{t},"], ", line 3: init_ms 'x'"),
        (
            ["a,ns/f,{t},{t},", "b,ns/f,{t},{t},1,2", "c,f,{t},{t},"],
            ", line 3: 6 values, but the header has 5 columns",
        ),
        (["a,ns/f,{t},{t},", "", "b,ns/f,{t},{t},x"], ", line 4: init_ms 'x'"),
        (["a,ns/f,{t},{t},", "", "b,ns/f,{t},{t},x", "c,f"], ", line 5: 2 values"),  # The layout is checked first.
        (["a", "b,ns/f,{t},{t},x"], ", line 2: 1 value, but the header has 5 columns"),
    ],
)
def test_reports_first_invalid_csv_row(import_error, rows, message):
    assert import_error(HEAD + "\n".join(rows).format(t=START)).startswith(message)


def test_reports_first_invalid_parquet_row(import_error):
    out = pa.BufferOutputStream()
    columns = {"activation_id": ["a", "b", "c"], "function": ["ns/f", "ns/f", None], "start": [START] * 3}
    pa.parquet.write_table(pa.table({**columns, "end": [START, START - 1, START]}), out)
    assert import_error(out.getvalue().to_pybytes(), name="a.parquet").startswith(
        f", row 2: end '{START - 1}': is before"
    )


@pytest.mark.parametrize("head", [b"", b"PAR1"], ids=["random", "random after Parquet magic"])
def test_rejects_random_bytes(import_error, head):
    bytes_ = head + random.Random(3).randbytes(5000)
    damaged = ": corrupt Parquet file"
    text = ", line 1: not UTF-8 or UTF-16 text; save it as UTF-8, uncompressed"
    assert import_error(bytes_, name="a.parquet") == (damaged if head else text)


def test_reports_line_with_invalid_utf8(import_error):
    assert import_error(HEAD.encode() + GOOD.encode() + b"a,ns/\xff,1,2,\n").startswith(", line 3: not UTF-8")


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ('[\n{"activationId": "a"},\n{"activationId": }\n]', 3),
        ('[\n{"activationId": "a"},\n{"activationId": "b"', 3),
        ('{"activationId": "a"\n,,}', 2),
        ('{"activationId": "a"}\n{"activationId": "b"}\n{"activ', 3),
    ],
)
def test_reports_line_of_json_error(import_error, text, line):
    assert import_error(text, name="a.json").startswith(f", line {line}: not JSON: ")


def test_rejects_profiles_without_usage_columns(import_error):
    message = import_error("function,colour,node_type\nns/f,red,t1\n", "profiles")
    assert message == (
        ": no resource usage column; add interference_class or one of cpu_cores, memory_bytes, "
        "network_bytes_per_s, disk_bytes_per_s"
    )


def test_rejects_node_with_empty_name(import_error):
    assert import_error('{"kind": "Node", "metadata": {"name": ""}}', "nodes", "n.json") == (
        ", object 1: node without a name: metadata.name is missing"
    )
