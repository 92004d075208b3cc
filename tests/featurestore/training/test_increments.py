"""Incremental training on a real store: accuracy, verification, and what the training state remembers."""

import csv
import datetime as dt
import io
import shutil
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from featurestore.registry import models, snapshot_file
from featurestore.store import queries
from featurestore.store.database import Store
from jobs.cli import main
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from tests.support.checkpoints import learn_settings, recomputation_error, stored_manifest, stored_state
from tests.support.history import (
    BEGIN,
    TIME,
    activations_ended_between,
    ingest_placements,
    ingest_rows,
    simulate_history,
)

HOUR = dt.timedelta(hours=1)


def make_store(tmp_path, **learning):
    place = StoreSettings(path=tmp_path / "history.duckdb")
    return Settings(store=place, learn=learn_settings(**learning)), Store(tmp_path / "history.duckdb")


@pytest.fixture(scope="module")
def simulated():
    return simulate_history(slowdown=0.6, hours=36, an_hour=40)


def collect_and_train(settings, store, simulated, since, until, *, full=False):
    """Ingest the activations that ended between two hours, and train at the later one."""
    at = BEGIN + until * HOUR
    ingest_rows(
        store, "activations", activations_ended_between(simulated, since, until), at - dt.timedelta(seconds=1)
    )
    return learn.run_training(settings, "c1", now=lambda: at, store=store, full=full)


def pairs(settings):
    table = snapshot_file.load_snapshot(settings.store.snapshot)["pairs"]
    return {(row["victim"], row["aggressor"]): row for row in table.to_pylist()}


def reasons(store):
    return [model.reason for model in reversed(store.read(lambda con: models.list_models(con, "c1")))]


def stored(store, table="training_states"):
    return store.read(lambda con: queries.query_arrow(con, f"SELECT * FROM {table} ORDER BY ALL"))


@pytest.mark.slow
def test_nodes_collected_after_the_history_provide_node_types(simulated, tmp_path):
    """The nodes are first seen two hours after the last activation, and training runs much later."""
    settings, store = make_store(tmp_path)
    ingest_placements(store, simulated)
    store.write(lambda con: con.execute("UPDATE node_specs SET valid_from = ?", [BEGIN + 38 * HOUR]))
    ingest_rows(store, "activations", simulated.activations, BEGIN + 38 * HOUR)
    learn.run_training(settings, "c1", now=lambda: BEGIN + 300 * 24 * HOUR, store=store)
    table = snapshot_file.load_snapshot(settings.store.snapshot)["latencies"]
    assert {kind for kind in table["node_type"].to_pylist() if kind} == {"t1"}


STEPS = ((0, 23), (23, 24.5), (24.5, 26), (26, 29), (29, 34))


@pytest.fixture(scope="module")
def incremental(tmp_path_factory, simulated):
    """A full fit at hour 23, followed by increments, one of which commits a day."""
    settings, store = make_store(tmp_path_factory.mktemp("stepped"), full_every=dt.timedelta(days=9))
    ingest_placements(store, simulated)
    actual = [collect_and_train(settings, store, simulated, since, until) for since, until in STEPS]
    return settings, store, actual


def test_increments_follow_the_first_full_fit(incremental):
    settings, store, outcomes = incremental
    first, *others = reasons(store)
    assert first == "first model"
    assert all(reason.startswith("newer history: ") for reason in others)
    assert outcomes[-1].training_rows == len(
        activations_ended_between(simulate_history(slowdown=0.6, hours=36, an_hour=40), 0, 34)
    )
    actual = pairs(settings)["guest/f0", "guest/f1"]
    assert actual["status"] == "observed"
    assert actual["low"] <= 0.6 <= actual["high"]
    others = [row for pair, row in pairs(settings).items() if pair != ("guest/f0", "guest/f1")]
    assert len(others) > 10
    estimated = [row for row in others if row["status"] != "unknown"]
    assert len(estimated) > 3
    assert all(row["low"] < settings.learn.min_effect for row in estimated), (
        "no interval should lie above the minimum effect"
    )
    likely = [row["probability"] for row in estimated if row["probability"] >= 0.5]
    # One harmless pair is estimated at 12.3 % +- 4.6 % by chance, which gives a probability near one half.
    assert len(likely) <= 1, "at most one harmless pair may reach 50 %"
    assert all(probability < settings.advice.probability for probability in likely), (
        "no harmless pair may reach the action threshold"
    )


def test_state_verifies_after_increments(incremental):
    settings, store, _ = incremental
    assert (
        len(stored_manifest(store).partitions) == 1
    )  # one day committed by an increment; the full fit had none to correct
    assert recomputation_error(settings, store) <= 1e-9


@pytest.mark.slow
@pytest.mark.parametrize("lost", [False, True])
def test_verify_command_detects_deleted_activations(incremental, tmp_path, capsys, lost):
    settings, _, _ = incremental
    shutil.copytree(settings.store.path.parent, tmp_path, dirs_exist_ok=True)
    config = tmp_path / "colocate.toml"
    config.write_text(f'[store]\npath = "{tmp_path}/history.duckdb"\n', "utf-8")
    if lost:
        early = BEGIN + 6 * HOUR
        Store(tmp_path / "history.duckdb").write(
            lambda con: con.execute('DELETE FROM activations WHERE "end" < ?', [early])
        )
    assert main(["--config", str(config), "learn", "--verify", "-o", "csv"]) == (1 if lost else 0)
    [row] = csv.DictReader(io.StringIO(capsys.readouterr().out))
    assert (row["agrees"], row["cluster"]) == ("no" if lost else "yes", "c1")
    assert (float(row["difference"]) <= 1e-9) is not lost


@pytest.mark.slow
def test_increments_agree_with_a_single_fit(incremental, simulated, tmp_path):
    """The raw estimates agree within two standard errors.

    Posterior intervals are not compared, because the prior makes those of harmless pairs much narrower than the
    error.
    """
    settings, store = make_store(tmp_path)
    ingest_placements(store, simulated)
    collect_and_train(settings, store, simulated, 0, 34)
    from_single_fit, from_increments = pairs(settings), pairs(incremental[0])
    assert from_single_fit.keys() == from_increments.keys()
    single, stepwise = estimates(store), estimates(incremental[1])
    assert single.keys() == stepwise.keys()
    for pair, row in from_single_fit.items():
        assert row["effective_overlaps"] == pytest.approx(from_increments[pair]["effective_overlaps"], rel=0.02)
        assert (row["status"] == "unknown") is (from_increments[pair]["status"] == "unknown")
    for pair, (estimate, error) in single.items():
        assert abs(stepwise[pair][0] - estimate) < 2 * error
    assert len(single) >= 6


def estimates(store):
    """Return the newest model's slowdown and standard error for each estimated pair."""
    actual = stored(store, "pair_evidence")
    newest = actual.filter(pc.equal(actual["model"], pc.max(actual["model"])))
    rows = newest.filter(pc.is_finite(newest["estimate"])).to_pylist()
    return {(row["victim"], row["aggressor"]): (row["estimate"], row["error"]) for row in rows}


@pytest.mark.slow
def test_distance_to_the_full_fit_is_recorded(simulated, tmp_path):
    settings, store = make_store(tmp_path)
    ingest_placements(store, simulated)
    collect_and_train(settings, store, simulated, 0, 36)
    [model] = store.read(lambda con: models.list_models(con, "c1"))
    assert 0 < model.metrics["distance"]["typical"] < 1
    assert model.metrics["distance"]["largest"] < 3
    assert len(stored_manifest(store).partitions) == 2  # the committed day and its correction
    assert recomputation_error(settings, store) <= 1e-9


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
def test_refit_without_committed_days_is_identical(simulated, tmp_path):
    settings, store = make_store(tmp_path)
    ingest_placements(store, simulated)
    collect_and_train(settings, store, simulated, 0, 23)
    first = pairs(settings)
    assert stored_manifest(store).partitions == ()
    learn.run_training(settings, "c1", now=lambda: BEGIN + 23.1 * HOUR, store=store, full=True)
    assert pairs(settings) == first
    assert recomputation_error(settings, store) == 0


def test_training_without_new_data_changes_nothing(incremental):
    settings, store, _ = incremental
    last = learn.run_training(
        settings, "c1", now=lambda: BEGIN + 35.5 * HOUR, store=store
    )  # no activations in the last hour
    before = stored(store), stored(store, "models"), stored(store, "pairs"), stored(store, "activation_usage")
    snapshot = snapshot_file.load_snapshot(settings.store.snapshot)
    again = learn.run_training(settings, "c1", now=lambda: BEGIN + 35.6 * HOUR, store=store)
    assert again.model == last.model
    after = stored(store), stored(store, "models"), stored(store, "pairs"), stored(store, "activation_usage")
    assert all(old.equals(new) for old, new in zip(before, after, strict=True))
    assert snapshot_file.load_snapshot(settings.store.snapshot)["pairs"].equals(snapshot["pairs"])


class InterruptedStore(Store):
    """Interrupts the transaction that saves a model just before it commits."""

    def write(self, work, prepared=None):
        def last(con):
            n_models = len(models.list_models(con, "c1"))
            result = work(con)
            if len(models.list_models(con, "c1")) > n_models:
                raise KeyboardInterrupt
            return result

        return super().write(last, prepared)


@pytest.mark.slow
def test_interrupted_increment_changes_nothing(simulated, tmp_path):
    settings, store = make_store(tmp_path, full_every=dt.timedelta(days=9))
    ingest_placements(store, simulated)
    collect_and_train(settings, store, simulated, 0, 23)
    before = stored(store), stored(store, "models")
    at = BEGIN + 26 * HOUR
    ingest_rows(store, "activations", activations_ended_between(simulated, 23, 26), at)
    with pytest.raises(KeyboardInterrupt):
        learn.run_training(settings, "c1", now=lambda: at, store=InterruptedStore(store.path))
    assert all(old.equals(new) for old, new in zip(before, (stored(store), stored(store, "models")), strict=True))
    learn.run_training(settings, "c1", now=lambda: at, store=store)
    assert recomputation_error(settings, store) <= 1e-9
    assert reasons(store)[-1].startswith("newer history")


@pytest.mark.slow
def test_separated_pair_is_remembered_beyond_window_and_retention(simulated, tmp_path):
    """After the first day, f1 never overlaps f0 again. Window and retention are one day."""
    settings, store = make_store(tmp_path, period=dt.timedelta(days=1))
    ingest_placements(store, simulated)
    collect_and_train(settings, store, simulated, 0, 24)
    before = pairs(settings)["guest/f0", "guest/f1"]
    later = shifted(simulate_history(slowdown=0.6, hours=36, an_hour=40, seed=2), 36)
    later = replace(
        later, activations=later.activations.filter(pc.not_equal(later.activations["function"], "guest/f1"))
    )
    ingest_placements(store, later, BEGIN + 36 * HOUR)
    collect_and_train(settings, store, later, 36, 60)
    store.write(lambda con: con.execute('DELETE FROM activations WHERE "start" < ?', [BEGIN + 36 * HOUR]))
    collect_and_train(settings, store, later, 60, 72)
    learn.run_training(settings, "c1", now=lambda: BEGIN + 73 * HOUR, store=store, full=True)
    assert reasons(store)[-1] == "full fit requested"
    after = pairs(settings)["guest/f0", "guest/f1"]
    assert after["status"] == "observed"
    assert after["low"] <= 0.6 <= after["high"]
    assert after["effective_overlaps"] > 0.5 * before["effective_overlaps"]


def shifted(simulated, hours):
    """Return the same history some hours later, with new activation and pod names."""

    def later(table, columns):
        for name in columns:
            moved = pc.add(table[name].cast(TIME), pa.scalar(hours * 3_600_000_000, pa.duration("us")))
            table = table.set_column(table.schema.get_field_index(name), name, moved)
        return table

    def renamed(table, column):
        names = pc.binary_join_element_wise(f"h{hours}", table[column], "-")
        return table.set_column(table.schema.get_field_index(column), column, names)

    placements = later(simulated.placements, ("function_from", "started", "ended", "last_seen"))
    return replace(
        simulated,
        activations=renamed(later(simulated.activations, ("start", "end")), "activation_id"),
        placements=renamed(renamed(placements, "uid"), "pod"),
    )


def with_version(simulated, version):
    column = pa.array([version] * simulated.activations.num_rows)
    where = simulated.activations.schema.get_field_index("version")
    return replace(simulated, activations=simulated.activations.set_column(where, "version", column))


@pytest.mark.slow
@pytest.mark.parametrize(("version", "upper_bound"), [("0.0.2", 0.25), ("0.0.1", 1.0)])
def test_new_version_discounts_old_data(simulated, tmp_path, version, upper_bound):
    """After 36 hours f0 is fixed. Twelve more hours show this only if its version changed."""
    settings, store = make_store(tmp_path, full_every=dt.timedelta(days=9))
    ingest_placements(store, simulated)
    collect_and_train(settings, store, simulated, 0, 36)
    fixed = with_version(shifted(simulate_history(slowdown=0.0, hours=12, an_hour=40, seed=3), 36), version)
    ingest_placements(store, fixed, BEGIN + 36 * HOUR)
    collect_and_train(settings, store, fixed, 36, 48)
    actual = pairs(settings)["guest/f0", "guest/f1"]["slowdown"]
    assert (actual < upper_bound) if version == "0.0.2" else (0.25 < actual < upper_bound)


def test_state_is_sparse_and_keyed_by_name(incremental):
    """A victim's statistics have columns only for its own co-runners."""

    _, store, _ = incremental
    state = stored_state(store)
    assert state.header.names == tuple(f"guest/f{f}" for f in range(5))
    for victim_stats in state.current.values():
        assert len(victim_stats.columns) <= 5
        assert victim_stats.gram.shape == (len(victim_stats.types) + 2 * len(victim_stats.columns),) * 2
        assert np.array_equal(victim_stats.gram, victim_stats.gram.T)


@pytest.mark.slow
def test_reason_explains_a_model_without_new_activations(simulated, tmp_path):
    settings, store = make_store(tmp_path, full_every=dt.timedelta(days=9))
    ingest_placements(store, simulated)
    collect_and_train(settings, store, simulated, 0, 23)
    for hours, change in ((23.5, "concurrency in the last hour changed"), (50, "completed periods were committed")):
        learn.run_training(settings, "c1", now=lambda at=BEGIN + hours * HOUR: at, store=store)
        assert reasons(store)[-1] == f"newer history: {change}"
