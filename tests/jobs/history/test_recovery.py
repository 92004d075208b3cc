"""Tests of recovery from damaged files, and of backups.

Each kind of file is corrupted and truncated at random places. COLOCATION_DAMAGE_TRIALS sets the number of places.
"""

import datetime as dt
import gzip
import io
import os
import random
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import duckdb
import pytest

from colocation_advisor.cli.common import read_snapshot
from colocation_advisor.cli.main import main
from colocation_advisor.doctor import storage
from featurestore.store.engine import control_store, recovery
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.tables.decisions import Decision
from featurestore.store.writes import decision_spool
from interference.registry import slices
from interference.registry.snapshot_file import load_snapshot
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from jobs.history.backup import restore_backup, write_backup
from jobs.history.damaged_files import find_kept_files
from pipeline.errors import BadInput, CorruptFileError
from tests.support.functions.history import BEGIN, ingest_history, simulate_history
from tests.support.functions.stores import select

pytestmark = pytest.mark.slow

TRIALS = int(os.environ.get("COLOCATION_DAMAGE_TRIALS", "3"))
NOW = BEGIN + dt.timedelta(hours=36)
DATABASE, CONTROL, SNAPSHOT = "colocation.duckdb", "colocation.control.sqlite", "colocation.snapshot"
DOCUMENTS = {f"job-{number}": {"text": f"{number} " * 200} for number in range(40)}


def settings_in(directory: Path) -> Settings:
    store = StoreSettings(path=directory / DATABASE)
    return Settings(store=store)


def put_documents(directory: Path, documents: dict[str, object]) -> None:
    ControlStore(directory / CONTROL).write(
        lambda con: [control_store.put_document(con, "job", name, body, NOW) for name, body in documents.items()]
    )


def read_documents(directory: Path) -> dict[str, object]:
    stored = ControlStore(directory / CONTROL).read(lambda con: control_store.list_documents(con, "job"))
    return {document.name: document.body for document in stored}


def read_content(directory: Path) -> dict[str, set[int]]:
    """Return a hash of each row of the database, by table."""

    def read(con):
        tables = set(recovery.list_tables(con)) - {"schema_version"}
        return {
            table: {row for (row,) in con.execute(f"SELECT hash(t) FROM {table} AS t").fetchall()} for table in tables
        }

    return Store(directory / DATABASE).read(read)


def kept_kinds(directory: Path) -> set[str]:
    return {kind for kind, files in find_kept_files(settings_in(directory).store).items() if files}


@pytest.fixture(scope="module")
def intact(tmp_path_factory) -> Path:
    """An installation with a model, a fitted slice, stream jobs and spooled decisions."""
    directory = tmp_path_factory.mktemp("intact")
    store = Store(directory / DATABASE)
    ingest_history(store, simulate_history(an_hour=100), "c1")
    store.write(lambda con: queries.advance_watermark(con, "c1", "activations", "guest", NOW))
    learn.run_training(settings_in(directory), "c1", now=lambda: NOW)
    put_documents(directory, DOCUMENTS)
    spool = decision_spool.Spool(directory / "colocation.spool")
    spool.append(
        Decision(f"d{n}", NOW, "c1", "apps", "web", "f", "observe", "v", True, "x", {"n": n}) for n in range(9)
    )
    spool.close()
    return directory


@pytest.fixture
def copy(intact: Path, tmp_path: Path) -> Path:
    return shutil.copytree(intact, tmp_path / "copy")


@pytest.fixture(params=["corrupt", "truncate"])
def damaged_copies(request, tmp_path: Path):
    """Return a function that yields copies of a directory in which one file that matches a pattern is damaged."""

    def generate(source: Path, pattern: str) -> Iterator[Path]:
        generator = random.Random(f"{request.param} {pattern}")
        for trial in range(TRIALS):
            directory = shutil.copytree(source, tmp_path / str(trial))
            file = generator.choice(sorted(directory.glob(pattern)))
            content = bytearray(file.read_bytes())
            # Headers are a small part of a file, so every third trial aims at the start.
            place = generator.randrange(len(content) if trial % 3 else int(len(content) ** generator.random()))
            if request.param == "truncate":
                del content[place:]
            else:
                content[place] ^= generator.choice([1, 4, 32, 255])
            file.write_bytes(content)
            yield directory
            shutil.rmtree(directory)

    return generate


def test_damaged_log_is_kept_and_its_range_is_collected_again(copy, damaged_copies):
    later = NOW + dt.timedelta(hours=1)
    with duckdb.connect(copy / DATABASE) as con:
        con.execute("PRAGMA disable_checkpoint_on_shutdown; BEGIN")
        con.execute(
            "INSERT INTO usage SELECT 'c1', 'pod', 'late', range::VARCHAR, 'm', $1, 1, $1 FROM range(20)", [NOW]
        )
        con.execute("""UPDATE watermarks SET "at" = ?""", [later])
        con.execute("COMMIT")
    query = """SELECT (SELECT count(*) FROM usage WHERE namespace = 'late'), max("at") FROM watermarks"""
    assert (select(Store(copy / DATABASE), query), kept_kinds(copy)) == ([(20, later)], set())
    for directory in damaged_copies(copy, "*.wal"):
        is_empty = not recovery.log_path(directory / DATABASE).stat().st_size  # as after a crash before the write
        store = Store(directory / DATABASE)
        rows = select(store, query)
        store.write(lambda con: con.execute("DELETE FROM runs"))
        assert select(store, query) == rows
        if rows != [(20, later)]:
            assert (rows, kept_kinds(directory)) == ([(0, NOW)], set() if is_empty else {"log"})


def test_damaged_database_is_read_correctly_or_gives_an_instruction(intact, damaged_copies):
    expected = read_content(intact)
    for directory in damaged_copies(intact, DATABASE):
        try:
            assert read_content(directory) == expected
        except CorruptFileError as error:
            assert "colocate store restore" in str(error)


@pytest.mark.parametrize("length", [100, 5_000, 20_000])
def test_truncated_control_store_gives_an_instruction(copy, length):
    os.truncate(copy / CONTROL, length)
    with pytest.raises(CorruptFileError, match="colocate store restore"):
        read_documents(copy)


def test_backup_of_an_earlier_build_is_rejected(copy, monkeypatch):
    settings, archive = settings_in(copy).store, io.BytesIO()
    with monkeypatch.context() as patch:
        patch.setattr("jobs.history.backup._FORMAT", 1)
        write_backup(settings, archive, NOW)
    with pytest.raises(BadInput, match=r"backup\.tar: has backup format 1"):
        restore_backup(settings, io.BytesIO(archive.getvalue()), "backup.tar", NOW)


def test_old_snapshot_next_to_an_old_store_gives_the_advice_for_the_store(copy):
    Store(copy / DATABASE).write(lambda con: con.execute("UPDATE schema_version SET version = 8"))
    with (copy / SNAPSHOT).open("r+b") as snapshot:
        snapshot.seek(7)  # the version of the format
        snapshot.write(b"0")
    with pytest.raises(BadInput, match=r"earlier build.*move it away"):
        read_snapshot(settings_in(copy))


def test_damaged_spool_file_is_kept_and_only_intact_decisions_are_stored(intact, damaged_copies):
    expected = {(f"d{n}", NOW, "c1", "apps", "web", "f", "observe", "v", True, "x", f'{{"n":{n}}}') for n in range(9)}
    for directory in damaged_copies(intact, "*.spool/*.jsonl"):
        store = Store(directory / DATABASE)
        decision_spool.flush_spool(store, directory / "colocation.spool")
        stored = set(select(store, "FROM decisions"))
        assert stored == expected or (stored < expected and kept_kinds(directory) == {"spool"})


def test_damaged_snapshot_is_kept_and_rebuilt(intact, damaged_copies):
    expected = load_snapshot(intact / SNAPSHOT)
    for directory in damaged_copies(intact, SNAPSHOT):
        snapshot = read_snapshot(settings_in(directory))
        assert snapshot["pairs"].equals(expected["pairs"]) and snapshot.models == expected.models
        assert snapshot.version == expected.version or kept_kinds(directory) <= {"snapshot"}
        load_snapshot(directory / SNAPSHOT)


@pytest.mark.extended
def test_damaged_slice_is_reported_kept_and_replaced(intact, damaged_copies):
    part, *_ = Store(intact / DATABASE).read(lambda con: slices.list_slices(con, "c1", "activations"))
    for number, directory in enumerate(damaged_copies(intact, f"*.slices/{part.fingerprint}.slice")):
        store = Store(directory / DATABASE)
        assert len(slices.find_damaged_files(store)) == 1
        if number % 20 == 0:
            report = learn.run_training(settings_in(directory), "c1", now=lambda: NOW + dt.timedelta(days=1))
            assert "is missing or damaged" in report.message and report.pairs["observed"]
            assert not slices.find_damaged_files(store) and kept_kinds(directory) == {"slice"}
            assert "damaged slice" in [f.check for f in storage.check_files(settings_in(directory), NOW)]


@pytest.mark.usefixtures("real_store_creation")
def test_new_database_does_not_delete_the_slices_of_the_old_one(copy):
    store = Store(copy / DATABASE)
    old = store.path.replace(copy / "old")
    with slices.write_lock(store):
        pass
    old.replace(store.path)
    assert store.read(slices.list_referenced_files) and not slices.find_damaged_files(store)


def test_restore_replaces_damaged_files_and_keeps_them(intact, copy, monkeypatch):
    monkeypatch.chdir(copy)
    assert main(["store", "backup"]) == 0
    expected = read_content(intact)
    shutil.rmtree(Store(copy / DATABASE).slice_directory)
    for name in (DATABASE, CONTROL, SNAPSHOT):
        os.truncate(name, 100)
    assert main(["store", "restore", "."]) == 0
    content = read_content(copy)
    assert len(content.pop("decisions")) == 9
    assert content == {table: rows for table, rows in expected.items() if table != "decisions"}
    assert read_documents(copy) == DOCUMENTS
    assert not slices.find_damaged_files(Store(copy / DATABASE))
    assert load_snapshot(copy / SNAPSHOT)["pairs"].equals(load_snapshot(intact / SNAPSHOT)["pairs"])
    assert [path.stat().st_size for path in copy.glob(f"{DATABASE}.replaced-*")] == [100]


def test_store_on_a_full_disk_is_backed_up_to_another_disk(copy, tmp_path_factory, monkeypatch, capsys):
    other_disk = tmp_path_factory.mktemp("other")
    monkeypatch.chdir(copy)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=2**30 if path == other_disk else 0))
    assert main(["store", "backup"]) == 2
    assert f"{copy}: a backup needs" in capsys.readouterr().err
    assert main(["store", "backup", str(other_disk)]) == 0
    assert [path.suffix for path in other_disk.iterdir()] == [".tar"]


def test_damaged_or_foreign_archive_changes_nothing(copy):
    settings, archive, foreign = settings_in(copy).store, io.BytesIO(), io.BytesIO()
    write_backup(settings, archive, NOW)
    with tarfile.open(fileobj=foreign, mode="w") as tar:
        tar.add(copy / CONTROL, "../escaped")
    good, before = archive.getvalue(), sorted(copy.parent.rglob("*"))
    middle = len(good) // 2
    for content in (b"", good[:middle], good[:middle] + b"damage" + good[middle + 6 :], foreign.getvalue()):
        with pytest.raises(BadInput, match="nothing was changed"):
            restore_backup(settings, io.BytesIO(content), "backup.tar", NOW)
    assert sorted(copy.parent.rglob("*")) == before


#: Adds pairs of rows, one pair per transaction, until it is stopped.
WRITER = """
import sys, time
from featurestore.store.engine.database import Store
while True:
    Store(sys.argv[1]).write(lambda con: con.execute("INSERT INTO watermarks SELECT 'w','','', now() FROM range(2)"))
    print(flush=True)
    time.sleep(0.2)
"""


@pytest.mark.parametrize("length", [3, 12])
@pytest.mark.parametrize("command", ["backup", "restore"])
def test_truncated_gzip_header_is_bad_input(tmp_path, monkeypatch, command, length):
    monkeypatch.chdir(tmp_path)
    content = gzip.compress(bytes(range(256)))[:length]
    Path("saved.tar.gz").write_bytes(content)
    assert main(["store", command, "saved.tar.gz"]) == 2
    assert Path("saved.tar.gz").read_bytes() == content


def test_backup_and_restore_work_while_another_process_writes(copy, repository):
    settings, archive = settings_in(copy).store, io.BytesIO()
    with subprocess.Popen(
        [sys.executable, "-c", WRITER, settings.path], stdout=subprocess.PIPE, cwd=repository
    ) as writer:
        try:
            writer.stdout.readline()
            write_backup(settings, archive, NOW)
            Store(settings.path).write(lambda con: con.execute("DELETE FROM activations"))
            put_documents(copy, {"later": {}})
            restore_backup(settings, io.BytesIO(archive.getvalue()), "backup.tar", NOW)
            assert writer.poll() is None
        finally:
            writer.kill()
    query = "SELECT count(*) % 2, (SELECT count(*) > 0 FROM activations) FROM watermarks WHERE cluster = 'w'"
    assert (select(Store(settings.path), query), read_documents(copy)) == ([(0, True)], DOCUMENTS)


@pytest.mark.extended
@pytest.mark.parametrize("loss", ["volume", "cluster"])
def test_a_backup_with_less_history_keeps_the_earlier_one(tmp_path, monkeypatch, loss):
    monkeypatch.chdir(tmp_path)
    store = Store(tmp_path / DATABASE)
    for cluster in ("east", "west"):
        ingest_history(store, simulate_history(an_hour=1), cluster)
        assert main(["store", "backup", "nightly.tar"]) == 0
    assert not list(tmp_path.glob("nightly.tar.*"))
    complete = Path("nightly.tar").read_bytes()
    if loss == "volume":
        store.write(lambda con: con.execute("UPDATE alias_key SET secret = uuid()"))  # Test stores share a template.
    else:
        assert main(["store", "purge", "west"]) == 0
    assert main(["store", "backup", "nightly.tar"]) == main(["store", "backup", "nightly.tar"]) == 0
    assert [path.read_bytes() for path in tmp_path.glob("nightly.tar.*")] == [complete]
