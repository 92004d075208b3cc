"""Learning step by step, on a real store: increments, the days folded again, what stays known and what gives way."""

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
from featurestore.training import trainer, verify
from jobs.cli import main
from jobs.config import LearnSettings, Settings, StoreSettings
from tests.support.history import (
    BEGIN,
    TIME,
    activations_ended_between,
    ingest_placements,
    ingest_rows,
    simulate_history,
)

HOUR = dt.timedelta(hours=1)


def made(tmp_path, **learning):
    place = StoreSettings(path=tmp_path / "history.duckdb", snapshot=tmp_path / "snapshot")
    return Settings(store=place, learn=LearnSettings(**learning)), Store(tmp_path / "history.duckdb")


@pytest.fixture(scope="module")
def given():
    return simulate_history(slowdown=0.6, hours=36, an_hour=40)


def step(settings, store, given, since, until, *, full=False):
    """Collect what ended from hour *since* to hour *until*, and learn then."""
    at = BEGIN + until * HOUR
    ingest_rows(store, "activations", activations_ended_between(given, since, until), at - dt.timedelta(seconds=1))
    return trainer.run_training(settings, "c1", now=lambda: at, store=store, full=full)


def pairs(settings):
    table = snapshot_file.load_snapshot(settings.store.snapshot)["pairs"]
    return {(row["victim"], row["aggressor"]): row for row in table.to_pylist()}


def reasons(store):
    return [model.reason for model in reversed(store.read(lambda con: models.list_models(con, "c1")))]


def stored(store, table="folded"):
    return store.read(lambda con: queries.query_arrow(con, f"SELECT * FROM {table} ORDER BY ALL"))


def test_nodes_that_were_collected_after_a_history_ended_have_their_types(given, tmp_path):
    """Their facts are first known two hours after the last run, and learned from long afterwards."""
    settings, store = made(tmp_path)
    ingest_placements(store, given)
    store.write(lambda con: con.execute("UPDATE node_specs SET valid_from = ?", [BEGIN + 38 * HOUR]))
    ingest_rows(store, "activations", given.activations, BEGIN + 38 * HOUR)
    trainer.run_training(settings, "c1", now=lambda: BEGIN + 300 * 24 * HOUR, store=store)
    table = snapshot_file.load_snapshot(settings.store.snapshot)["latencies"]
    assert {kind for kind in table["node_type"].to_pylist() if kind} == {"t1"}


STEPS = ((0, 23), (23, 24.5), (24.5, 26), (26, 29), (29, 34))


@pytest.fixture(scope="module")
def stepped(tmp_path_factory, given):
    """A history learned in steps: in full up to hour 23, then by increments, within which a day is closed."""
    settings, store = made(tmp_path_factory.mktemp("stepped"), full_every=dt.timedelta(days=9))
    ingest_placements(store, given)
    found = [step(settings, store, given, since, until) for since, until in STEPS]
    return settings, store, found


def test_increments_follow_the_first_full_fit(stepped):
    settings, store, outcomes = stepped
    first, *others = reasons(store)
    assert first == "first model"
    assert all(reason.startswith("newer history: ") for reason in others)
    assert outcomes[-1].evidence == len(
        activations_ended_between(simulate_history(slowdown=0.6, hours=36, an_hour=40), 0, 34)
    )
    found = pairs(settings)["guest/f0", "guest/f1"]
    assert found["status"] == "observed"
    assert found["low"] <= 0.6 <= found["high"]
    others = [row for pair, row in pairs(settings).items() if pair != ("guest/f0", "guest/f1")]
    assert len(others) > 10
    known = [row for row in others if row["status"] != "unknown"]
    assert len(known) > 3
    assert all(row["low"] < settings.learn.min_effect for row in known), "no interval lies above the least effect"
    likely = [row["probability"] for row in known if row["probability"] >= 0.5]
    # A harmless estimate of 12.3 % +- 4.6 % came about by chance; where a fifth interferes, that is a toss of a coin.
    assert len(likely) <= 1, "but for one, none is likelier than not"
    assert all(probability < settings.advice.probability for probability in likely), "and that is not acted upon"


def test_the_stored_days_folded_again_are_the_state(stepped):
    settings, store, _ = stepped
    steps = stored(store).filter(pc.equal(stored(store)["kind"], "step"))
    assert len(steps) == 1  # the day that was closed by an increment: at the full fit none was, to be corrected
    assert verify.verify_checkpoint(settings, store, "c1") <= 1e-9


@pytest.mark.parametrize("lost", [False, True])
def test_the_command_says_whether_the_stored_days_are_the_state(stepped, tmp_path, capsys, lost):
    """Where runs of a day that was folded are gone from the store, the state is another than its days."""
    settings, _, _ = stepped
    shutil.copy(settings.store.path, tmp_path / "history.duckdb")
    config = tmp_path / "colocate.toml"
    config.write_text(f'[store]\npath = "{tmp_path}/history.duckdb"\nsnapshot = "{tmp_path}/snapshot"\n', "utf-8")
    if lost:
        early = BEGIN + 6 * HOUR
        Store(tmp_path / "history.duckdb").write(
            lambda con: con.execute('DELETE FROM activations WHERE "end" < ?', [early])
        )
    assert main(["--config", str(config), "learn", "--refold", "-o", "csv"]) == (1 if lost else 0)
    [row] = csv.DictReader(io.StringIO(capsys.readouterr().out))
    assert (row["agrees"], row["cluster"]) == ("no" if lost else "yes", "c1")
    assert (float(row["difference"]) <= 1e-9) is not lost


def test_increments_stay_near_the_one_shot_fit(stepped, given, tmp_path):
    """What the increments say lies within two of the one-shot fit's standard errors of what that says.

    Both before any belief: where most pairs are harmless, what is believed of one that is told to be harmless has an
    interval much narrower than its error.
    """
    settings, store = made(tmp_path)
    ingest_placements(store, given)
    step(settings, store, given, 0, 34)
    whole, folded = pairs(settings), pairs(stepped[0])
    assert whole.keys() == folded.keys()
    said, by_steps = estimates(store), estimates(stepped[1])
    assert said.keys() == by_steps.keys()
    for pair, row in whole.items():
        assert row["effective_overlaps"] == pytest.approx(folded[pair]["effective_overlaps"], rel=0.02)
        assert (row["status"] == "unknown") is (folded[pair]["status"] == "unknown")
    for pair, (estimate, error) in said.items():
        assert abs(by_steps[pair][0] - estimate) < 2 * error
    assert len(said) >= 6


def estimates(store):
    """Return by pair the slowdown of the newest model and its standard error, where it is known."""
    found = stored(store, "pair_evidence")
    newest = found.filter(pc.equal(found["model"], pc.max(found["model"])))
    rows = newest.filter(pc.is_finite(newest["estimate"])).to_pylist()
    return {(row["victim"], row["aggressor"]): (row["estimate"], row["error"]) for row in rows}


def test_the_distance_to_the_one_shot_fit_is_recorded(given, tmp_path):
    settings, store = made(tmp_path)
    ingest_placements(store, given)
    step(settings, store, given, 0, 36)
    [model] = store.read(lambda con: models.list_models(con, "c1"))
    assert 0 < model.metrics["distance"]["typical"] < 1
    assert model.metrics["distance"]["largest"] < 3
    steps = stored(store).filter(pc.equal(stored(store)["kind"], "step"))
    assert len(steps) == 2  # the day that is closed, and its correction
    assert verify.verify_checkpoint(settings, store, "c1") <= 1e-9


@pytest.mark.filterwarnings("error")
def test_a_history_of_which_no_day_is_closed_is_fitted_again_as_at_first(given, tmp_path):
    """Nothing is folded for good yet: the second full fit of the same says the same, in the fit's words again."""
    settings, store = made(tmp_path)
    ingest_placements(store, given)
    step(settings, store, given, 0, 23)
    first = pairs(settings)
    assert stored(store).filter(pc.equal(stored(store)["kind"], "step")).num_rows == 0
    trainer.run_training(settings, "c1", now=lambda: BEGIN + 23.1 * HOUR, store=store, full=True)
    assert pairs(settings) == first
    assert verify.verify_checkpoint(settings, store, "c1") == 0


def test_learning_without_news_changes_nothing(stepped):
    settings, store, _ = stepped
    last = trainer.run_training(
        settings, "c1", now=lambda: BEGIN + 35.5 * HOUR, store=store
    )  # nobody runs in its last hour
    before = stored(store), stored(store, "models"), stored(store, "pairs"), stored(store, "activation_use")
    snapshot = snapshot_file.load_snapshot(settings.store.snapshot)
    again = trainer.run_training(settings, "c1", now=lambda: BEGIN + 35.6 * HOUR, store=store)
    assert again.model == last.model
    after = stored(store), stored(store, "models"), stored(store, "pairs"), stored(store, "activation_use")
    assert all(one.equals(other) for one, other in zip(before, after, strict=True))
    assert snapshot_file.load_snapshot(settings.store.snapshot)["pairs"].equals(snapshot["pairs"])


class Dying(Store):
    """Dies as it is about to commit."""

    def write(self, work, prepared=None):
        def last(con):
            work(con)
            raise KeyboardInterrupt

        return super().write(last, prepared)


def test_a_run_that_dies_leaves_what_was(given, tmp_path):
    settings, store = made(tmp_path, full_every=dt.timedelta(days=9))
    ingest_placements(store, given)
    step(settings, store, given, 0, 23)
    before = stored(store), stored(store, "models")
    at = BEGIN + 26 * HOUR
    ingest_rows(store, "activations", activations_ended_between(given, 23, 26), at)
    with pytest.raises(KeyboardInterrupt):
        trainer.run_training(settings, "c1", now=lambda: at, store=Dying(store.path))
    assert all(one.equals(other) for one, other in zip(before, (stored(store), stored(store, "models")), strict=True))
    trainer.run_training(settings, "c1", now=lambda: at, store=store)
    assert verify.verify_checkpoint(settings, store, "c1") <= 1e-9
    assert reasons(store)[-1].startswith("newer history")


def test_a_pair_that_is_kept_apart_stays_known_beyond_window_and_retention(given, tmp_path):
    """After a day together f1 never runs beside f0 again; window and retention are a day."""
    settings, store = made(tmp_path, window=dt.timedelta(days=1))
    ingest_placements(store, given)
    step(settings, store, given, 0, 24)
    before = pairs(settings)["guest/f0", "guest/f1"]
    later = shifted(simulate_history(slowdown=0.6, hours=36, an_hour=40, seed=2), 36)
    later = replace(
        later, activations=later.activations.filter(pc.not_equal(later.activations["function"], "guest/f1"))
    )
    ingest_placements(store, later, BEGIN + 36 * HOUR)
    step(settings, store, later, 36, 60)
    store.write(lambda con: con.execute('DELETE FROM activations WHERE "start" < ?', [BEGIN + 36 * HOUR]))
    step(settings, store, later, 60, 72)
    trainer.run_training(settings, "c1", now=lambda: BEGIN + 73 * HOUR, store=store, full=True)
    assert reasons(store)[-1] == "asked for in full"
    after = pairs(settings)["guest/f0", "guest/f1"]
    assert after["status"] == "observed"
    assert after["low"] <= 0.6 <= after["high"]
    assert after["effective_overlaps"] > 0.5 * before["effective_overlaps"]


def shifted(given, hours):
    """The same history so many hours later, its activations and pods under other names."""

    def later(table, columns):
        for name in columns:
            moved = pc.add(table[name].cast(TIME), pa.scalar(hours * 3_600_000_000, pa.duration("us")))
            table = table.set_column(table.schema.get_field_index(name), name, moved)
        return table

    def renamed(table, column):
        names = pc.binary_join_element_wise(f"h{hours}", table[column], "-")
        return table.set_column(table.schema.get_field_index(column), column, names)

    placements = later(given.placements, ("function_from", "started", "ended", "last_seen"))
    return replace(
        given,
        activations=renamed(later(given.activations, ("start", "end")), "activation_id"),
        placements=renamed(renamed(placements, "uid"), "pod"),
    )


def renewed(given, version):
    column = pa.array([version] * given.activations.num_rows)
    where = given.activations.schema.get_field_index("version")
    return replace(given, activations=given.activations.set_column(where, "version", column))


@pytest.mark.parametrize(("version", "most"), [("0.0.2", 0.25), ("0.0.1", 1.0)])
def test_a_new_version_starts_its_own_evidence(given, tmp_path, version, most):
    """f0 was mended after 36 hours. With a new version ten hours show it; as the same version they are outweighed."""
    settings, store = made(tmp_path, full_every=dt.timedelta(days=9))
    ingest_placements(store, given)
    step(settings, store, given, 0, 36)
    mended = renewed(shifted(simulate_history(slowdown=0.0, hours=12, an_hour=40, seed=3), 36), version)
    ingest_placements(store, mended, BEGIN + 36 * HOUR)
    step(settings, store, mended, 36, 48)
    found = pairs(settings)["guest/f0", "guest/f1"]["slowdown"]
    assert (found < most) if version == "0.0.2" else (0.25 < found < most)


def test_the_state_is_compact_and_keyed_by_names(stepped):
    """A victim holds its own co-runners only, whatever else the cluster knows."""
    from featurestore.registry import checkpoints

    _, store, _ = stepped
    state = store.read(lambda con: checkpoints.load_full_checkpoint(con, "c1"))
    assert state.head.names == tuple(f"guest/f{f}" for f in range(5))
    for block in state.current.values():
        assert len(block.columns) <= 5
        assert block.gram.shape == (len(block.types) + 2 * len(block.columns),) * 2
        assert np.array_equal(block.gram, block.gram.T)


def test_a_model_without_more_activations_says_what_is_new(given, tmp_path):
    settings, store = made(tmp_path, full_every=dt.timedelta(days=9))
    ingest_placements(store, given)
    step(settings, store, given, 0, 23)
    for hours, news in ((23.5, "how busy functions were in the last hour"), (50, "days were closed")):
        trainer.run_training(settings, "c1", now=lambda at=BEGIN + hours * HOUR: at, store=store)
        assert reasons(store)[-1] == f"newer history: {news}"
