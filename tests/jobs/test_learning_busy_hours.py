"""A cluster so busy that a block and the hour after it are more than `learn.activations`: no hour is left out."""

import datetime as dt

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from benchmarks import histories, simulator
from featurestore.engines import increment
from featurestore.store import published, states
from featurestore.store.duck import Store
from jobs import learn, planning
from jobs.config import LearnSettings, Settings, StoreSettings
from tests.support.history import BEGIN, put

HOUR = dt.timedelta(hours=1)
HOURS, AN_HOUR = 6, 2_000


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """Blocks end at full hours with 100 runs as they do with 50,000."""
    for module in (increment, planning):
        monkeypatch.setattr(module, "MOST", 100)


@pytest.fixture(scope="module")
def given():
    """Five functions on two nodes, each of which meets others in every hour."""
    world = simulator.world(1, simulator.Setting(functions=5, nodes=2, activations=AN_HOUR, days=1.0))
    load, starts = simulator.run(world), [BEGIN + hour * HOUR for hour in range(HOURS)]
    return pa.concat_tables(
        histories.columns(load, world, start, start + 0.99 * HOUR, hour << 40) for hour, start in enumerate(starts)
    )


def learned(place, given, most, after):
    """Learn *after* each of so many hours; return the runs that met by pair, the hours closed, and the most read."""
    paths = StoreSettings(path=place / "history.duckdb", snapshot=place / "snapshot")
    settings, store = Settings(store=paths, learn=LearnSettings(activations=most)), Store(paths.path)
    for since, until in zip((0, *after), after, strict=False):
        at = BEGIN + until * HOUR
        come = (pc.field("end") >= BEGIN + since * HOUR) & (pc.field("end") < at)
        put(store, "activations", given.filter(come), at)
        learn.run(settings, "c1", now=lambda at=at: at, store=store)
    pairs = published.load(paths.snapshot)["pairs"].to_pylist()
    met = {(row["victim"], row["aggressor"]): row["activations"] for row in pairs if row["activations"]}
    closed = planning.time(store.read(lambda con: states.head(con, "c1")).closed)
    [(read,)] = store.read(lambda con: con.execute("SELECT max(rows) FROM runs WHERE source = 'learn'").fetchall())
    return met, (closed - BEGIN) / HOUR, read


@pytest.fixture(scope="module")
def at_once(tmp_path_factory, given):
    return learned(tmp_path_factory.mktemp("once"), given, 1_000_000, [HOURS])[0]


@pytest.mark.parametrize("most", [AN_HOUR // 2, 5 * AN_HOUR // 2], ids=["blocks of an hour", "of two"])
@pytest.mark.parametrize(
    "after", [[6], [1, 2, 3, 4, 5, 6], [0, 0.25, 1.25, 2.25, 6]], ids=["all there", "hourly", "from nothing, a pause"]
)
def test_as_many_runs_met_as_where_all_is_fitted_at_once(tmp_path, given, at_once, most, after):
    """Read are `learn.activations` and the rest of a block that these cut, of two hours, at most."""
    met, closed, read = learned(tmp_path, given, most, after)
    assert met == at_once != {}
    assert closed >= HOURS - 2
    assert read <= most + 2 * AN_HOUR
