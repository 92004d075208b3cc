"""Detection of late data when a backfill follows an existing model."""

import datetime as dt

import pyarrow as pa
import pytest

from featurestore.registry import models
from featurestore.store.database import Store
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from tests.support.checkpoints import learn_settings
from tests.support.history import BEGIN, activations_ended_between, ingest_placements, ingest_rows, simulate_history

pytestmark = pytest.mark.slow

HOUR = dt.timedelta(hours=1)
DAYS = 4
FIRST, UNTIL = BEGIN + 36 * HOUR, BEGIN + DAYS * 24 * HOUR
#: A day has 24 x 8 x 20 = 3,840 activations.
MAX_ACTIVATIONS = 6_000


@pytest.fixture(scope="module")
def simulated():
    return simulate_history(slowdown=0.6, hours=DAYS * 24, an_hour=20)


@pytest.fixture
def trained(tmp_path, simulated):
    """A store with a model of the first 36 hours."""
    place = StoreSettings(path=tmp_path / "history.duckdb")
    learning = learn_settings(min_overlaps=10, activations=MAX_ACTIVATIONS, full_every=dt.timedelta(days=99))
    settings, store = Settings(store=place, learn=learning), Store(place.path)
    ingest_placements(store, simulated)
    ingest_rows(store, "activations", activations_ended_between(simulated, 0, 36), FIRST)
    learn.run_training(settings, "c1", now=lambda: FIRST, store=store)
    return settings, store


@pytest.fixture
def backfilled(trained, simulated):
    """The remaining days arrive at once, as after an outage, and are trained in chunks."""
    settings, store = trained
    ingest_rows(store, "activations", activations_ended_between(simulated, 36, DAYS * 24), UNTIL)
    learn.run_training(settings, "c1", now=lambda: UNTIL, store=store)
    return trained


def late_rows(simulated, since, until):
    """Return 200 activations from a range of hours, with new IDs."""
    rows = activations_ended_between(simulated, since, until).slice(0, 200)
    place = rows.schema.get_field_index("activation_id")
    return rows.set_column(place, "activation_id", pa.array([f"late{number}" for number in range(200)]))


def reasons(store):
    return [model.reason for model in reversed(store.read(lambda con: models.list_models(con, "c1")))]


def test_backfilled_data_is_not_late(backfilled):
    """The chunks commit days whose activations were all collected after the newest model."""
    _, store = backfilled
    assert [reason for reason in reasons(store) if "arrived late" in reason] == []


def test_data_for_backfilled_days_is_late(backfilled, simulated):
    """200 of 15,360 activations exceed both thresholds: 50 rows and 1 %."""
    settings, store = backfilled
    ingest_rows(store, "activations", late_rows(simulated, 40, 60), UNTIL + HOUR)
    learn.run_training(settings, "c1", now=lambda: UNTIL + HOUR, store=store)
    assert reasons(store)[-1] == "200 activations arrived late for periods that were already committed"


def test_late_data_is_detected_within_a_backfill(trained, simulated):
    """200 activations of the committed first day arrive together with 60 new hours."""
    settings, store = trained
    ingest_rows(
        store,
        "activations",
        pa.concat_tables([activations_ended_between(simulated, 36, DAYS * 24), late_rows(simulated, 4, 20)]),
        UNTIL,
    )
    learn.run_training(settings, "c1", now=lambda: UNTIL, store=store)
    assert "200 activations arrived late for periods that were already committed" in reasons(store)
