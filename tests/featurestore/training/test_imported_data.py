"""Imports that change an already trained period are picked up by the next training run."""

import datetime as dt
import itertools
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from featurestore.registry import models, snapshot_file
from featurestore.store import queries
from featurestore.store.database import Store
from featurestore.store.ingest import IMPORT_SOURCE, ingest
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history import learn
from pipeline.records import Batch
from pipeline.schemas import TABLES
from tests.support.checkpoints import stored_header
from tests.support.history import BEGIN, simulate_history

pytestmark = pytest.mark.slow

HOURS = 78
NOW = BEGIN + dt.timedelta(days=40)
MINUTE = dt.timedelta(minutes=1)


@pytest.fixture(scope="module")
def example():
    """78 hours of activations that name their node, so the first model commits three days."""
    simulated = simulate_history(slowdown=0.6, hours=HOURS, an_hour=20)
    where = dict(zip(simulated.placements["uid"].to_pylist(), simulated.placements["node"].to_pylist(), strict=True))
    hours = [(start - BEGIN) // dt.timedelta(hours=1) for start in simulated.activations["start"].to_pylist()]
    functions = [name.removeprefix("guest/f") for name in simulated.activations["function"].to_pylist()]
    nodes = [where[f"uid-{hour}-{f}"] for hour, f in zip(hours, functions, strict=True)]
    return with_column(simulated.activations, "node", nodes), simulated.nodes


def with_column(rows, name, values):
    field = rows.schema.field(name)
    return rows.set_column(rows.schema.get_field_index(name), field, pa.array(values, field.type))


@dataclass
class Offline:
    """A cluster with imported data only. The clock advances by a minute with each operation."""

    settings: Settings
    store: Store
    at: dt.datetime = NOW

    def put(self, rows, name="activations", source=IMPORT_SOURCE):
        self.at += MINUTE
        schema = TABLES[name]
        batch = Batch(name, rows=rows.select(schema.names).cast(schema), complete=False)
        overlap = dt.timedelta(minutes=10)
        ingest(self.store, "c1", batch, collected=self.at, overlap=overlap, source=source)

    def learn(self):
        self.at += MINUTE
        return learn.run_training(self.settings, "c1", now=lambda: self.at, store=self.store)

    def reason(self):
        return self.store.read(lambda con: models.list_models(con, "c1"))[0].reason

    def types(self):
        rows = snapshot_file.load_snapshot(self.settings.store.snapshot)["latencies"]
        return {kind for kind in rows["node_type"].to_pylist() if kind}


@pytest.fixture
def offline(tmp_path):
    place = StoreSettings(path=tmp_path / "history.duckdb")
    return Offline(Settings(store=place, learn=LearnSettings(min_overlaps=10)), Store(place.path))


def with_nulls(rows, name, places):
    """Set a column to null at the given row indices."""
    values = rows[name].to_pylist()
    return with_column(rows, name, [None if place in places else value for place, value in enumerate(values)])


def node_rows(nodes, at):
    named = nodes.drop_columns(["valid_to", "valid_from"])
    return named.append_column("at", pa.array([at] * nodes.num_rows, pa.timestamp("us", "UTC")))


def test_nodes_imported_later_trigger_a_full_fit(example, offline):
    rows, _ = example
    offline.put(with_nulls(rows, "node", range(len(rows))))
    assert offline.learn().training_rows == 0
    offline.put(rows)
    outcome = offline.learn()
    assert outcome.attribution["given"] == len(rows)
    assert outcome.pairs["observed"] > 0
    assert outcome.message.startswith("ran a full fit because ")


@pytest.mark.parametrize("places", [range(10, 13), range(-13, -10)])
def test_a_few_imported_nodes_are_picked_up_in_committed_and_open_days(example, offline, places):
    rows, _ = example
    some = {place % len(rows) for place in places}
    offline.put(with_nulls(rows, "node", some))
    assert offline.learn().attribution["given"] == len(rows) - 3
    offline.put(rows)
    assert offline.learn().attribution["given"] == len(rows)
    assert offline.reason() == "3 activations or their nodes were imported for periods that were already trained"
    assert offline.learn().message.startswith("nothing new since model 2 was learned")


def test_activations_imported_for_a_committed_day_are_picked_up(example, offline):
    rows, _ = example
    offline.put(rows.slice(3))
    assert offline.learn().attribution["given"] == len(rows) - 3
    offline.put(rows)
    assert offline.learn().attribution["given"] == len(rows)


def test_node_types_added_to_activations_are_picked_up(example, offline):
    rows, _ = example
    offline.put(rows)
    offline.learn()
    assert offline.types() == set()
    offline.put(with_column(rows, "node_type", ["t2"] * len(rows)))
    offline.learn()
    assert offline.types() == {"t2"}


def test_imported_node_types_are_picked_up(example, offline):
    rows, nodes = example
    offline.put(rows)
    offline.learn()
    offline.put(node_rows(nodes, offline.at + MINUTE), "nodes")
    offline.learn()
    assert offline.types() == {"t1"}
    assert offline.reason() == "the node type was imported for 3 nodes used in earlier training"
    assert offline.learn().message.startswith("nothing new since model 2 was learned")


def test_appended_data_is_trained_incrementally(example, offline):
    rows, _ = example
    offline.put(rows.slice(0, len(rows) - 200))
    offline.learn()
    offline.put(rows.slice(len(rows) - 200))
    offline.learn()
    assert offline.reason().startswith("newer history: ")


def split_with_overlap(rows):
    """Split rows by start time so that a row of the second file ends before the last row of the first."""
    runs = sorted(zip(rows["start"].to_pylist(), rows["end"].to_pylist(), strict=True), reverse=True)
    earliest = itertools.accumulate((end for _, end in runs), min)
    split = next(
        start
        for (start, end), others in zip(runs[20:], itertools.islice(earliest, 19, None), strict=False)
        if end > others
    )
    begin = pc.greater(rows["start"], pa.scalar(split, rows.schema.field("start").type))
    return rows.filter(pc.invert(begin)), rows.filter(begin)


def test_overlapping_files_are_trained_incrementally(example, offline, tmp_path):
    rows, _ = example
    first, second = split_with_overlap(rows)
    assert pc.min(second["end"]).as_py() < pc.max(first["end"]).as_py()
    offline.put(first)
    offline.learn()
    offline.put(second)
    assert offline.learn().attribution["given"] == len(rows)
    assert offline.reason().startswith("newer history: ")
    place = StoreSettings(path=tmp_path / "whole.duckdb")
    whole = Offline(Settings(store=place, learn=offline.settings.learn), Store(place.path))
    whole.put(rows)
    whole.learn()
    incremental, fitted = (
        snapshot_file.load_snapshot(item.settings.store.snapshot)["pairs"] for item in (offline, whole)
    )
    assert incremental["activations"].to_pylist() == fitted["activations"].to_pylist()
    assert incremental["slowdown"].to_pylist() == pytest.approx(fitted["slowdown"].to_pylist(), abs=0.02, nan_ok=True)


@pytest.mark.parametrize("collected", [False, True])
def test_window_of_imported_data_ends_at_the_last_activation(example, offline, collected):
    """36 hours after the last activation, a two-day window covers 12 hours of collected data or 48 of imported."""
    rows, _ = example
    ended = pc.max(rows["start"]).as_py() + dt.timedelta(seconds=1)
    offline.settings = Settings(
        store=offline.settings.store, learn=LearnSettings(min_overlaps=10, period=dt.timedelta(days=2))
    )
    if collected:
        offline.store.write(lambda con: queries.advance_watermark(con, "c1", "activations", "guest", ended))
    offline.at = ended + dt.timedelta(hours=36)
    offline.put(rows)
    outcome = offline.learn()
    since = offline.at - dt.timedelta(days=2) if collected else ended - dt.timedelta(days=2)
    assert outcome.training_rows == sum(end >= since for end in rows["end"].to_pylist())
    if not collected:
        offline.at += dt.timedelta(hours=11)
        assert offline.learn().message.startswith("nothing new since model 1 was learned")
        offline.at += dt.timedelta(days=3)
        assert offline.learn().training_rows == outcome.training_rows


@pytest.fixture
def chunked(offline):
    """Limit one fit to a day and a half of activations."""
    learning = LearnSettings(min_overlaps=10, activations=6_000)
    offline.settings = Settings(store=offline.settings.store, learn=learning)
    return offline


def rows_in_state(offline):
    """Return the number of training rows that the training state summarizes."""
    head = stored_header(offline.store)
    return head.rows + head.carried_over_rows


def test_chunked_history_restarts_when_nodes_are_imported(example, chunked):
    rows, _ = example
    chunked.put(with_nulls(rows, "node", range(len(rows))))
    chunked.learn()
    assert rows_in_state(chunked) == 0
    chunked.put(rows)
    chunked.learn()
    assert rows_in_state(chunked) == rows_in_first_three_days(rows)


def test_full_fit_keeps_the_chunked_prior_of_untyped_nodes(example, chunked):
    rows, _ = example
    chunked.put(rows)
    chunked.learn()
    before = snapshot_file.load_snapshot(chunked.settings.store.snapshot)["pairs"]
    learn.run_training(chunked.settings, "c1", now=lambda: chunked.at + MINUTE, store=chunked.store, full=True)
    assert rows_in_state(chunked) == rows_in_first_three_days(rows)
    again = snapshot_file.load_snapshot(chunked.settings.store.snapshot)["pairs"]
    assert again["slowdown"].to_pylist() == pytest.approx(before["slowdown"].to_pylist(), abs=0.1, nan_ok=True)


def rows_in_first_three_days(rows):
    return sum(end < BEGIN + dt.timedelta(days=3) for end in rows["end"].to_pylist())


def test_first_imported_nodes_trigger_a_full_fit_of_collected_data(example, offline):
    """No day is committed, and the last full fit, which had no nodes, is only minutes old."""
    rows, _ = example
    day = rows.filter(pc.less(rows["end"], pa.scalar(BEGIN + dt.timedelta(hours=20), rows.schema.field("end").type)))
    offline.store.write(lambda con: queries.advance_watermark(con, "c1", "activations", "guest", BEGIN))
    offline.put(with_nulls(day, "node", range(len(day))), source="activations")
    assert offline.learn().training_rows == 0
    offline.put(day)
    outcome = offline.learn()
    assert outcome.attribution["given"] == len(day)
    assert outcome.pairs["observed"] > 0
    assert "activations with a known node arrived" in outcome.message
    assert offline.learn().message.startswith("nothing new since model 2 was learned")


def test_a_few_late_collected_activations_wait_for_the_daily_full_fit(example, offline):
    rows, _ = example
    until = BEGIN + dt.timedelta(hours=HOURS)
    offline.store.write(lambda con: queries.advance_watermark(con, "c1", "activations", "guest", until))
    offline.put(rows.slice(3), source="activations")
    offline.learn()
    offline.put(rows.slice(0, 3), source="activations")
    offline.learn()
    assert "imported" not in offline.reason()
