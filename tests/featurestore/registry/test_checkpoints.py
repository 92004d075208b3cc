"""Checkpoint files: crash safety, concurrent runs, damage, clean-up and migration from the old format."""

import datetime as dt
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, replace
from pathlib import Path
from unittest import mock

import msgspec
import numpy as np
import pytest

from featurestore.model.incremental.checkpoint import FORMAT_VERSION, pack_points, pack_predictions, pack_stats
from featurestore.model.types import PairPredictions
from featurestore.registry import checkpoints, models
from featurestore.registry.legacy_checkpoints import migrate_legacy_checkpoints
from featurestore.registry.snapshot_file import load_snapshot
from featurestore.store.database import Store
from jobs import learn
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.import_history import forget_cluster
from pipeline.errors import BadInput
from tests.support.checkpoints import recomputation_error, stored_checkpoint, stored_manifest
from tests.support.history import BEGIN, ingest_history, simulate_history
from tests.support.stores import select

HOUR = dt.timedelta(hours=1)
FIRST_RUN = BEGIN + 36 * HOUR
SECOND_RUN = FIRST_RUN + HOUR

#: Runs a full fit, and kills its own process right after the named function of `checkpoints` first returns.
KILLED_RUN = """
import os, signal, sys
from featurestore.registry import checkpoints
from tests.featurestore.registry.test_checkpoints import refit
original = getattr(checkpoints, sys.argv[2])
def call_and_die(*args):
    original(*args)
    os.kill(os.getpid(), signal.SIGKILL)
setattr(checkpoints, sys.argv[2], call_and_die)
refit(sys.argv[1])
"""

#: Runs a full fit as soon as its standard input is closed.
WAITING_RUN = """
import sys
from tests.featurestore.registry.test_checkpoints import refit
print("ready", flush=True)
sys.stdin.read()
refit(sys.argv[1])
"""


def settings_in(directory):
    paths = StoreSettings(path=f"{directory}/history.duckdb", snapshot=f"{directory}/snapshot")
    return Settings(store=paths, learn=LearnSettings(min_overlaps=10, full_every=dt.timedelta(days=9)))


def store_in(directory):
    return Store(Path(directory) / "history.duckdb")


def train(directory, at=SECOND_RUN, **options):
    return learn.run_training(settings_in(directory), "c1", now=lambda: at, **options)


def refit(directory):
    return train(directory, full=True)


def newest_reason(directory):
    return store_in(directory).read(lambda con: models.get_newest_model(con, "c1")).reason


def active_model(directory):
    """Return the number and the published pairs of the active model, which the snapshot must name."""
    model = store_in(directory).read(lambda con: models.get_active_model(con, "c1"))
    snapshot = load_snapshot(directory / "snapshot")
    assert snapshot.models == {"c1": model.model}
    return model.number, snapshot["pairs"].to_pylist()


def checkpoint_content(directory):
    """Return the stored checkpoint in a form that can be compared, without its serial number."""
    checkpoint = stored_checkpoint(store_in(directory))
    return (
        replace(checkpoint.header, serial=0),
        pack_points(checkpoint.points),
        pack_stats(checkpoint.current),
        pack_stats(checkpoint.carried_over),
        pack_predictions(checkpoint.predictions),
        [(p.since, p.until, p.rows, p.running_kernels, pack_stats(p.stats)) for p in checkpoint.partitions],
        {until: pack_points(points) for until, points in checkpoint.previous_points.items()},
    )


def files_on_disk(directory):
    return {path.name for path in checkpoints.checkpoint_directory(store_in(directory)).glob("*.arrow")}


def orphans(directory):
    return files_on_disk(directory) - {file.name for file in stored_manifest(store_in(directory)).files()}


@pytest.fixture(scope="module")
def trained_once(tmp_path_factory):
    directory = tmp_path_factory.mktemp("once")
    ingest_history(store_in(directory), simulate_history(slowdown=0.6, hours=30, an_hour=12))
    train(directory, FIRST_RUN)
    return directory


@pytest.fixture(scope="module")
def trained_twice(trained_once, tmp_path_factory):
    directory = shutil.copytree(trained_once, tmp_path_factory.mktemp("twice") / "copy")
    refit(directory)
    return directory


@pytest.fixture
def directory(trained_once, tmp_path):
    """A private copy of the store that was trained once."""
    return shutil.copytree(trained_once, tmp_path / "copy")


def test_full_fit_replaces_all_files(trained_once, trained_twice):
    assert not files_on_disk(trained_once) & files_on_disk(trained_twice)
    assert not orphans(trained_twice)


def test_increment_keeps_unchanged_files_and_appends_a_partition(directory):
    before = stored_manifest(store_in(directory))
    train(directory, FIRST_RUN + 24 * HOUR)
    after = stored_manifest(store_in(directory))
    assert after.header.serial == before.header.serial + 1
    assert after.partitions[:-1] == before.partitions
    assert (after.predictions, after.carried_over) == (before.predictions, before.carried_over)
    assert after.current != before.current
    assert not orphans(directory)


@pytest.mark.slow
@pytest.mark.parametrize("killed_after", ["write_file", "write_checkpoint", "commit_manifest"])
def test_kill_during_a_save_keeps_the_previous_model(trained_once, trained_twice, directory, killed_after):
    """The kill comes after the first file, after all files, and inside the transaction that saves the model."""
    process = subprocess.run([sys.executable, "-c", KILLED_RUN, str(directory), killed_after], check=False)
    assert process.returncode == -signal.SIGKILL
    assert active_model(directory) == active_model(trained_once)
    assert checkpoint_content(directory) == checkpoint_content(trained_once)
    assert select(store_in(directory), "SELECT count(DISTINCT model) FROM pairs") == [(1,)]
    assert orphans(directory)

    refit(directory)
    assert active_model(directory) == active_model(trained_twice)
    assert checkpoint_content(directory) == checkpoint_content(trained_twice)
    assert not orphans(directory)


def test_failed_save_keeps_the_previous_model_and_retention_deletes_its_files(trained_once, directory):
    with mock.patch.object(checkpoints, "commit_manifest", side_effect=KeyError), pytest.raises(KeyError):
        refit(directory)
    assert active_model(directory) == active_model(trained_once)
    assert orphans(directory)
    learn.apply_retention(settings_in(directory), store_in(directory), SECOND_RUN)
    assert files_on_disk(directory) == files_on_disk(trained_once)


@pytest.mark.slow
def test_run_restarts_if_another_one_saved_first(trained_twice, directory):
    competitors = []

    def save_first(done, total):
        if not competitors:
            competitors.append(train(directory, SECOND_RUN - HOUR / 2, full=True).model)

    report = train(directory, full=True, progress=save_first)
    newest, competitor, _ = store_in(directory).read(lambda con: models.list_models(con, "c1"))
    assert (newest.model, competitor.model) == (report.model, competitors[0])
    assert stored_manifest(store_in(directory)).header.serial == 3
    assert active_model(directory)[1] == active_model(trained_twice)[1]
    assert not orphans(directory)


@pytest.mark.slow
def test_two_concurrent_processes_both_finish(trained_twice, directory):
    """Both use the same clock, so their models even have the same name."""
    command = [sys.executable, "-c", WAITING_RUN, str(directory)]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as one,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other,
    ):
        assert [process.stdout.readline() for process in (one, other)] == [b"ready\n"] * 2
        one.stdin.close()
        other.stdin.close()
        assert [process.wait(600) for process in (one, other)] == [0, 0]
    assert active_model(directory) == active_model(trained_twice)
    assert newest_reason(directory) == "full fit requested"
    assert not orphans(directory)


def test_superseded_files_are_a_conflict_and_not_damage(directory):
    store = store_in(directory)
    outdated = stored_manifest(store)
    refit(directory)
    with pytest.raises(checkpoints.CheckpointConflict):
        checkpoints.load_checkpoint(store, "c1", outdated)


def test_cleanup_waits_for_a_save_in_progress(directory):
    store = store_in(directory)
    checkpoint = stored_checkpoint(store)
    with ThreadPoolExecutor(1) as pool, checkpoints.write_lock(store):
        manifest = checkpoints.write_checkpoint(store, checkpoint)
        cleanup = pool.submit(checkpoints.delete_orphan_files, store)
        with pytest.raises(TimeoutError):
            cleanup.result(0.2)
        store.write(lambda con: checkpoints.commit_manifest(con, "c1", manifest))
    cleanup.result()
    assert files_on_disk(directory) == {file.name for file in manifest.files()}


def flip_last_bit(path):
    content = bytearray(path.read_bytes())
    content[-1] ^= 1
    path.write_bytes(content)


@pytest.mark.parametrize(
    ("kind", "damage", "full", "problem"),
    [
        ("current", Path.unlink, False, "is missing"),
        ("points", flip_last_bit, False, "is corrupt"),
        ("partition", lambda path: path.write_bytes(b""), True, "is corrupt"),
        ("carried-over", lambda path: shutil.rmtree(path.parent), True, "is missing"),
    ],
)
def test_damaged_file_leads_to_a_full_fit(trained_twice, directory, kind, damage, full, problem):
    folder = checkpoints.checkpoint_directory(store_in(directory))
    damage(next(folder.glob(f"{kind}-*")))
    report = train(directory, full=full)
    reason = newest_reason(directory)
    assert reason in report.message
    assert reason.startswith(f"checkpoint file {folder}/")
    assert problem in reason
    assert active_model(directory) == active_model(trained_twice)
    assert checkpoint_content(directory) == checkpoint_content(trained_twice)
    assert not orphans(directory)


@pytest.mark.slow
def test_unwritable_directory_is_named(trained_once, directory):
    no_space = OSError(28, "No space left on device")
    with (
        mock.patch.object(checkpoints.os, "fsync", side_effect=no_space),
        pytest.raises(BadInput, match=r"history\.duckdb\.checkpoints: .*No space left"),
    ):
        refit(directory)
    assert checkpoint_content(directory) == checkpoint_content(trained_once)


def test_symbolic_link_to_the_store_uses_the_same_directory(tmp_path):
    (tmp_path / "link.duckdb").symlink_to(tmp_path / "real.duckdb")
    assert checkpoints.checkpoint_directory(Store(tmp_path / "link.duckdb")).name == "real.duckdb.checkpoints"


def test_forget_deletes_only_that_clusters_files(directory):
    store = store_in(directory)
    checkpoint = stored_checkpoint(store)
    with checkpoints.write_lock(store):
        other = checkpoints.write_checkpoint(store, checkpoint)
        store.write(lambda con: checkpoints.commit_manifest(con, "c2", other))
    forget_cluster(settings_in(directory), "c1", now=lambda: SECOND_RUN)
    assert files_on_disk(directory) == {file.name for file in other.files()}


def write_legacy_rows(store, checkpoint, inline_entry):
    """Store a checkpoint as schema version 14 did, with every blob over 2,000 bytes split into pieces."""
    old_keys = "model made since closed code_version basis outside names node_types"
    old_keys += " rows fitted drift serial aged past read"
    old_header = dict(zip(old_keys.split(), astuple(checkpoint.header)[:-1], strict=True))
    header = msgspec.json.encode({"layout": FORMAT_VERSION, "head": old_header})
    groups = [
        ("head", 0, 0, 0, 0.0, [header]),
        ("point", 0, 0, 0, 0.0, pack_points(checkpoint.points)),
        ("current", 0, 0, 0, 0.0, pack_stats(checkpoint.current)),
        ("aged", 0, 0, 0, 0.0, pack_stats(checkpoint.carried_over)),
        ("predictions", 0, 0, 0, 0.0, pack_predictions(checkpoint.predictions)),
    ]
    for number, partition in enumerate(checkpoint.partitions, start=1):
        bounds = (number, partition.since, partition.until, partition.rows)
        groups.append(("step", *bounds, pack_stats(partition.stats)))
        if partition.running_kernels:
            groups.append(("running", *bounds, [msgspec.json.encode(partition.running_kernels)]))
    groups += [("former", 1, 0, until, 0.0, pack_points(old)) for until, old in checkpoint.previous_points.items()]

    def insert(con):
        con.execute("DELETE FROM checkpoints")
        parts = [(group, part, blob) for *group, blobs in groups for part, blob in enumerate(blobs)]
        for entry, ((kind, number, since, until, rows), part, blob) in enumerate(parts, start=1):
            location = (blob, inline_entry)
            if len(blob) > 2_000 and inline_entry is not None:
                location = (None, entry)
                pieces = [(entry, at // 1024, blob[at : at + 1024]) for at in range(0, len(blob), 1024)]
                con.executemany("INSERT INTO folded_pieces VALUES (?, ?, ?)", pieces[::-1])
            row = [kind, number, part, since, until, rows, *location]
            con.execute("INSERT INTO folded VALUES ('c1', ?, ?, ?, ?, ?, ?, ?, ?)", row)

    store.write(insert)
    shutil.rmtree(checkpoints.checkpoint_directory(store))


@pytest.mark.parametrize("inline_entry", [0, None], ids=["with pieces", "before pieces existed"])
def test_migration_preserves_every_field(directory, inline_entry):
    store = store_in(directory)
    trained = stored_checkpoint(store)
    first, *others = trained.partitions
    checkpoint = replace(
        trained,
        predictions=PairPredictions.from_matrix(np.random.default_rng(1).uniform(0.05, 0.2, (5, 5))),
        carried_over=trained.current,
        partitions=[replace(first, running_kernels=("6.1", "6.8")), *others],
        previous_points={first.until: trained.points},
    )
    with checkpoints.write_lock(store):
        manifest = checkpoints.write_checkpoint(store, checkpoint)
        store.write(lambda con: checkpoints.commit_manifest(con, "c1", manifest))
    expected = checkpoint_content(directory)
    np.testing.assert_array_equal(
        stored_checkpoint(store).predictions.probability, checkpoint.predictions.probability
    )

    write_legacy_rows(store, checkpoint, inline_entry)
    migrate_legacy_checkpoints(store)
    assert checkpoint_content(directory) == expected
    assert select(store, "SELECT (FROM folded SELECT count(*)), (FROM folded_pieces SELECT count(*))") == [(0, 0)]


def test_training_continues_from_a_legacy_checkpoint(directory):
    store = store_in(directory)
    write_legacy_rows(store, stored_checkpoint(store), 0)
    train(directory, FIRST_RUN + 24 * HOUR)
    assert newest_reason(directory).startswith("newer history")
    assert recomputation_error(settings_in(directory), store) <= 1e-9


@pytest.mark.slow
def test_incomplete_legacy_checkpoint_leads_to_a_full_fit(directory):
    store = store_in(directory)
    write_legacy_rows(store, stored_checkpoint(store), 0)
    store.write(lambda con: con.execute("DELETE FROM folded_pieces"))
    train(directory)
    assert newest_reason(directory) == "there is no checkpoint to continue from"
    assert not orphans(directory)
