"""No data is skipped when a single partition and the following hour exceed `learn.activations`."""

import datetime as dt

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from benchmarks.simulation import cluster, histories
from featurestore.registry import snapshot_file
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from featurestore.training import config
from featurestore.training.engines import incremental
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history import learn
from pipeline.records import Batch
from tests.support.checkpoints import stored_header
from tests.support.history import BEGIN

pytestmark = pytest.mark.slow

HOUR = dt.timedelta(hours=1)
HOURS, PER_HOUR = 6, 2_000


@pytest.fixture(autouse=True)
def small_partitions(monkeypatch):
    """End partitions after 100 rows instead of 50,000."""
    for module in (incremental, config):
        monkeypatch.setattr(module, "MAX_INCREMENT_ROWS", 100)


@pytest.fixture(scope="module")
def activation_table():
    """Five functions on two nodes. Each function overlaps others in every hour."""
    world = cluster.draw_scenario(1, cluster.ScenarioConfig(functions=5, nodes=2, activations=PER_HOUR, days=1.0))
    load, starts = cluster.run(world), [BEGIN + hour * HOUR for hour in range(HOURS)]
    return pa.concat_tables(
        histories.to_activation_table(load, world, start, start + 0.99 * HOUR, hour << 40)
        for hour, start in enumerate(starts)
    )


def train_at_hours(directory, activation_table, max_activations, after, **learning):
    """Train at each of the given hours. Return overlaps by pair, hours committed, and the largest read."""
    paths = StoreSettings(path=directory / "history.duckdb")
    settings, store = (
        Settings(store=paths, learn=LearnSettings(activations=max_activations, **learning)),
        Store(paths.path),
    )
    for since, until in zip((0, *after), after, strict=False):
        at = BEGIN + until * HOUR
        arrived = (pc.field("end") >= BEGIN + since * HOUR) & (pc.field("end") < at)
        batch = Batch("activations", rows=activation_table.filter(arrived), watermark=at)
        ingest(store, "c1", batch, collected=at, overlap=settings.schedule.overlap)
        learn.run_training(settings, "c1", now=lambda at=at: at, store=store)
    pairs = snapshot_file.load_snapshot(paths.snapshot)["pairs"].to_pylist()
    overlaps = {(row["victim"], row["aggressor"]): row["activations"] for row in pairs if row["activations"]}
    closed = config.from_micros(stored_header(store).committed_until)
    [(max_read,)] = store.read(
        lambda con: con.execute("SELECT max(rows) FROM runs WHERE source = 'learn'").fetchall()
    )
    return overlaps, (closed - BEGIN) / HOUR, max_read


@pytest.fixture(scope="module")
def single_fit(tmp_path_factory, activation_table):
    return train_at_hours(tmp_path_factory.mktemp("once"), activation_table, 1_000_000, [HOURS])[0]


@pytest.mark.parametrize(
    "max_activations", [PER_HOUR // 2, 5 * PER_HOUR // 2], ids=["one-hour partitions", "two-hour partitions"]
)
@pytest.mark.parametrize(
    "after",
    [[6], [1, 2, 3, 4, 5, 6], [0, 0.25, 1.25, 2.25, 6], [2, 6]],
    ids=["once", "hourly", "empty start and a gap", "before the first partition is complete"],
)
def test_overlap_counts_equal_those_of_a_single_fit(tmp_path, activation_table, single_fit, max_activations, after):
    """A run reads at most `learn.activations` plus the rest of one two-hour partition."""
    overlaps, closed, max_read = train_at_hours(tmp_path, activation_table, max_activations, after)
    assert overlaps == single_fit != {}
    assert closed >= HOURS - 2
    assert max_read <= max_activations + 2 * PER_HOUR


@pytest.mark.parametrize("since", [0, 1], ids=["at the start", "after training rows"])
def test_hours_without_nodes_are_not_reread(tmp_path, activation_table, single_fit, since):
    """All six hours are identical, but only two of them have nodes."""
    during = (pc.field("end") >= BEGIN + since * HOUR) & (pc.field("end") < BEGIN + (since + 4) * HOUR)
    hidden = activation_table.filter(during).drop_columns("node")
    rows = pa.concat_tables([activation_table.filter(~during), hidden], promote_options="default").sort_by("start")
    overlaps, _, max_read = train_at_hours(tmp_path, rows, PER_HOUR // 2, [6])
    assert overlaps == {pair: runs // 3 for pair, runs in single_fit.items()}
    assert max_read <= 2.5 * PER_HOUR


def test_gap_longer_than_the_window_is_backfilled(tmp_path, activation_table, single_fit):
    overlaps, _, max_read = train_at_hours(tmp_path, activation_table, PER_HOUR // 2, [2, 6], window=2 * HOUR)
    assert overlaps == single_fit
    assert max_read <= 2.5 * PER_HOUR
