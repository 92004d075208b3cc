"""Training state files: crash safety, concurrent runs, damage and clean-up."""

import datetime as dt
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from featurestore.functions.incremental.training_state import pack_points, pack_predictions, pack_stats
from featurestore.registry import models, training_states
from featurestore.registry.snapshot_file import load_snapshot
from featurestore.store.database import Store
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from jobs.history.importing import purge_cluster
from pipeline.errors import BadInput
from tests.support.checkpoints import learn_settings, stored_manifest, stored_state
from tests.support.history import BEGIN, ingest_history, simulate_history
from tests.support.stores import select

HOUR = dt.timedelta(hours=1)
FIRST_RUN = BEGIN + 36 * HOUR
SECOND_RUN = FIRST_RUN + HOUR

#: Runs a full fit, and kills its own process right after the named function of `checkpoints` first returns.
KILLED_RUN = """
import os, signal, sys
from featurestore.registry import checkpoints
from tests.featurestore.registry.test_training_states import refit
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
from tests.featurestore.registry.test_training_states import refit
print("ready", flush=True)
sys.stdin.read()
refit(sys.argv[1])
"""


def settings_in(directory):
    paths = StoreSettings(path=f"{directory}/history.duckdb")
    return Settings(store=paths, learn=learn_settings(min_overlaps=10, full_every=dt.timedelta(days=9)))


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
    snapshot = load_snapshot(directory / "history.snapshot")
    assert snapshot.models == {"c1": model.model}
    return model.number, snapshot["pairs"].to_pylist()


def state_content(directory):
    """Return the stored training state in a form that can be compared, without its serial number."""
    training_state = stored_state(store_in(directory))
    return (
        replace(training_state.header, serial=0),
        pack_points(training_state.points),
        pack_stats(training_state.current),
        pack_stats(training_state.carried_over),
        pack_predictions(training_state.predictions),
        [(p.since, p.until, p.rows, p.running_kernels, pack_stats(p.stats)) for p in training_state.partitions],
        {until: pack_points(points) for until, points in training_state.previous_points.items()},
    )


def files_on_disk(directory):
    return {path.name for path in training_states.state_directory(store_in(directory)).glob("*.arrow")}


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
@pytest.mark.parametrize("killed_after", ["write_file", "write_state", "commit_manifest"])
def test_kill_during_a_save_keeps_the_previous_model(trained_once, trained_twice, directory, killed_after):
    """The kill comes after the first file, after all files, and inside the transaction that saves the model."""
    process = subprocess.run([sys.executable, "-c", KILLED_RUN, str(directory), killed_after], check=False)
    assert process.returncode == -signal.SIGKILL
    assert active_model(directory) == active_model(trained_once)
    assert state_content(directory) == state_content(trained_once)
    assert select(store_in(directory), "SELECT count(DISTINCT model) FROM pairs") == [(1,)]
    assert orphans(directory)

    refit(directory)
    assert active_model(directory) == active_model(trained_twice)
    assert state_content(directory) == state_content(trained_twice)
    assert not orphans(directory)


def test_failed_save_keeps_the_previous_model_and_retention_deletes_its_files(trained_once, directory):
    with mock.patch.object(training_states, "commit_manifest", side_effect=KeyError), pytest.raises(KeyError):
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
    with pytest.raises(training_states.StateConflict):
        training_states.load_state(store, "c1", outdated)


def test_cleanup_waits_for_a_save_in_progress(directory):
    store = store_in(directory)
    training_state = stored_state(store)
    with ThreadPoolExecutor(1) as pool, training_states.write_lock(store):
        manifest = training_states.write_state(store, training_state)
        cleanup = pool.submit(training_states.delete_orphan_files, store)
        with pytest.raises(TimeoutError):
            cleanup.result(0.2)
        store.write(lambda con: training_states.commit_manifest(con, "c1", manifest))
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
    folder = training_states.state_directory(store_in(directory))
    damage(next(folder.glob(f"{kind}-*")))
    report = train(directory, full=full)
    reason = newest_reason(directory)
    assert reason in report.message
    assert reason.startswith(f"training state file {folder}/")
    assert problem in reason
    assert active_model(directory) == active_model(trained_twice)
    assert state_content(directory) == state_content(trained_twice)
    assert not orphans(directory)


@pytest.mark.slow
def test_unwritable_directory_is_named(trained_once, directory):
    no_space = OSError(28, "No space left on device")
    with (
        mock.patch.object(training_states.os, "fsync", side_effect=no_space),
        pytest.raises(BadInput, match=r"history\.duckdb\.training: .*No space left"),
    ):
        refit(directory)
    assert state_content(directory) == state_content(trained_once)


def test_symbolic_link_to_the_store_uses_the_same_directory(tmp_path):
    (tmp_path / "link.duckdb").symlink_to(tmp_path / "real.duckdb")
    assert training_states.state_directory(Store(tmp_path / "link.duckdb")).name == "real.duckdb.training"


def test_purge_deletes_only_that_clusters_files(directory):
    store = store_in(directory)
    training_state = stored_state(store)
    with training_states.write_lock(store):
        other = training_states.write_state(store, training_state)
        store.write(lambda con: training_states.commit_manifest(con, "c2", other))
    purge_cluster(settings_in(directory), "c1", now=lambda: SECOND_RUN)
    assert files_on_disk(directory) == {file.name for file in other.files()}
