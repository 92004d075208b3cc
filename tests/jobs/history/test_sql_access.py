"""The views for analysts, and connections that stay open."""

import json
import re
import subprocess
import sys
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import duckdb
import pytest
import yaml

from colocation_advisor.cli import main, sql_output
from colocation_advisor.cli.output import Format, render_rows
from featurestore.records.hourly_loss import NO_LOSS
from featurestore.store.engine import database
from featurestore.store.engine.database import Store
from featurestore.store.views import analyst_views
from featurestore.store.views.analyst_views import VIEW_NAMES, VIEWS
from jobs.history.sql_access import export_duckdb, open_query
from pipeline.errors import TemporaryError
from testbed.programs.processes import terminating
from tests.support.functions.history import BEGIN, ingest_rows
from tests.support.functions.stores import put_pages, record, select, write_page
from tests.support.services.pod_windows import CART, REPORT, simulate_windows

pytestmark = pytest.mark.slow

ANALYST = """
import duckdb, sys
con = duckdb.connect(sys.argv[1], read_only=sys.argv[2] == "True")
for line in sys.stdin:
    print(con.execute("SELECT count(cpu_cores) FROM windows").fetchone()[0], flush=True)
"""
#: Seven pods for three hours.
N_WINDOWS = 7 * 180


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(database, "MAX_READ_TIME", timedelta(seconds=0.3))
    store = Store(tmp_path / "colocation.duckdb", database.MAX_READ_TIME)
    ingest_rows(store, "windows", simulate_windows(3), datetime.now(UTC))
    return store


@contextmanager
def analyst(path, read_only):
    """Keep a file open in another process, and yield a function that counts the windows through it."""
    command = [sys.executable, "-c", ANALYST, str(path), str(read_only)]
    with terminating(process := subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)):

        def count():
            print(file=process.stdin, flush=True)
            return int(process.stdout.readline())

        assert count() == N_WINDOWS
        yield count


def collect(store):
    ingest_rows(store, "windows", simulate_windows(3, day=1), BEGIN)


@pytest.mark.extended
def test_views_hold_the_results_and_the_history(store, tmp_path, capsys):
    def sql(*arguments):
        capsys.readouterr()
        assert main(["sql", *arguments, "-o", "json"]) == 0
        return [list(row.values()) for row in json.loads(capsys.readouterr().out)]

    assert main(["learn"]) == main(["learn", "--full"]) == 0
    put_pages(store, write_page(tmp_path / "page.json", [record(1), record(2)]))
    decision = "INSERT INTO decisions VALUES ('d', now(), 'c1', 'shop', 'p', ?, 'prefer', '', true, 'patched', '{}')"
    store.write(lambda con: con.execute(decision, [CART]))

    assert sql("SELECT victim, aggressor, state FROM findings WHERE cause <> 'unexplained'") == [
        [CART, REPORT, "active"]
    ]
    assert sql("SELECT victim, aggressor FROM Pairs WHERE verdict = 'found'") == [[CART, REPORT]]
    assert sql(f"SELECT cpu_cores, interference_class FROM profiles WHERE workload = '{REPORT}'") == [[3.0, "noisy"]]
    assert sql("SELECT sum(1) FROM windows", "--since", (BEGIN + timedelta(hours=2)).isoformat()) == [[7 * 60]]
    assert sql("SELECT sum(1) FROM windows", "--until", (BEGIN + timedelta(hours=2)).isoformat()) == [[7 * 120]]
    assert len(sql("SHOW TABLES")) == len(VIEW_NAMES)
    assert sql("SELECT count(*) FROM activation_features") == [[2]]
    assert sql("SELECT function, count(*) FROM activations GROUP BY 1") == [["guest/hello", 2]]
    assert sql("SELECT workload, outcome, node FROM decisions") == [[CART, "patched", None]]
    assert sql("SELECT 1.5 AS a, INTERVAL 1 HOUR AS a") == [[1.5, "01:00:00"]]
    assert sql("DELETE FROM windows") == [[N_WINDOWS]]
    assert sql("DROP TABLE windows") == []
    assert select(store, "SELECT count(*) FROM windows") == [(N_WINDOWS,)]


def test_the_guide_lists_every_column(store, repository):
    """A row of the guide may name another view to include its columns."""
    guide = (repository / "docs/how-to/query.md").read_text()

    def list_documented(view):
        row = re.search(rf"^\| `{view}` (.*)", guide, re.MULTILINE)[1]
        row = re.sub(r"the columns of `(\w+)`", lambda match: " ".join(list_documented(match[1])), row)
        return re.findall(r"`\w+`", row)

    for name in VIEW_NAMES:
        with open_query(store, f"FROM {name} LIMIT 0") as (_, result):
            assert [f"`{column}`" for column in result.columns] == ["`cluster`", *list_documented(name)]


def test_hourly_loss_omits_the_rows_without_loss():
    assert f"NOT IN {tuple(cause.value for cause in NO_LOSS)}" in VIEWS["hourly_loss"]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT activations, 1 AS windows FROM profiles", set()),
        ("SELECT c.calls, row_number() OVER () FROM Calls AS c, query_table('windows')", {"calls", "windows"}),
        ("PIVOT windows ON node USING count(*)", {"windows"}),
        ("SHOW TABLES", set()),
        ("WITH windows AS (SELECT 1) FROM windows", set()),
    ],
)
def test_only_the_views_that_a_query_reads_are_copied(store, monkeypatch, query, expected):
    copied = set()
    monkeypatch.setattr(analyst_views, "list_clusters", lambda _, name: copied.add(name) or [])
    with open_query(store, query):
        assert copied == expected


@pytest.mark.extended_cases
@pytest.mark.parametrize(
    "query",
    [
        "SELECT count(*) FROM windows",
        "SELECT pod, max(requests) FROM windows WHERE cpu_cores > 0.1 GROUP BY ALL ORDER BY min(node), 1;",
        "SELECT w::VARCHAR FROM windows AS w ORDER BY 1 LIMIT 2",
        "SELECT max(#4), count(COLUMNS('cpu.*')) FROM windows",
        "SELECT count(*) FROM windows NATURAL JOIN (SELECT min(pod) AS pod FROM windows)",
        "SELECT max(d) FROM query_table('windows') AS t(a, b, c, d)",
        "SELECT count(*) FROM windows AS a WHERE EXISTS (FROM windows AS b WHERE b.requests > a.cpu_cores)",
        "SELECT count(*) FROM (SELECT DISTINCT * EXCLUDE (time) FROM windows)",
        "FROM (PIVOT (SELECT node, pod FROM windows) ON node USING count(*)) ORDER BY pod",
        "SET threads = 1; SELECT max(pod) FROM windows",
        "SELECT count(pod) FROM query_table('win' || 'dows')",
        "SELECT count(*) FROM query(concat('FROM WIN', 'DOWS')), (SELECT count(*) FROM findings)",
        "SET VARIABLE name = reverse('swodniw'); SELECT max(pod) FROM query_table(getvariable('name'))",
        "SELECT count(*), (SELECT count(*) FROM windows) FROM information_schema.tables",
        "SELECT column_name, min FROM (SUMMARIZE main.windows)",
        "PRAGMA show_tables",
        "DESCRIBE activation_overlaps",
        "-- a comment\n(FROM windows SELECT max(node));",
    ],
)
def test_a_query_gets_every_column_that_it_reads(store, tmp_path, query):
    export_duckdb(store, tmp_path / "whole.duckdb")
    with duckdb.connect(tmp_path / "whole.duckdb") as con, open_query(store, query) as (_, result):
        con.execute("SET TimeZone = 'UTC'")
        assert result.fetchall() == con.execute(query).fetchall()


def test_the_other_columns_are_not_copied(store):
    with open_query(store, "SELECT count(pod) FROM windows") as (_, result):
        counts = result.query("unused", "SELECT count(pod), count(node) FROM windows")
        assert counts.fetchall() == [(N_WINDOWS, 0)]


def test_csv_is_the_same_whether_duckdb_or_python_writes_it(store, capsys):
    query = """
        SELECT unnest(['=1+1', ' @x', '-3.5', 'a,"b"', E'two\\nlines', E'\\rx', '', NULL, 'é']) AS "=text",
            unnest([0.1, 1e-7, 1e22, 'nan', 'inf', -2, 1e15]::DOUBLE[]) AS number, -1 AS number, true AS flag,
            unnest(['2026-05-01 14:00:00+02', '2026-05-01 14:00:00.25Z']::TIMESTAMPTZ[]) AS time
    """
    assert main(["sql", query, "-o", "csv"]) == 0
    written = capsys.readouterr().out
    assert written.startswith("'=text,number,number_1,flag,time\n'=1+1,0.1,-1,true,2026-05-01T12:00:00Z\n")
    with open_query(store, query) as (_, result):
        assert written == render_rows(result.columns, result.to_arrow_table().to_pylist(), Format.csv)


@pytest.mark.parametrize(("output", "parse"), [("json", json.loads), ("yaml", yaml.safe_load)])
@pytest.mark.parametrize("extra", ["", ", [1, 2] AS list"])
def test_json_and_yaml_keep_every_value(store, capsys, monkeypatch, output, parse, extra):
    monkeypatch.setattr(sql_output, "_ROWS_PER_PIECE", 2)
    texts = ["no", "1e3", "", None, 'a: "b" \\ #c', "two\nlines", "\x1b\x7f\x9b\u2028", "é😀", "~"]
    numbers = [0.1, 1e-7, 1e22, -2.0, 1e15, None, None, None, None]
    literals = ", ".join("NULL" if text is None else f"'{text}'" for text in texts)
    long_name = "it's: " * 200
    query = f"""
        SELECT unnest([{literals}]) AS "yes",
            unnest([0.1, 1e-7, 1e22, -2, 1e15, 'nan', 'inf']::DOUBLE[]) AS "{long_name}",
            '2026-05-01 14:00:00.25+02'::TIMESTAMPTZ AS time, DATE '2026-05-01' AS day, true AS flag{extra}
    """
    assert main(["sql", query, "-o", output]) == 0
    written = capsys.readouterr().out
    same = {"time": "2026-05-01T12:00:00.250000Z", "day": "2026-05-01", "flag": True} | (
        {"list": [1, 2]} if extra else {}
    )
    assert parse(written) == [
        {"yes": text, long_name: number, **same} for text, number in zip(texts, numbers, strict=True)
    ]
    assert not set(written) & set("\x1b\x7f\x9b")
    assert main(["sql", f"{query} LIMIT 0", "-o", output]) == 0
    assert parse(capsys.readouterr().out) == []


@pytest.mark.extended_cases
@pytest.mark.parametrize("output", ["csv", "json", "yaml"])
@pytest.mark.parametrize("column", ["range", "[range]"])
def test_a_query_ends_without_an_error_when_its_reader_stops(store, output, column):
    query = f"SELECT {column} FROM range(5000000) WHERE if(range < 4000000, true, error('read too far'))"
    command = [sys.executable, "-m", "colocation_advisor.cli", "sql", query, "-o", output]
    with terminating(process := subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)):
        assert process.stdout.readline()
        process.stdout.close()
        assert (process.wait(120), process.stderr.read()) == (0, b"")


def test_an_export_replaces_no_other_file(store, tmp_path):
    (tmp_path / "backup.tar").write_text("kept")
    export_duckdb(store, tmp_path / "notebook.duckdb")
    with duckdb.connect(tmp_path / "notebook.duckdb") as con:
        con.execute("CREATE TABLE my_labels AS SELECT 1")
    for path in (tmp_path / "backup.tar", tmp_path / "notebook.duckdb"):
        before = path.read_bytes()
        assert main(["export", "duckdb", str(path)]) == 2
        assert path.read_bytes() == before


def test_csv_of_one_column_has_no_blank_line(store, capsys):
    assert main(["sql", "SELECT unnest([0.5, NULL, -2]::DOUBLE[]) AS x", "-o", "csv"]) == 0
    assert capsys.readouterr().out == 'x\n0.5\n""\n-2.0\n'


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["sql", "FROM models"], "findings, hourly_loss, incidents, pairs"),
        (["sql", "SELECT 'infinity'::TIMESTAMPTZ"], "VARCHAR"),
        (["sql", "SELECT 1, 'infinity'::TIMESTAMPTZ", "-o", "csv"], "VARCHAR"),
        (["sql", "FROM windows", "--since", "1h", "--until", "2h"], "--until: must be later"),
        (["sql", "FROM range(10001)"], "-o csv"),
        (["sql", " "], "is empty"),
        (["export", "duckdb", "colocation.duckdb"], "the store itself"),
        (["export", "duckdb", "missing/views.duckdb"], "cannot be written"),
        (["export", "duckdb", "s3://bucket/views.duckdb"], "not a URL"),
        (["findings", "--patches", "s3://bucket/patches"], "--patches: must be a local path"),
    ],
)
def test_bad_input(store, arguments, expected, capsys):
    assert main(arguments) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert expected in line


def test_an_open_export_delays_neither_collection_nor_the_next_export(store, tmp_path):
    export_duckdb(store, tmp_path / "views.duckdb")
    with analyst(tmp_path / "views.duckdb", read_only=False):
        collect(store)
        assert export_duckdb(store, tmp_path / "views.duckdb")["windows"] == 2 * N_WINDOWS


def test_collection_goes_on_while_a_reader_holds_the_store(store):
    with analyst(store.path, read_only=True) as count:
        collect(store)
        assert count() == N_WINDOWS
    assert select(store, "SELECT count(*) FROM windows") == [(2 * N_WINDOWS,)]


def test_the_store_is_not_taken_from_a_writer(store):
    with analyst(store.path, read_only=False), pytest.raises(TemporaryError, match="colocate sql"):
        collect(store)
