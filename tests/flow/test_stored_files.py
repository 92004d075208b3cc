"""A store, a snapshot, a backup and the pickled estimators of commit 79b2a532 open with all of their content."""

import json
import pickle
import shutil
import tarfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import duckdb
import pandas as pd
import pytest

from colocation_advisor.cli import main
from featurestore.store.engine.control_store import ControlStore, dump_control_store
from featurestore.store.engine.database import Store
from interference.registry.snapshot_builder import publish_snapshot

pytestmark = pytest.mark.slow

WRITTEN_AT = datetime(2027, 1, 5, 15, 50, tzinfo=UTC)


@pytest.fixture(scope="module")
def original(own_inputs: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files as that commit wrote them. The content of its backup is in the directory ``backup``."""
    directory = tmp_path_factory.mktemp("original")
    extract(own_inputs / "installation_79b2a532.tar.xz", directory)
    extract(directory / "backup.tar", directory / "backup")
    return directory


@pytest.fixture(autouse=True)
def empty_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("colocate.toml").write_text('[store]\npath = "store.duckdb"\n')
    for module in (
        "common",
        "commands.backup",
    ):  # A new snapshot leaves out the usage of nodes that is no longer current.
        monkeypatch.setattr(f"colocation_advisor.cli.{module}.utc_now", lambda: WRITTEN_AT)


def extract(path: Path, directory: Path) -> None:
    with tarfile.open(path) as archive:
        archive.extractall(directory)


def assert_keeps_all_rows(old_database: Path) -> None:
    """Compare each table of a database with the same columns of the installation's store."""
    with duckdb.connect() as con:
        con.execute(f"ATTACH '{old_database}' AS old (READ_ONLY); ATTACH 'store.duckdb' AS new (READ_ONLY)")
        tables = con.sql("SELECT name, column_names FROM (SHOW ALL TABLES) WHERE database = 'old'").fetchall()
        filled_tables = set()
        for table, names in tables:
            columns = ", ".join(f'"{name}"' for name in names)
            lost = con.sql(f"FROM old.{table} EXCEPT ALL SELECT {columns} FROM new.{table}").fetchall()
            assert not lost, table
            if con.sql(f"FROM old.{table} LIMIT 1").fetchall():
                filled_tables.add(table)
    assert {"activations", "windows", "usage", "pairs", "incidents", "hourly_loss", "decisions"} <= filled_tables


def assert_keeps_intents_jobs_and_trials(original: Path) -> None:
    # A dump begins with its version and with the counter of changes, which a restore raises.
    _, _, *old_tables = json.loads((original / "backup/control.json").read_bytes())
    _, _, *new_tables = json.loads(dump_control_store(ControlStore(Path("store.control.sqlite"))))
    assert all(old_tables)
    assert new_tables == old_tables


def drop_new_fields(new: Any, old: Any) -> Any:
    """Return a JSON value with only the fields of an older one. A list must have kept its length."""
    if isinstance(old, dict):
        return {field: drop_new_fields(new[field], old[field]) for field in old}
    if isinstance(old, list):
        return [drop_new_fields(*items) for items in zip(new, old, strict=True)]
    return new


def assert_prints_the_same(original: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Compare the fields that the commands printed then with what they print now."""
    old_outputs = json.loads((original / "outputs.json").read_bytes())

    def run(command: str) -> Any:
        capsys.readouterr()
        assert main([*command.split(), "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    for command in ("interference", "workloads", "nodes"):
        assert old_outputs[command]
        for old, new in zip(old_outputs[command], run(command), strict=True):
            old.pop("detail", None)  # The wording of this sentence is not stored.
            assert drop_new_fields(new, old) == old, command
    old_report = old_outputs["findings --cluster c"]
    new_report = run("findings --cluster c")
    for part in ("findings", "other_causes", "problems"):
        for old, new in zip(old_report[part], new_report[part], strict=True):
            for field in ("id", "state", "severity", "incidents"):
                assert new[field] == old[field]
    for part in ("incidents", "acceptances"):
        assert drop_new_fields(new_report[part], old_report[part]) == old_report[part]


def test_migration_keeps_all_rows_of_the_store(original: Path) -> None:
    shutil.copy(original / "store.duckdb", ".")
    shutil.copy(original / "store.control.sqlite", ".")
    Store(Path("store.duckdb")).read(lambda con: None)
    assert_keeps_all_rows(original / "store.duckdb")
    assert_keeps_intents_jobs_and_trials(original)


def test_snapshot_gives_the_same_results(original: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shutil.copy(original / "store.duckdb", ".")
    shutil.copy(original / "store.snapshot", ".")
    assert_prints_the_same(original, capsys)


def test_migrated_store_gives_the_same_results_and_a_training_keeps_them(
    original: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copy(original / "store.duckdb", ".")
    shutil.copytree(original / "backup/store.duckdb.slices", "store.duckdb.slices")
    publish_snapshot(Store(Path("store.duckdb")), Path("store.snapshot"), WRITTEN_AT)
    assert_prints_the_same(original, capsys)

    def list_lasting(pairs: list[Any], report: Any) -> tuple[set[Any], ...]:
        return (
            {(pair["victim"], pair["aggressor"]) for pair in pairs if pair["verdict"] == "found"},
            {problem["id"] for problem in report["problems"]},
            {(each["id"], each["until"]) for each in report["acceptances"] if each["until"]},
        )

    old_outputs = json.loads((original / "outputs.json").read_bytes())
    before = list_lasting(old_outputs["interference"], old_outputs["findings --cluster c"])
    assert main(["learn"]) == 0
    new_outputs = []
    for command in ("interference", "findings --cluster c"):
        capsys.readouterr()
        assert main([*command.split(), "-o", "json"]) == 0
        new_outputs.append(json.loads(capsys.readouterr().out))
    for old, new in zip(before, list_lasting(*new_outputs), strict=True):
        assert old
        assert old <= new


def test_restore_keeps_everything_in_the_backup(original: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["store", "restore", str(original / "backup.tar")]) == 0
    assert_keeps_all_rows(original / "backup/store.duckdb")
    assert_keeps_intents_jobs_and_trials(original)
    old_slices = {path.name: path.read_bytes() for path in original.glob("backup/*.slices/*.slice")}
    assert len(old_slices) == 4
    assert {path.name: path.read_bytes() for path in Path().glob("*.slices/*.slice")} == old_slices
    assert_prints_the_same(original, capsys)


@pytest.mark.parametrize(
    ("name", "parameter", "value"),
    [("NoisyNeighbourModel", "min_windows", 25), ("FunctionInterferenceModel", "min_overlaps", 20)],
)
def test_pickled_estimator_predicts_the_same(original: Path, name: str, parameter: str, value: int) -> None:
    model = pickle.loads((original / f"{name}.pickle").read_bytes())
    expected = pd.read_csv(original / f"{name}.csv")
    assert model.get_params()[parameter] == value
    assert list(model.pairs_["verdict"]) == list(expected["verdict"])
    assert list(model.predict(expected)) == pytest.approx(list(expected["predicted"]))
    assert pd.isna(model.predict(pd.DataFrame({"victim": ["new/a"], "aggressor": ["new/b"]}))).all()
