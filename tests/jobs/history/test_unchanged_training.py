"""``colocate learn`` skips the work only if repeating it could change nothing."""

import shutil
import subprocess
import sys
from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import pytest

from featurestore.store.engine.database import Store
from interference.registry.snapshot_file import load_snapshot
from jobs.config import Settings, StoreSettings
from jobs.history import findings_update, unchanged_training
from jobs.history.learn import run_training
from tests.support.functions.history import BEGIN, ingest_history, ingest_rows, simulate_history
from tests.support.services.pod_windows import simulate_windows

pytestmark = pytest.mark.slow

#: The activations end 12 hours after the beginning.
NOW = BEGIN + timedelta(hours=40, minutes=30)
LATER = NOW + timedelta(minutes=10)
CHANGE_A_WINDOW = "UPDATE windows SET cpu_cores = 7 WHERE rowid = (SELECT min(rowid) FROM windows)"


class Trained(Exception):
    """Stands for a training that was not skipped."""


def configure(directory, **groups):
    return Settings(store=StoreSettings(path=directory / "colocation.duckdb"), **groups)


def learn(settings, at, train=None, **options):
    train = train or (lambda: run_training(settings, "c1", now=lambda: at))
    return unchanged_training.train_if_changed(
        settings, Store(settings.store.path), "c1", lambda: at, train, **options
    )


def is_skipped(settings, at=LATER, **options):
    try:
        learn(settings, at, Mock(side_effect=Trained), **options)
    except Trained:
        return False
    return True


def execute(settings, statement):
    Store(settings.store.path).write(lambda con: con.execute(statement))


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """Return a directory in which the settings work, and a copy of it after the first training."""
    directory = tmp_path_factory.mktemp("store")
    store = Store(configure(directory).store.path)
    ingest_history(store, simulate_history(hours=12))
    ingest_rows(store, "windows", simulate_windows(3, slowdown=0.1), BEGIN)
    learn(configure(directory), NOW)
    return directory, shutil.copytree(directory, directory.with_name("trained"))


@pytest.fixture
def settings(trained):
    directory, copy = trained
    shutil.rmtree(directory)
    return configure(shutil.copytree(copy, directory))


def test_a_skipped_training_reports_and_publishes_what_a_real_one_does(settings):
    skipped = learn(settings, LATER, Mock(side_effect=Trained))
    published = load_snapshot(settings.store.snapshot)
    real = run_training(settings, "c1", now=lambda: LATER)

    assert skipped.message.startswith("nothing new since model 1")
    assert replace(skipped, seconds=0, snapshot="") == replace(real, seconds=0, snapshot="")
    assert (published.created, published.version) == (LATER, skipped.snapshot)
    [health] = published["health"].to_pylist()
    assert (health["last_success"], health["rows_total"]) == (LATER, 2 * (real.activations + real.windows))
    for name, table in load_snapshot(settings.store.snapshot).tables.items():
        assert name == "health" or table.to_pylist() == published[name].to_pylist(), name


@pytest.mark.extended
def test_the_report_of_only_windows_is_the_same_too(tmp_path):
    settings = configure(tmp_path)
    ingest_rows(Store(settings.store.path), "windows", simulate_windows(3, slowdown=0.1), BEGIN)
    learn(settings, NOW)
    skipped = learn(settings, LATER, Mock(side_effect=Trained))
    real = run_training(settings, "c1", now=lambda: LATER)
    assert replace(skipped, seconds=0, snapshot="") == replace(real, seconds=0, snapshot="")


@pytest.mark.parametrize(
    "statement",
    [
        CHANGE_A_WINDOW,
        "DELETE FROM activations WHERE rowid = 5",
        "UPDATE node_specs SET cpu_cores = 64",
        "UPDATE models SET pinned = true",
        "DELETE FROM plans",
        "INSERT INTO alerts VALUES ('c1', '0', '{}')",
        "INSERT INTO watermarks VALUES ('c1', 'nodes', '', now())",
    ],
)
def test_a_change_in_the_store_is_not_skipped(settings, statement):
    execute(settings, statement)
    assert not is_skipped(settings)


def test_other_settings_other_code_and_a_full_fit_are_not_skipped(settings, monkeypatch):
    assert not is_skipped(configure(settings.store.path.parent, alerts={"slowdown_threshold": 0.77}))
    assert not is_skipped(settings, full=True)
    assert is_skipped(settings)
    monkeypatch.setattr(unchanged_training, "digest_packages", lambda: "new code")
    assert not is_skipped(settings)


@pytest.mark.extended
def test_the_clock_matters_until_the_data_is_older_than_the_training_period(settings):
    assert not is_skipped(settings, NOW + timedelta(hours=1))
    assert not is_skipped(settings, BEGIN + timedelta(hours=6))
    old = NOW + settings.learn.period
    learn(settings, old)
    assert is_skipped(settings, old + timedelta(days=5))


def test_a_cluster_with_a_connection_is_always_assessed(settings):
    clusters = [{"name": "c1", "kubernetes": {"kubeconfig": settings.store.path.with_name("missing")}}]
    connected = configure(settings.store.path.parent, clusters=clusters)
    learn(connected, NOW)
    assert not is_skipped(connected)


def test_data_that_arrives_during_a_training_is_not_skipped(settings):
    def train():
        report = run_training(settings, "c1", now=lambda: NOW)
        execute(settings, CHANGE_A_WINDOW)
        return report

    learn(settings, NOW, train, full=True)
    assert not is_skipped(settings)


def test_a_failed_assessment_is_repeated(settings, monkeypatch):
    execute(settings, "UPDATE models SET code_version = 'earlier'")
    with monkeypatch.context() as patch:
        patch.setattr(findings_update, "assess", Mock(side_effect=RuntimeError))
        patch.setattr(findings_update, "_log", Mock())
        learn(settings, NOW)
    assert not is_skipped(settings)


@pytest.mark.extended
def test_a_skipped_training_loads_no_estimator(settings):
    program = (
        "import sys\nfrom colocation_advisor.cli import main\nassert main(['learn']) == 0\n"
        "print(sorted({'scipy', 'numba', 'diagnosis', 'remedies'} & set(sys.modules)))\n"
    )
    directory = settings.store.path.parent
    (directory / "colocate.toml").write_text('[store]\nretention = "36500d"\n', encoding="utf-8")
    for _ in range(2):
        result = subprocess.run(
            [sys.executable, "-c", program], cwd=directory, capture_output=True, text=True, check=True
        )
    assert result.stdout.splitlines()[-1] == "[]"
