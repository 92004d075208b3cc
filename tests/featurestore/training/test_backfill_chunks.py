"""A history larger than `learn.activations` is trained in chunks, using every activation exactly once."""

import datetime as dt

import pytest

from featurestore.registry import models, snapshot_file
from featurestore.store import training_data
from featurestore.store.database import Store
from featurestore.training.backfill_chunks import next_chunk
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from pipeline.records import Period
from tests.support.checkpoints import learn_settings, recomputation_error, stored_header, stored_state
from tests.support.history import BEGIN, ingest_history, simulate_history

HOUR = dt.timedelta(hours=1)
DAYS = 5
UNTIL = BEGIN + DAYS * 24 * HOUR
#: A day has 24 x 8 x 10 = 1,920 activations.
PER_DAY = 1_920
MAX_ACTIVATIONS = 3_000


def make_settings(tmp_path, **learning):
    place = StoreSettings(path=tmp_path / "history.duckdb")
    return Settings(store=place, learn=learn_settings(min_overlaps=10, **learning))


@pytest.fixture(scope="module")
def simulated():
    return simulate_history(slowdown=0.6, hours=DAYS * 24, an_hour=10)


def ingest_and_train(settings, simulated):
    store = Store(settings.store.path)
    ingest_history(store, simulated)
    return store, learn.run_training(settings, "c1", now=lambda: UNTIL, store=store)


@pytest.fixture(scope="module")
def chunked(tmp_path_factory, simulated):
    settings = make_settings(
        tmp_path_factory.mktemp("parts"), activations=MAX_ACTIVATIONS, full_every=dt.timedelta(days=99)
    )
    return settings, *ingest_and_train(settings, simulated)


@pytest.fixture(scope="module")
def single_fit(tmp_path_factory, simulated):
    settings = make_settings(tmp_path_factory.mktemp("once"))
    return settings, *ingest_and_train(settings, simulated)


def pairs(settings):
    table = snapshot_file.load_snapshot(settings.store.snapshot)["pairs"]
    return {(row["victim"], row["aggressor"]): row for row in table.to_pylist()}


def reasons(store):
    return [model.reason for model in reversed(store.read(lambda con: models.list_models(con, "c1")))]


def test_long_history_is_read_in_chunks(chunked, simulated):
    """Each of the first four days is a chunk, and a normal run handles the rest."""
    _, store, outcome = chunked
    assert "trained in 5 chunks" in outcome.message
    counts = store.read(lambda con: con.execute("SELECT rows FROM runs WHERE source = 'learn'").fetchall())
    assert len(counts) == 5
    # A chunk rereads the co-runners of its first rows and the last hour of the previous chunk.
    assert all(PER_DAY <= count <= MAX_ACTIVATIONS + PER_DAY for (count,) in counts)
    assert reasons(store)[0] == "first model"
    assert outcome.training_rows + stored_header(store).carried_over_rows == simulated.activations.num_rows


def test_chunked_estimates_match_a_single_fit(chunked, single_fit):
    """The overlaps are equal, and the slowdowns agree within two standard errors."""
    from_chunks, whole = pairs(chunked[0]), pairs(single_fit[0])
    assert from_chunks.keys() == whole.keys()
    assert whole["guest/f0", "guest/f1"]["status"] == from_chunks["guest/f0", "guest/f1"]["status"] == "observed"
    for pair, row in whole.items():
        assert from_chunks[pair]["effective_overlaps"] == pytest.approx(row["effective_overlaps"], rel=0.02)
        if row["status"] == "observed":
            error = (row["high"] - row["low"]) / 3.29
            assert abs(row["slowdown"] - from_chunks[pair]["slowdown"]) < 2 * error + 0.01


def test_old_partitions_are_compacted(chunked, single_fit):
    settings, store, _ = chunked
    state = stored_state(store)
    assert PER_DAY <= sum(partition.rows for partition in state.partitions) <= MAX_ACTIVATIONS + PER_DAY
    first = next(partition for partition in state.partitions if partition.rows)
    assert state.header.carried_over_until == first.since == int((UNTIL - 48 * HOUR).timestamp()) * 1_000_000
    assert state.carried_over
    assert recomputation_error(settings, store) <= 1e-9
    everything = stored_state(single_fit[1])
    assert everything.header.carried_over_until == 0
    assert not everything.carried_over


@pytest.mark.slow
def test_later_full_fit_counts_nothing_twice(chunked, simulated, tmp_path):
    """The fit covers the newest hours and carries the older ones over."""
    settings, store, _ = chunked
    before = pairs(settings)
    outcome = learn.run_training(settings, "c1", now=lambda: UNTIL + HOUR, store=store, full=True)
    assert outcome.activations <= MAX_ACTIVATIONS + PER_DAY
    assert outcome.training_rows + stored_header(store).carried_over_rows == simulated.activations.num_rows
    for pair, row in pairs(settings).items():
        assert row["effective_overlaps"] == pytest.approx(before[pair]["effective_overlaps"], rel=0.05)


def test_window_is_limited_to_max_activations(single_fit, simulated):
    """With 80 activations per hour, the window has as many whole hours as fit, but at least one."""
    _, store, _ = single_fit
    days = dt.timedelta(days=14)

    def window(limit):
        return store.read(lambda con: training_data.choose_period(con, "c1", UNTIL, days, limit))

    assert window(500) == Period(UNTIL - 6 * HOUR, UNTIL)
    assert window(3) == Period(UNTIL - HOUR, UNTIL)
    last = simulated.activations["start"].to_pylist()
    assert window(DAYS * PER_DAY) == window(None) == Period(max(last) + dt.timedelta(seconds=1) - days, UNTIL)


def test_short_history_needs_no_chunks(single_fit):
    settings, store, _ = single_fit
    assert store.read(lambda con: next_chunk(con, "c1", UNTIL, learn.training_config(settings))) is None
