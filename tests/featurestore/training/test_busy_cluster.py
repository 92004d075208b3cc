"""A cluster so busy that a block and the hour after it are more than `learn.activations`: no hour is left out."""

import datetime as dt

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from benchmarks.simulation import cluster, histories
from featurestore.engines import incremental
from featurestore.registry import checkpoints, models, snapshot_file
from featurestore.store import windows
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from featurestore.training import plan, trainer
from jobs.config import LearnSettings, Settings, StoreSettings
from pipeline.records import Batch
from tests.support.history import BEGIN

HOUR = dt.timedelta(hours=1)
HOURS, AN_HOUR = 6, 2_000


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """Blocks end at full hours with 100 runs as they do with 50,000."""
    for module in (incremental, plan):
        monkeypatch.setattr(module, "MOST", 100)


@pytest.fixture(scope="module")
def given():
    """Five functions on two nodes, each of which meets others in every hour."""
    world = cluster.draw_scenario(1, cluster.ScenarioConfig(functions=5, nodes=2, activations=AN_HOUR, days=1.0))
    load, starts = cluster.run(world), [BEGIN + hour * HOUR for hour in range(HOURS)]
    return pa.concat_tables(
        histories.to_activation_table(load, world, start, start + 0.99 * HOUR, hour << 40)
        for hour, start in enumerate(starts)
    )


def learned(place, given, most, after, **learning):
    """Learn *after* each of so many hours; return the runs that met by pair, the hours closed, and the most read."""
    paths = StoreSettings(path=place / "history.duckdb", snapshot=place / "snapshot")
    settings, store = Settings(store=paths, learn=LearnSettings(activations=most, **learning)), Store(paths.path)
    for since, until in zip((0, *after), after, strict=False):
        at = BEGIN + until * HOUR
        come = (pc.field("end") >= BEGIN + since * HOUR) & (pc.field("end") < at)
        batch = Batch("activations", rows=given.filter(come), watermark=at)
        ingest(store, "c1", batch, collected=at, overlap=settings.schedule.overlap)
        trainer.run_training(settings, "c1", now=lambda at=at: at, store=store)
    pairs = snapshot_file.load_snapshot(paths.snapshot)["pairs"].to_pylist()
    met = {(row["victim"], row["aggressor"]): row["activations"] for row in pairs if row["activations"]}
    closed = plan.from_micros(store.read(lambda con: checkpoints.read_header(con, "c1")).closed)
    [(read,)] = store.read(lambda con: con.execute("SELECT max(rows) FROM runs WHERE source = 'learn'").fetchall())
    return met, (closed - BEGIN) / HOUR, read


@pytest.fixture(scope="module")
def at_once(tmp_path_factory, given):
    return learned(tmp_path_factory.mktemp("once"), given, 1_000_000, [HOURS])[0]


@pytest.mark.parametrize("most", [AN_HOUR // 2, 5 * AN_HOUR // 2], ids=["blocks of an hour", "of two"])
@pytest.mark.parametrize(
    "after",
    [[6], [1, 2, 3, 4, 5, 6], [0, 0.25, 1.25, 2.25, 6], [2, 6]],
    ids=["all there", "hourly", "from nothing, a pause", "first before a block is settled"],
)
def test_as_many_runs_met_as_where_all_is_fitted_at_once(tmp_path, given, at_once, most, after):
    """Read are `learn.activations` and the rest of a block that these cut, of two hours, at most."""
    met, closed, read = learned(tmp_path, given, most, after)
    assert met == at_once != {}
    assert closed >= HOURS - 2
    assert read <= most + 2 * AN_HOUR


@pytest.mark.parametrize("since", [0, 1], ids=["at first", "after evidence"])
def test_hours_without_nodes_are_not_read_again_and_again(tmp_path, given, at_once, since):
    """All hours are alike, and two of the six are evidence."""
    during = (pc.field("end") >= BEGIN + since * HOUR) & (pc.field("end") < BEGIN + (since + 4) * HOUR)
    hidden = given.filter(during).drop_columns("node")
    rows = pa.concat_tables([given.filter(~during), hidden], promote_options="default").sort_by("start")
    met, _, read = learned(tmp_path, rows, AN_HOUR // 2, [6])
    assert met == {pair: runs // 3 for pair, runs in at_once.items()}
    assert read <= 2.5 * AN_HOUR


def test_a_pause_of_more_than_the_window_is_learned_in_parts(tmp_path, given, at_once):
    met, _, read = learned(tmp_path, given, AN_HOUR // 2, [2, 6], window=2 * HOUR)
    assert met == at_once
    assert read <= 2.5 * AN_HOUR


def test_an_hour_that_has_just_begun_does_not_end_setting_aside(tmp_path, given, monkeypatch):
    """It has some twenty runs, of the 200 that would be needed."""
    monkeypatch.setattr(windows, "MIN_BLOCKS_FOR_HOLDOUT", 2)
    monkeypatch.setattr(windows, "MIN_ACTIVATIONS_FOR_HOLDOUT", 400)
    learned(tmp_path, given, AN_HOUR // 2, [2, 2.01])
    newest = Store(tmp_path / "history.duckdb").read(lambda con: models.list_models(con, "c1"))[0]
    assert newest.reason.startswith("newer history")
