"""`colocate doctor`: each check on its own, whatever goes wrong in it."""

import itertools
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import duckdb
import pytest
from duckdb import DuckDBPyConnection

from featurestore.registry import snapshot_file
from featurestore.store import queries
from featurestore.store.database import Store
from jobs import import_history
from jobs.config import ClusterSettings, ReplicaSettings, Settings
from jobs.doctor import checks
from pipeline.errors import CorruptFileError
from tests.support.history import ingest_history, simulate_history
from tests.support.snapshots import snapshot

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


def test_a_fault_of_ours_in_one_check_costs_only_that_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    def broken(*_: object) -> None:
        raise RecursionError("a fault of ours")

    monkeypatch.setitem(checks._SOURCE_CHECKS, "kubernetes", broken)
    found = list(checks.run_checks(Settings(clusters=[ClusterSettings(name="c")]), NOW))
    assert [each.verdict for each in found if each.source == "kubernetes"] == ["failed"]
    assert {each.source for each in found} >= {"store", "kubernetes", "prometheus", "openwhisk"}


def _verdicts(settings: Settings) -> dict[tuple[str, str, str], tuple[str, str, str]]:
    found = checks.run_checks(settings, NOW)
    return {(each.cluster, each.source, each.check): (each.verdict, each.said, each.fix) for each in found}


CLUSTERS = ("", "settings", "clusters")


def test_without_any_cluster_and_anything_known_something_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert _verdicts(Settings())[CLUSTERS] == ("failed", "none is configured", "name one as [[clusters]]")


def test_where_history_came_from_files_only_what_is_known_is_judged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings()
    file = tmp_path / "h.csv"
    file.write_text("activation_id,function,start,end\n1,guest/a,2026-02-01T00:00:00Z,2026-02-01T00:00:01Z\n")
    import_history.import_files(settings, "activations", [file], cluster="sim", now=lambda: NOW)
    found = _verdicts(settings)
    assert found[CLUSTERS] == ("ok", "none is configured; sim known from files", "")
    assert not [each for each in found.values() if each[0] == "failed"]
    assert found["", "store", "snapshot"][2] == "run colocate learn"


def test_after_the_only_cluster_was_forgotten_nothing_is_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings()
    file = tmp_path / "h.csv"
    file.write_text("activation_id,function,start,end\n1,guest/a,2026-02-01T00:00:00Z,2026-02-01T00:00:01Z\n")
    import_history.import_files(settings, "activations", [file], cluster="sim", now=lambda: NOW)
    import_history.forget_cluster(settings, "sim", now=lambda: NOW)
    found = _verdicts(settings)
    path = settings.store.path
    assert found["", "store", "history"][:2] == ("warning", f"{path}: nothing is stored")
    assert found[CLUSTERS] == ("failed", "none is configured", "name one as [[clusters]]")


def test_a_replica_needs_no_cluster_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    replica = ReplicaSettings(writer="http://127.0.0.1:1")
    assert {key[1] for key in _verdicts(Settings(replica=replica))} == {"store", "writer"}


def test_a_history_that_is_none_is_told_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings()
    settings.store.path.write_bytes(b"no database" * 1000)
    assert [each for each, told in _verdicts(settings).items() if told[0] == "failed"] == [("", "store", "file")]


def test_a_database_of_somebody_else_is_told_once_and_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    path = Settings().store.path
    with duckdb.connect(str(path)) as con:
        con.execute("CREATE TABLE activations (a INTEGER)")
    before = path.read_bytes()
    [broken] = [each for each in checks.run_checks(Settings(), NOW) if each.verdict == "failed"]
    assert broken.said == f"{path}: this DuckDB file is not a Co-location Advisor store"
    assert broken.fix == "correct store.path, or see the message"
    assert path.read_bytes() == before


def test_damage_of_what_was_collected_alone_is_told_with_what_mends_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    path = Settings().store.path
    ingest_history(Store(path), simulate_history(an_hour=200), "edge")
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 4)
        file.write(b"\xff" * (path.stat().st_size // 2))
    [broken] = [each for each in checks.run_checks(Settings(), NOW) if each.verdict == "failed"]
    assert "corrupt DuckDB database (Corrupt database file: " in broken.said
    assert broken.fix == "put a copy back in its place, or move it away: a new history begins then"


def test_damage_that_each_reading_finds_elsewhere_is_told_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Threads of DuckDB read side by side, and which of them says what it found first is chance."""
    monkeypatch.chdir(tmp_path)
    Store(Settings().store.path).write(lambda con: con.execute("SELECT 1"))
    block = itertools.count()

    def read(*_: object) -> object:
        raise CorruptFileError(f"corrupt DuckDB database (block {next(block)})")

    monkeypatch.setattr(Store, "read", read)
    broken = [each.said for each in checks.run_checks(Settings(), NOW) if each.verdict == "failed"]
    assert broken == ["corrupt DuckDB database (block 0)"]


def test_each_damaged_file_is_told_with_what_mends_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings()
    Store(settings.store.path).write(lambda con: con.execute("CREATE TABLE big AS SELECT range FROM range(99999)"))
    os.truncate(settings.store.path, 20_000)
    settings.store.snapshot.write_bytes(b"no snapshot")
    broken = [each for each in checks.run_checks(settings, NOW) if each.verdict == "failed"]
    assert [(each.check, each.fix) for each in broken if each.source == "store"] == [
        ("file", "put a copy back in its place, or move it away: a new history begins then"),
        ("snapshot", "run colocate learn"),
    ]


@pytest.mark.parametrize(
    ("age", "said"),
    [
        (timedelta(minutes=3), "3 minutes old"),
        (timedelta(seconds=61), ": 1 minute old"),
        (timedelta(minutes=119), "119 minutes old"),
        (timedelta(days=3270), "3,270 days old"),
        (timedelta(hours=47), "47 hours old"),
        (timedelta(days=327), "327 days old"),
    ],
)
def test_the_age_of_the_snapshot_is_told_as_people_say_it(
    age: timedelta, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    snapshot_file.write_snapshot(snapshot(NOW - age, {}), Settings().store.snapshot)
    assert _verdicts(Settings())["", "store", "snapshot"][1].endswith(said)


@pytest.mark.parametrize(
    ("cluster", "outcome", "said"),
    [
        ("edge", "ok", ("warning", "run colocate collect")),
        ("edge", "failed", ("warning", "see the failures below, then run colocate collect")),
        ("gone", "ok", ("ok", "")),  # is not collected any more
    ],
)
def test_history_that_is_old_is_brought_up_to_date_by_what_collects_it(
    cluster: str, outcome: str, said: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings(clusters=[ClusterSettings(name="edge")])
    store = Store(settings.store.path, settings.store.deadline)
    old = datetime(2026, 2, 1, tzinfo=UTC)

    def write(con: DuckDBPyConnection) -> None:
        con.execute("INSERT INTO watermarks VALUES (?, 'nodes', '', ?)", [cluster, old])
        queries.record_run(con, queries.JobRun(cluster, "nodes", old, old, 5, 0, outcome, "", ""))

    store.write(write)
    verdict, _, fix = _verdicts(settings)[cluster, "nodes", "history"]
    assert (verdict, fix) == said


def test_learning_looks_at_some_activations_anew_and_adds_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings(clusters=[ClusterSettings(name="edge")])
    store = Store(settings.store.path, settings.store.deadline)

    def write(con: DuckDBPyConnection) -> None:
        for hour in (1, 2):
            at = datetime(2026, 2, 1, hour, tzinfo=UTC)
            for source in ("learn", "placements"):
                queries.record_run(con, queries.JobRun("edge", source, at, at, 1500))

    store.write(write)
    found = _verdicts(settings)
    assert found["edge", "learn", "history"][1] == "last run ok, 1,500 activations"
    assert found["edge", "placements", "history"][1] == "last run ok, 3,000 rows in all"


@pytest.mark.parametrize(("mebibytes", "verdict"), [(0, "failed"), (15, "failed"), (16, "warning"), (256, None)])
def test_a_disk_that_is_full_or_nearly_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mebibytes: int, verdict: str | None
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=mebibytes * 1024**2))
    found = _verdicts(Settings()).get(("", "store", "disk"))
    assert (found and found[0]) == verdict
    assert found is None or found[1].endswith(f": {mebibytes} MiB are free")
