"""A command replaces only what it wrote itself, or the plain file that the user names for a report."""

import sqlite3
import subprocess
import sys
import tarfile
from contextlib import closing, contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path

import duckdb
import pytest

from colocation_advisor.cli import main
from colocation_advisor.cli.findings_output import FindingsFormat, write_result
from colocation_advisor.scanner.result import ScanResult
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, build_findings, workload
from testbed.programs.processes import terminating

pytestmark = pytest.mark.slow

WINDOWS = "time,workload,pod,node,cpu_cores\n2026-01-05T09:00:00Z,shop/deployment/cart,cart-0,node-1,0.5\n"
DAY = "windows/cluster=c/day=2026-01-05"
PATCH = "1-shop_deployment_web.yaml"
NOTEBOOK = "import duckdb, sys; con = duckdb.connect(sys.argv[1]); print(flush=True); sys.stdin.read()"


@pytest.fixture(autouse=True)
def history(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("windows.csv").write_text(WINDOWS)
    assert run("import windows windows.csv --cluster c") == 0


def run(command):
    if command.startswith("scan --patches"):
        cluster = build_cluster({"n1": "4", "n2": "4"}, workload(WEB, ["n1"]), workload(HOG, ["n1"]))
        result = ScanResult(add_plan(build_findings(kind="other"), cluster), "test")
        directory = Path(command.split()[-1])
        return write_result(result, FindingsFormat.json, html=None, patches=directory, limit=None, verbose=False)
    return main(command.split())


def execute(path, statement):
    with duckdb.connect(path) as con:
        return con.execute(statement).fetchall()


@contextmanager
def open_in_notebook(path):
    command = [sys.executable, "-c", NOTEBOOK, str(path)]
    with terminating(process := subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)):
        assert process.stdout.readline()
        yield


@pytest.mark.parametrize("kind", ["file", "open file", "link", "directory"])
def test_no_writer_changes_a_foreign_file(kind, monkeypatch):
    """Each command meets a user's database, whose only table has the name of a view, where it wants to write."""
    writers = {
        "export duckdb views": "views",
        "export parquet tables": f"tables/{DAY}/node=node-1/data_0.parquet",
        "export parquet archive": "archive",
        "export setup setup": "setup/chart",
        "store backup saved": "saved",
        "scan --patches patches": f"patches/{PATCH}",
        "demo --directory demo": "demo/kubeconfig.json",
        "import windows windows.csv --cluster c": "store",
    }
    execute("mine.duckdb", "CREATE TABLE windows AS SELECT 42 AS x")
    content = Path("mine.duckdb").read_bytes()
    for command, name in writers.items():
        path = Path(name, "notes") if kind == "directory" else Path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        if kind == "link":
            path.symlink_to(Path("mine.duckdb").absolute())
        else:
            path.write_bytes(content)
        if name == "store":
            monkeypatch.setenv("COLOCATE_STORE__PATH", name)
            monkeypatch.setattr("jobs.config.StoreSettings.deadline", timedelta(seconds=0.1))
        with open_in_notebook(path) if kind == "open file" else nullcontext():
            code = run(command)
        writes_next_to_it = kind == "directory" and command.startswith(("export parquet archive", "store backup"))
        assert (code == 0) == writes_next_to_it, command
        assert (path.read_bytes(), path.is_symlink()) == (content, kind == "link"), command


def test_a_report_replaces_the_file_that_the_user_names_and_keeps_a_link():
    Path("old.html").write_text("old")
    Path("report.html").symlink_to("old.html")
    Path("folder").mkdir()
    assert run("learn") == 0
    assert run("findings --html report.html") == 0
    assert Path("report.html").is_symlink()
    assert "<html" in Path("old.html").read_text()
    assert run("findings --html folder") == 2


def test_files_with_the_names_of_the_snapshot_and_the_control_store_survive():
    Path("colocation.snapshot").write_text("my notes")
    with closing(sqlite3.connect("colocation.control.sqlite")) as con:
        con.execute("CREATE TABLE notes (x)")
        assert run("learn") == 0
        assert run("store backup saved") == 2
        assert con.execute("SELECT name FROM sqlite_master").fetchall() == [("notes",)]
    assert [path.read_text() for path in Path().glob("colocation.snapshot.damaged-*Z")] == ["my notes"]


@pytest.mark.parametrize(
    "change",
    [
        "CREATE VIEW mine AS FROM windows",
        "CREATE MACRO twice(x) AS 2 * x",
        "CREATE SCHEMA mine; CREATE TABLE mine.windows AS SELECT 1",
        "CREATE OR REPLACE TABLE pairs AS SELECT 1",
        "ALTER TABLE windows ADD COLUMN label VARCHAR",
        "UPDATE windows SET cpu_cores = 7",
    ],
)
def test_an_export_with_a_change_of_the_user_is_kept(change):
    assert run("export duckdb views.duckdb") == 0
    execute("views.duckdb", change)
    content = Path("views.duckdb").read_bytes()
    assert run("export duckdb views.duckdb") == 2
    assert Path("views.duckdb").read_bytes() == content


def test_exports_without_marks_are_refreshed(own_inputs):
    with tarfile.open(own_inputs / "exports_e087485f.tar.xz") as archive:
        archive.extractall()
    Path("link.duckdb").symlink_to("views.duckdb")
    for _ in range(2):
        with open_in_notebook("views.duckdb"):
            assert run("export duckdb link.duckdb") == 0
        assert run("export parquet tables") == 0
    assert Path("link.duckdb").is_symlink()
    assert execute("views.duckdb", "SELECT cpu_cores FROM windows") == [(0.5,)]
    query = "SELECT cpu_cores FROM 'tables/windows/**/*.parquet' ORDER BY time"
    assert execute(":memory:", query) == [(0.5,), (0.42,)]


def test_the_archive_keeps_other_files_and_rejects_other_parquet_files():
    assert run("export parquet tables") == 0
    notes = [Path("tables", name, "notes.txt") for name in (DAY, f"{DAY}/node=node-1", ".writing", ".before")]
    for path in notes:
        path.parent.mkdir(exist_ok=True)
        path.write_text("mine")
    assert run("export parquet tables") == 0
    assert [path.read_text() for path in notes] == ["mine"] * 4
    for name in ("mine.parquet", "node=node-1/data_0.parquet"):
        path = Path("tables", DAY, name)
        execute(":memory:", f"COPY (SELECT now() AS time, 'cart-0' AS pod) TO '{path}'")
        content = path.read_bytes()
        assert run("export parquet tables") == 2
        assert path.read_bytes() == content
        path.unlink()


def test_a_patch_is_replaced_until_the_user_edits_it():
    assert [run("scan --patches patches") for _ in range(2)] == [0, 0]
    patch = Path("patches", PATCH)
    edited = patch.read_text().replace("app: hog", "app: hogs")
    patch.write_text(edited)
    assert run("scan --patches patches") == 3
    assert patch.read_text() == edited
