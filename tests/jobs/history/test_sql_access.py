"""The views for analysts, and connections that stay open."""

import json
import re
import subprocess
import sys
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest

from colocation_advisor.cli import main
from featurestore.store import database
from featurestore.store.analyst_views import VIEWS
from featurestore.store.database import Store
from jobs.history.sql_access import export_duckdb, run_query
from pipeline.errors import TemporaryError
from tests.support.history import BEGIN, ingest_rows
from tests.support.pod_windows import CART, REPORT, simulate_windows
from tests.support.processes import terminating
from tests.support.stores import put_pages, record, select, write_page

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


def test_views_hold_the_results_and_the_history(store, tmp_path, capsys):
    def sql(*arguments):
        capsys.readouterr()
        assert main(["sql", *arguments, "-o", "json"]) == 0
        return [list(row.values()) for row in json.loads(capsys.readouterr().out)]

    assert main(["learn"]) == main(["learn", "--full"]) == 0
    put_pages(store, write_page(tmp_path / "page.json", [record(1), record(2)]))
    decision = "INSERT INTO decisions VALUES ('d', now(), 'c1', 'shop', 'p', ?, 'prefer', '', true, 'patched', '{}')"
    store.write(lambda con: con.execute(decision, [CART]))

    assert sql("SELECT victim, aggressor, state FROM findings") == [[CART, REPORT, "active"]]
    assert sql("SELECT victim, aggressor FROM Pairs WHERE verdict = 'found'") == [[CART, REPORT]]
    assert sql(f"SELECT cpu_cores, interference_class FROM profiles WHERE workload = '{REPORT}'") == [[3.0, "noisy"]]
    assert sql("SELECT sum(1) FROM windows", "--since", (BEGIN + timedelta(hours=2)).isoformat()) == [[7 * 60]]
    assert sql("SELECT function, count(*) FROM activations GROUP BY 1") == [["guest/hello", 2]]
    assert sql("SELECT workload, outcome, node FROM decisions") == [[CART, "patched", None]]
    assert sql("SELECT 1.5 AS a, INTERVAL 1 HOUR AS a") == [[1.5, "01:00:00"]]
    assert sql("DELETE FROM windows") == [[N_WINDOWS]]
    assert sql("DROP TABLE windows") == []
    assert select(store, "SELECT count(*) FROM windows") == [(N_WINDOWS,)]


def test_the_guide_lists_every_column(store, repository):
    guide = (repository / "docs/how-to/query.md").read_text()
    for name in VIEWS:
        documented = re.findall(r"`(\w+)`", re.search(rf"^\| `{name}` (.*)", guide, re.MULTILINE)[1])
        assert run_query(store, f"DESCRIBE {name}")["column_name"].to_pylist() == ["cluster", *documented]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["sql", "FROM models"], "findings, hourly_loss, incidents, pairs"),
        (["sql", "SELECT 'infinity'::TIMESTAMPTZ"], "VARCHAR"),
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
