"""Checks of `colocate doctor` on local files, and isolation between checks."""

import itertools
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import duckdb
import pytest
from duckdb import DuckDBPyConnection

from colocation_advisor.doctor import check_runner
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from interference.registry import snapshot_file
from jobs.config import ClusterSettings, ReplicaSettings, Settings
from jobs.history import importing
from pipeline.errors import CorruptFileError
from testbed.fakes.snapshots import snapshot
from tests.support.functions.history import ingest_history, simulate_history

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


def test_bug_in_one_check_does_not_affect_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    def broken(*_: object) -> None:
        raise RecursionError("a bug")

    monkeypatch.setitem(check_runner._SOURCE_CHECKS, "kubernetes", broken)
    findings = list(check_runner.run_checks(Settings(clusters=[ClusterSettings(name="c")]), NOW))
    assert [finding.verdict for finding in findings if finding.source == "kubernetes"] == ["failed"]
    assert {finding.source for finding in findings} >= {"store", "kubernetes", "prometheus", "openwhisk"}


def _verdicts(settings: Settings) -> dict[tuple[str, str, str], tuple[str, str, str]]:
    findings = check_runner.run_checks(settings, NOW)
    return {
        (finding.cluster, finding.source, finding.check): (finding.verdict, finding.said, finding.fix)
        for finding in findings
    }


CLUSTERS = ("", "settings", "clusters")


def test_no_cluster_and_no_data_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert _verdicts(Settings())[CLUSTERS] == ("failed", "none is configured", "add a [[clusters]] section")


@pytest.mark.slow
def test_imported_history_needs_no_configured_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings()
    file = tmp_path / "h.csv"
    file.write_text("activation_id,function,start,end\n1,guest/a,2026-02-01T00:00:00Z,2026-02-01T00:00:01Z\n")
    importing.import_files(settings, "activations", [file], cluster="sim", now=lambda: NOW)
    findings = _verdicts(settings)
    assert findings[CLUSTERS] == ("ok", "none is configured; imported from files: sim", "")
    assert not [finding for finding in findings.values() if finding[0] == "failed"]
    assert findings["", "store", "snapshot"][2] == "run colocate learn"


@pytest.mark.extended
def test_store_is_empty_after_purging_only_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings()
    file = tmp_path / "h.csv"
    file.write_text("activation_id,function,start,end\n1,guest/a,2026-02-01T00:00:00Z,2026-02-01T00:00:01Z\n")
    importing.import_files(settings, "activations", [file], cluster="sim", now=lambda: NOW)
    importing.purge_cluster(settings, "sim", now=lambda: NOW)
    findings = _verdicts(settings)
    path = settings.store.path
    assert findings["", "store", "history"][:2] == ("warning", f"{path}: nothing is stored")
    assert findings[CLUSTERS] == ("failed", "none is configured", "add a [[clusters]] section")


def test_a_replica_needs_no_cluster_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    replica = ReplicaSettings(writer="http://127.0.0.1:1")
    assert {key[1] for key in _verdicts(Settings(replica=replica))} == {"store", "writer", "learning"}


def test_invalid_database_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings()
    settings.store.path.write_bytes(b"no database" * 1000)
    assert [finding for finding, result in _verdicts(settings).items() if result[0] == "failed"] == [
        ("", "store", "file")
    ]


def test_foreign_database_is_reported_once_and_not_modified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = Settings().store.path
    with duckdb.connect(str(path)) as con:
        con.execute("CREATE TABLE activations (a INTEGER)")
    before = path.read_bytes()
    [broken] = [finding for finding in check_runner.run_checks(Settings(), NOW) if finding.verdict == "failed"]
    assert broken.said == f"{path}: this DuckDB file is not a Co-location Advisor store"
    assert broken.fix == "correct store.path, or see the message"
    assert path.read_bytes() == before


@pytest.mark.slow
def test_corrupt_data_is_reported_with_a_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = Settings().store.path
    ingest_history(Store(path), simulate_history(an_hour=200), "edge")
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 4)
        file.write(b"\xff" * (path.stat().st_size // 2))
    [broken] = [finding for finding in check_runner.run_checks(Settings(), NOW) if finding.verdict == "failed"]
    assert "corrupt DuckDB database (Corrupt database file: " in broken.said
    assert "run colocate" in broken.fix


def test_corruption_with_varying_errors_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """DuckDB reads in parallel, so the first corrupt block that it reports varies."""
    monkeypatch.chdir(tmp_path)
    Store(Settings().store.path).write(lambda con: con.execute("SELECT 1"))
    block = itertools.count()

    def read(*_: object) -> object:
        raise CorruptFileError(f"corrupt DuckDB database (block {next(block)})")

    monkeypatch.setattr(Store, "read", read)
    broken = [finding.said for finding in check_runner.run_checks(Settings(), NOW) if finding.verdict == "failed"]
    assert broken == ["corrupt DuckDB database (block 0)"]


def test_each_damaged_file_is_reported_with_a_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings()
    Store(settings.store.path).write(lambda con: con.execute("CREATE TABLE big AS SELECT range FROM range(99999)"))
    os.truncate(settings.store.path, 20_000)
    settings.store.snapshot.write_bytes(b"no snapshot")
    broken = [finding for finding in check_runner.run_checks(settings, NOW) if finding.verdict == "failed"]
    assert [(finding.check, finding.fix) for finding in broken if finding.source == "store"] == [
        ("file", "run colocate store restore with a backup, or move the file away to start with an empty store"),
        ("snapshot", "run colocate learn"),
    ]


@pytest.mark.parametrize(
    ("age", "expected"),
    [
        (timedelta(minutes=3), "3 min old"),
        (timedelta(seconds=61), ": 61 s old"),
        (timedelta(minutes=119), "2 h old"),
        (timedelta(days=3270), "3,270 d old"),
        (timedelta(hours=47), "47 h old"),
        (timedelta(days=327), "327 d old"),
    ],
)
def test_snapshot_age_is_human_readable(
    age: timedelta, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    snapshot_file.write_snapshot(snapshot(NOW - age, {}), Settings().store.snapshot)
    assert _verdicts(Settings())["", "store", "snapshot"][1].endswith(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "outcome", "expected"),
    [
        ("edge", "ok", [("warning", "run colocate collect")]),  # one warning for both sources
        ("edge", "failed", 2 * [("warning", "see the failures below, then run colocate collect")]),
        ("gone", "ok", 2 * [("ok", "")]),  # is not collected any more
    ],
)
def test_stale_history_suggests_collecting(
    cluster: str, outcome: str, expected: list[tuple[str, str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings(clusters=[ClusterSettings(name="edge")])
    store = Store(settings.store.path, settings.store.deadline)
    old = datetime(2026, 2, 1, tzinfo=UTC)

    def write(con: DuckDBPyConnection) -> None:
        for source in ("nodes", "usage"):
            con.execute("INSERT INTO watermarks VALUES (?, ?, '', ?)", [cluster, source, old])
            queries.record_run(con, queries.JobRun(cluster, source, old, old, 5, 0, outcome, "", ""))

    store.write(write)
    findings = check_runner.run_checks(settings, NOW)
    assert [(each.verdict, each.fix) for each in findings if each.check == "history"] == expected


@pytest.mark.slow
def test_training_reports_activations_instead_of_total_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings(clusters=[ClusterSettings(name="edge")])
    store = Store(settings.store.path, settings.store.deadline)

    def write(con: DuckDBPyConnection) -> None:
        for hour in (1, 2):
            at = datetime(2026, 2, 1, hour, tzinfo=UTC)
            for source in ("learn", "placements"):
                queries.record_run(con, queries.JobRun("edge", source, at, at, 1500))

    store.write(write)
    findings = _verdicts(settings)
    assert findings["edge", "learn", "history"][1] == "last run ok, 1,500 activations or windows"
    assert findings["edge", "placements", "history"][1] == "last run ok, 3,000 rows in total"


@pytest.mark.parametrize(("mebibytes", "verdict"), [(0, "failed"), (15, "failed"), (16, "warning"), (256, None)])
def test_low_disk_space_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mebibytes: int, verdict: str | None
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=mebibytes * 1024**2))
    findings = _verdicts(Settings()).get(("", "store", "disk"))
    assert (findings and findings[0]) == verdict
    assert findings is None or findings[1].endswith(f": {mebibytes} MiB are free")
