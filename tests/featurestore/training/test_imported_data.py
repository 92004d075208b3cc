"""What files tell anew of what was learned: the next learning knows it, whatever the clock says."""

import datetime as dt
import itertools
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from featurestore.registry import checkpoints, models, snapshot_file
from featurestore.store import queries
from featurestore.store.database import Store
from featurestore.store.ingest import IMPORT_SOURCE, ingest
from featurestore.training import trainer
from jobs.config import LearnSettings, Settings, StoreSettings
from pipeline.records import Batch
from pipeline.schemas import TABLES
from tests.support.history import BEGIN, simulate_history

HOURS = 78
NOW = BEGIN + dt.timedelta(days=40)
MINUTE = dt.timedelta(minutes=1)


@pytest.fixture(scope="module")
def given():
    """Three days and a quarter whose records name the node: days are closed with the first model."""
    made = simulate_history(slowdown=0.6, hours=HOURS, an_hour=20)
    where = dict(zip(made.placements["uid"].to_pylist(), made.placements["node"].to_pylist(), strict=True))
    hours = [(start - BEGIN) // dt.timedelta(hours=1) for start in made.activations["start"].to_pylist()]
    functions = [name.removeprefix("guest/f") for name in made.activations["function"].to_pylist()]
    nodes = [where[f"uid-{hour}-{f}"] for hour, f in zip(hours, functions, strict=True)]
    return replaced(made.activations, "node", nodes), made.nodes


def replaced(rows, name, values):
    field = rows.schema.field(name)
    return rows.set_column(rows.schema.get_field_index(name), field, pa.array(values, field.type))


@dataclass
class Offline:
    """A cluster that is known from files alone; a minute passes with each import."""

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
        return trainer.run_training(self.settings, "c1", now=lambda: self.at, store=self.store)

    def reason(self):
        return self.store.read(lambda con: models.list_models(con, "c1"))[0].reason

    def types(self):
        rows = snapshot_file.load_snapshot(self.settings.store.snapshot)["latencies"]
        return {kind for kind in rows["node_type"].to_pylist() if kind}


@pytest.fixture
def offline(tmp_path):
    place = StoreSettings(path=tmp_path / "history.duckdb", snapshot=tmp_path / "snapshot")
    return Offline(Settings(store=place, learn=LearnSettings(min_overlaps=10)), Store(place.path))


def without(rows, name, places):
    """The rows with nothing in a column at some places."""
    values = rows[name].to_pylist()
    return replaced(rows, name, [None if place in places else value for place, value in enumerate(values)])


def specs(nodes, at):
    named = nodes.drop_columns(["valid_to", "valid_from"])
    return named.append_column("at", pa.array([at] * nodes.num_rows, pa.timestamp("us", "UTC")))


def test_nodes_that_come_after_a_history_was_learned_without_are_learned(given, offline):
    rows, _ = given
    offline.put(without(rows, "node", range(len(rows))))
    assert offline.learn().evidence == 0
    offline.put(rows)
    outcome = offline.learn()
    assert outcome.attribution["given"] == len(rows)
    assert outcome.pairs["observed"] > 0
    assert outcome.message.startswith("learned in full: ")


@pytest.mark.parametrize("places", [range(10, 13), range(-13, -10)])
def test_nodes_of_three_records_are_learned_of_a_closed_day_and_of_one_that_is_not(given, offline, places):
    rows, _ = given
    some = {place % len(rows) for place in places}
    offline.put(without(rows, "node", some))
    assert offline.learn().attribution["given"] == len(rows) - 3
    offline.put(rows)
    assert offline.learn().attribution["given"] == len(rows)
    assert offline.reason() == "3 activations, or where they ran, were imported for times that were learned"
    assert offline.learn().message.startswith("nothing new since model 2 was learned")


def test_records_that_are_imported_for_a_closed_day_are_learned(given, offline):
    rows, _ = given
    offline.put(rows.slice(3))
    assert offline.learn().attribution["given"] == len(rows) - 3
    offline.put(rows)
    assert offline.learn().attribution["given"] == len(rows)


def test_types_that_records_name_later_are_learned(given, offline):
    rows, _ = given
    offline.put(rows)
    offline.learn()
    assert offline.types() == set()
    offline.put(replaced(rows, "node_type", ["t2"] * len(rows)))
    offline.learn()
    assert offline.types() == {"t2"}


def test_types_of_nodes_that_are_imported_later_are_learned(given, offline):
    rows, nodes = given
    offline.put(rows)
    offline.learn()
    offline.put(specs(nodes, offline.at + MINUTE), "nodes")
    offline.learn()
    assert offline.types() == {"t1"}
    assert offline.reason() == "the type of 3 nodes was imported, on which runs were learned"
    assert offline.learn().message.startswith("nothing new since model 2 was learned")


def test_what_only_goes_on_is_folded(given, offline):
    rows, _ = given
    offline.put(rows.slice(0, len(rows) - 200))
    offline.learn()
    offline.put(rows.slice(len(rows) - 200))
    offline.learn()
    assert offline.reason().startswith("newer history: ")


def straddled(rows):
    """The rows of two files, split where runs begin: one of the second ends before the last one of the first does."""
    runs = sorted(zip(rows["start"].to_pylist(), rows["end"].to_pylist(), strict=True), reverse=True)
    earliest = itertools.accumulate((end for _, end in runs), min)
    split = next(
        start
        for (start, end), others in zip(runs[20:], itertools.islice(earliest, 19, None), strict=False)
        if end > others
    )
    begin = pc.greater(rows["start"], pa.scalar(split, rows.schema.field("start").type))
    return rows.filter(pc.invert(begin)), rows.filter(begin)


def test_runs_that_straddle_two_files_are_folded(given, offline, tmp_path):
    rows, _ = given
    first, second = straddled(rows)
    assert pc.min(second["end"]).as_py() < pc.max(first["end"]).as_py()
    offline.put(first)
    offline.learn()
    offline.put(second)
    assert offline.learn().attribution["given"] == len(rows)
    assert offline.reason().startswith("newer history: ")
    place = StoreSettings(path=tmp_path / "whole.duckdb", snapshot=tmp_path / "whole")
    whole = Offline(Settings(store=place, learn=offline.settings.learn), Store(place.path))
    whole.put(rows)
    whole.learn()
    folded, fitted = (snapshot_file.load_snapshot(each.settings.store.snapshot)["pairs"] for each in (offline, whole))
    assert folded["activations"].to_pylist() == fitted["activations"].to_pylist()
    assert folded["slowdown"].to_pylist() == pytest.approx(fitted["slowdown"].to_pylist(), abs=0.02, nan_ok=True)


@pytest.mark.parametrize("collected", [False, True])
def test_of_files_the_last_window_that_is_there_is_learned(given, offline, collected):
    """The window of two days reaches, from a day and a half after the end, over half a day of it, or two."""
    rows, _ = given
    ended = pc.max(rows["start"]).as_py() + dt.timedelta(seconds=1)
    offline.settings = Settings(
        store=offline.settings.store, learn=LearnSettings(min_overlaps=10, window=dt.timedelta(days=2))
    )
    if collected:
        offline.store.write(lambda con: queries.advance_watermark(con, "c1", "activations", "guest", ended))
    offline.at = ended + dt.timedelta(hours=36)
    offline.put(rows)
    outcome = offline.learn()
    since = offline.at - dt.timedelta(days=2) if collected else ended - dt.timedelta(days=2)
    assert outcome.evidence == sum(end >= since for end in rows["end"].to_pylist())
    if not collected:
        offline.at += dt.timedelta(hours=11)
        assert offline.learn().message.startswith("nothing new since model 1 was learned")
        offline.at += dt.timedelta(days=3)
        assert offline.learn().evidence == outcome.evidence


@pytest.fixture
def in_parts(offline):
    """A day and a half are learned together, at most."""
    learning = LearnSettings(min_overlaps=10, activations=6_000)
    offline.settings = Settings(store=offline.settings.store, learn=learning)
    return offline


def folded(offline):
    """How many activations what is known now was learned from."""
    head = offline.store.read(lambda con: checkpoints.read_header(con, "c1"))
    return head.rows + head.past


def test_a_history_in_parts_that_had_no_nodes_is_learned_from_its_begin(given, in_parts):
    rows, _ = given
    in_parts.put(without(rows, "node", range(len(rows))))
    in_parts.learn()
    assert folded(in_parts) == 0
    in_parts.put(rows)
    in_parts.learn()
    assert folded(in_parts) == days(rows)


def test_what_parts_knew_of_nodes_without_type_is_taken_up_by_a_full_fit(given, in_parts):
    rows, _ = given
    in_parts.put(rows)
    in_parts.learn()
    known = snapshot_file.load_snapshot(in_parts.settings.store.snapshot)["pairs"]
    trainer.run_training(in_parts.settings, "c1", now=lambda: in_parts.at + MINUTE, store=in_parts.store, full=True)
    assert folded(in_parts) == days(rows)
    again = snapshot_file.load_snapshot(in_parts.settings.store.snapshot)["pairs"]
    assert again["slowdown"].to_pylist() == pytest.approx(known["slowdown"].to_pylist(), abs=0.1, nan_ok=True)


def days(rows):
    """How many ended on the first three days."""
    return sum(end < BEGIN + dt.timedelta(days=3) for end in rows["end"].to_pylist())


def test_where_activations_are_collected_the_first_nodes_that_are_imported_are_learned_at_once(given, offline):
    """No day is closed, and the last full fit, of a history without any node, is minutes old."""
    rows, _ = given
    day = rows.filter(pc.less(rows["end"], pa.scalar(BEGIN + dt.timedelta(hours=20), rows.schema.field("end").type)))
    offline.store.write(lambda con: queries.advance_watermark(con, "c1", "activations", "guest", BEGIN))
    offline.put(without(day, "node", range(len(day))), source="activations")
    assert offline.learn().evidence == 0
    offline.put(day)
    outcome = offline.learn()
    assert outcome.attribution["given"] == len(day)
    assert outcome.pairs["observed"] > 0
    assert "are the first whose node is known" in outcome.message
    assert offline.learn().message.startswith("nothing new since model 2 was learned")


def test_where_activations_are_collected_few_late_ones_wait_for_the_full_fit_of_the_day(given, offline):
    rows, _ = given
    until = BEGIN + dt.timedelta(hours=HOURS)
    offline.store.write(lambda con: queries.advance_watermark(con, "c1", "activations", "guest", until))
    offline.put(rows.slice(3), source="activations")
    offline.learn()
    offline.put(rows.slice(0, 3), source="activations")
    offline.learn()
    assert "imported" not in offline.reason()
