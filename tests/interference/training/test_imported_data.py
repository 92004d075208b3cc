"""Imports that change an already trained period are picked up by the next training run."""

import datetime as dt
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes.ingest import IMPORT_SOURCE, ingest
from interference.registry import snapshot_file
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history import learn
from pipeline.records import Batch
from pipeline.schemas import TABLES
from tests.support.functions.history import BEGIN, simulate_history

pytestmark = pytest.mark.slow

HOURS = 78
NOW = BEGIN + dt.timedelta(days=40)
MINUTE = dt.timedelta(minutes=1)


@pytest.fixture(scope="module")
def example():
    """78 hours of activations that name their node, which form two slices."""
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
        ingest(self.store, "c1", batch, collected=self.at, source=source)

    def learn(self):
        self.at += MINUTE
        return learn.run_training(self.settings, "c1", now=lambda: self.at, store=self.store)

    def types(self):
        rows = snapshot_file.load_snapshot(self.settings.store.snapshot)["latencies"]
        return {kind for kind in rows["node_type"].to_pylist() if kind}


@pytest.fixture
def offline(tmp_path):
    place = StoreSettings(path=tmp_path / "history.duckdb")
    return Offline(Settings(store=place), Store(place.path))


def with_nulls(rows, name, places):
    """Set a column to null at the given row indices."""
    values = rows[name].to_pylist()
    return with_column(rows, name, [None if place in places else value for place, value in enumerate(values)])


def node_rows(nodes, at):
    named = nodes.drop_columns(["valid_to", "valid_from"])
    return named.append_column("at", pa.array([at] * nodes.num_rows, pa.timestamp("us", "UTC")))


@pytest.mark.extended
def test_nodes_imported_later_are_picked_up(example, offline):
    rows, _ = example
    offline.put(with_nulls(rows, "node", range(len(rows))))
    assert offline.learn().training_rows == 0
    offline.put(rows)
    outcome = offline.learn()
    assert outcome.attribution["given"] == len(rows)
    assert outcome.pairs["observed"] > 0


@pytest.mark.extended
@pytest.mark.parametrize("places", [range(10, 13), range(-13, -10)])
def test_a_few_imported_nodes_are_picked_up_in_old_and_open_slices(example, offline, places):
    rows, _ = example
    some = {place % len(rows) for place in places}
    offline.put(with_nulls(rows, "node", some))
    assert offline.learn().attribution["given"] == len(rows) - 3
    offline.put(rows)
    assert offline.learn().attribution["given"] == len(rows)
    assert offline.learn().message.startswith("nothing new since model 2 was learned")


@pytest.mark.extended
def test_node_types_added_to_activations_are_picked_up(example, offline):
    rows, _ = example
    offline.put(rows)
    offline.learn()
    assert offline.types() == set()
    offline.put(with_column(rows, "node_type", ["t2"] * len(rows)))
    offline.learn()
    assert offline.types() == {"t2"}


@pytest.mark.extended
def test_imported_node_types_are_picked_up(example, offline):
    rows, nodes = example
    offline.put(rows)
    offline.learn()
    offline.put(node_rows(nodes, offline.at + MINUTE), "nodes")
    offline.learn()
    assert offline.types() == {"t1"}
    assert offline.learn().message.startswith("nothing new since model 2 was learned")


@pytest.mark.extended
@pytest.mark.parametrize("collected", [False, True])
def test_period_of_imported_data_ends_at_the_last_activation(example, offline, collected):
    """36 hours after the last activation, a two-day period covers 12 hours of collected data or 48 of imported."""
    rows, _ = example
    ended = pc.max(rows["start"]).as_py() + dt.timedelta(seconds=1)
    offline.settings = Settings(store=offline.settings.store, learn=LearnSettings(period=dt.timedelta(days=2)))
    if collected:
        offline.store.write(lambda con: queries.advance_watermark(con, "c1", "activations", "guest", ended))
    offline.at = ended + dt.timedelta(hours=36)
    offline.put(rows)
    outcome = offline.learn()
    since = offline.at - dt.timedelta(days=2) if collected else ended - dt.timedelta(days=2)
    assert outcome.period_start == since
    if not collected:
        offline.at += dt.timedelta(hours=11)
        assert offline.learn().message.startswith("nothing new since model 1 was learned")
        offline.at += dt.timedelta(days=3)
        assert offline.learn().training_rows == outcome.training_rows
