"""Tests of the Parquet export: contents, partitioning and recovery from interruptions."""

import json
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import pyarrow as pa
import pyarrow.compute
import pyarrow.dataset
import pyarrow.parquet
import pytest

from colocation_advisor.cli import main
from featurestore.schemas import EXPORT_TABLES
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from interference.training.function_training import read_declarations
from jobs.history.parquet_export import export_parquet
from pipeline.errors import BadInput
from pipeline.hive_partitions import NULL_PARTITION
from pipeline.records import Period
from tests.support.full_disk import limit_file_size
from tests.support.functions.history import BEGIN, ingest_history, simulate_history

CLUSTER = "edge/1 north"
SPAN = Period(BEGIN - timedelta(days=2), BEGIN + timedelta(days=30))


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Store:
    """A history of 36 hours, with one activation that has an explicit node."""
    filled = Store(tmp_path_factory.mktemp("store") / "history.duckdb")
    ingest_history(filled, simulate_history(an_hour=4), CLUSTER)

    def more(con: object) -> None:
        execute = con.execute  # type: ignore[attr-defined]
        execute(
            "INSERT INTO activations SELECT * REPLACE ('named' AS activation_id, 'n%/ 1' AS node) FROM activations"
            " LIMIT 1"
        )
        execute(
            "INSERT INTO declared_profiles VALUES (?, 'guest/f0', '', 1, 2, 3, NULL, ?, 'noisy')", [CLUSTER, BEGIN]
        )
        execute("INSERT INTO workflows VALUES (?, 'ns', 'w', ?, '{}')", [CLUSTER, BEGIN])

    filled.write(more)
    return filled


@pytest.fixture(scope="module")
def exported(store: Store, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tables") / "it's here"
    export_parquet(store, directory)
    return directory


def read(directory: Path, table: str) -> pa.Table:
    """Read an exported table with PyArrow's Hive partitioning."""
    fields = pa.schema([("cluster", pa.string()), ("day", pa.string()), ("node", pa.string())])
    result = pa.dataset.dataset(directory / table, partitioning=pa.dataset.partitioning(fields, flavor="hive"))
    return result.to_table()


def ordered(rows: pa.Table, names: list[str]) -> list[dict[str, object]]:
    return sorted(rows.select(names).to_pylist(), key=repr)


@pytest.mark.slow
@pytest.mark.parametrize("table", ["activations", "placements", "nodes", "usage", "declared", "workflows"])
def test_export_matches_training_window(store: Store, exported: Path, table: str) -> None:
    declarations = store.read(lambda con: read_declarations(con, CLUSTER, SPAN))
    learned_from = training_data.read_period(store, CLUSTER, SPAN).get(table) or getattr(declarations, table)
    result = read(exported, table)
    names = list(learned_from.column_names)
    assert sorted(names) == sorted(name for name in EXPORT_TABLES[table].names if (table, name) != ("usage", "node"))
    assert ordered(result, names) == ordered(learned_from, names)
    assert result.num_rows > 0
    assert set(result["cluster"].to_pylist()) == {CLUSTER}
    for name in names:
        assert result.schema.field(name).type == EXPORT_TABLES[table].field(name).type


@pytest.mark.slow
def test_partitions_by_cluster_day_and_node(exported: Path) -> None:
    days = exported / "activations" / f"cluster={quote(CLUSTER, safe='')}"
    assert sorted(day.name for day in days.iterdir()) == ["day=2024-05-01", "day=2024-05-02"]
    assert sorted(node.name for node in (days / "day=2024-05-01").iterdir()) == [
        f"node={NULL_PARTITION}",
        "node=n%25%2F%201",
    ]
    second_day = read(exported, "activations").filter(pa.compute.equal(pa.compute.field("day"), "2024-05-02"))
    assert {at.date().isoformat() for at in second_day["start"].to_pylist()} == {"2024-05-02"}


def test_sample_is_partitioned_by_node_of_its_pod(store: Store, exported: Path) -> None:
    nodes = {
        row["pod"]: row["node"] for row in training_data.read_period(store, CLUSTER, SPAN)["placements"].to_pylist()
    }  # pod names are unique in this history
    result = {(row["name"], row["node"]) for row in read(exported, "usage").to_pylist()}
    assert len(result) > 20
    assert all(nodes.get(name) == node for name, node in result)


def contents(directory: Path) -> dict[str, bytes]:
    files = (path for path in directory.rglob("*.parquet"))
    return {str(path.relative_to(directory)): path.read_bytes() for path in files}


@pytest.mark.slow
def test_export_is_idempotent(store: Store, exported: Path) -> None:
    before = contents(exported)
    export_parquet(store, exported)
    assert contents(exported) == before
    assert [path.name for path in exported.iterdir() if path.name.startswith(".")] == []


@pytest.mark.slow
def test_since_limits_only_activations_and_usage(store: Store, tmp_path: Path) -> None:
    written = export_parquet(store, tmp_path, since=BEGIN + timedelta(days=1))
    days = {
        (path.parts[-3], path.name)
        for path in (Path(each.location) for each in written)
        if path.name.startswith("day=")
    }
    assert {day for table, day in days if table in ("activations", "usage")} == {"day=2024-05-02"}
    assert ("placements", "day=2024-05-01") in days


@pytest.mark.slow
def test_exports_last_day_of_year_9999(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    ingest_history(store, simulate_history(an_hour=1), CLUSTER)
    last = datetime(9999, 12, 31, 23, 59, 58, tzinfo=UTC)
    one = 'UPDATE activations SET "start" = $at, "end" = $at WHERE rowid = (SELECT min(rowid) FROM activations)'
    store.write(lambda con: con.execute(one, {"at": last}))
    export_parquet(store, tmp_path / "out")
    [result] = (tmp_path / "out" / "activations").glob("**/day=9999-12-31/**/*.parquet")
    assert pa.parquet.read_table(result).num_rows == 1


KILLED = """
import os, signal, sys
from pathlib import Path
from featurestore.store.engine.database import Store
from jobs.history import parquet_export as parquet
from jobs.history.export_targets import _LocalDirectory
put, seen = _LocalDirectory.replace, []
def dies(target, place, temporary):
    seen.append(place)
    if len(seen) == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    put(target, place, temporary)
_LocalDirectory.replace = dies
parquet.export_parquet(Store(Path(sys.argv[1])), Path(sys.argv[2]))
"""


@pytest.mark.extended
def test_killed_export_leaves_only_complete_days(store: Store, exported: Path, tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", KILLED, store.path, tmp_path], check=False, timeout=120)
    assert done.returncode == -9
    assert (tmp_path / ".writing").is_dir()
    complete = contents(exported)
    left = {name: content for name, content in contents(tmp_path).items() if not name.startswith(".")}
    first = {
        name: content for name, content in complete.items() if "activations" in name and "day=2024-05-01" in name
    }
    assert left == first
    assert read(tmp_path, "activations").num_rows == sum(
        at.date().isoformat() == "2024-05-01" for at in read(exported, "activations")["start"].to_pylist()
    )
    export_parquet(store, tmp_path)
    assert contents(tmp_path) == complete


@pytest.mark.extended
def test_restores_day_from_backup_after_crash(store: Store, tmp_path: Path) -> None:
    export_parquet(store, tmp_path)
    place = Path("usage") / f"cluster={quote(CLUSTER, safe='')}" / "day=2024-05-01"
    previous = contents(tmp_path / place)
    before = tmp_path / ".before" / quote(str(place), safe="")
    before.parent.mkdir()
    (tmp_path / place).rename(before)
    export_parquet(store, tmp_path, since=BEGIN + timedelta(days=1))  # does not rewrite that day
    assert contents(tmp_path / place) == previous
    assert not before.parent.exists()


@pytest.mark.slow
def test_rejects_concurrent_export(store: Store, tmp_path: Path) -> None:
    def again(_: object) -> None:
        with pytest.raises(BadInput, match="another export is writing to this directory"):
            export_parquet(store, tmp_path)

    assert export_parquet(store, tmp_path, since=datetime(2024, 5, 2, tzinfo=UTC), on_partition=again)


def test_rejects_file_as_directory(store: Store, tmp_path: Path) -> None:
    (tmp_path / "tables").write_text("kept", "utf-8")
    with pytest.raises(BadInput, match=r"/tables: is a file; specify a directory to export to"):
        export_parquet(store, tmp_path / "tables")
    assert (tmp_path / "tables").read_text("utf-8") == "kept"


@pytest.mark.slow
def test_full_disk_preserves_previous_export(store: Store, tmp_path: Path) -> None:
    export_parquet(store, tmp_path)
    previous = {entry: contents(tmp_path / entry) for entry in EXPORT_TABLES}
    with pytest.raises(BadInput) as caught, limit_file_size(512):
        export_parquet(store, tmp_path)
    assert str(caught.value) == f"{tmp_path}: File too large"
    assert {entry: contents(tmp_path / entry) for entry in EXPORT_TABLES} == previous
    assert not [entry.name for entry in tmp_path.iterdir() if entry.name.startswith(".")]


def test_unknown_cluster_error_lists_stored_clusters(store: Store, tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="cluster 'moon': not found in the store; stored clusters: edge/1 north"):
        export_parquet(store, tmp_path / "tables", clusters=["moon"])
    assert not (tmp_path / "tables").exists()


def test_command_reports_partitions(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLOCATE_STORE__PATH", str(store.path))
    assert main(["export", "parquet", str(tmp_path / "tables"), "--since", "2024-05-02", "-o", "json"]) == 0
    output = capsys.readouterr()
    place = f"{tmp_path}/tables/workflows/cluster=edge%2F1%20north"
    assert f"{place}: 1 rows" in output.err.splitlines()
    assert {"file": place, "rows": 1} in json.loads(output.out)
    (tmp_path / "file").write_text("")
    assert main(["export", "parquet", str(tmp_path / "file")]) == 2
    assert f"{tmp_path}/file" in capsys.readouterr().err


@pytest.mark.extended_cases
@pytest.mark.parametrize("command", [["export", "parquet", "to"], ["learn"]])
@pytest.mark.slow
def test_commands_report_corrupt_store_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "colocation.duckdb"
    ingest_history(Store(path), simulate_history(an_hour=200), "edge")
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 4)
        file.write(b"\xff" * (path.stat().st_size // 2))
    assert main(command) == 2
    [output] = capsys.readouterr().err.splitlines()
    assert output.startswith(f"colocate: {path}: corrupt DuckDB database (Corrupt database file: ")
