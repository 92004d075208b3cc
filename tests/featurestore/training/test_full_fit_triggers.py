"""Conditions under which an increment falls back to a full fit."""

import datetime as dt
from unittest.mock import patch

import pyarrow as pa
import pytest

from featurestore.registry import models
from featurestore.store.database import Store
from featurestore.training.engines import incremental
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from tests.support.history import BEGIN, activations_ended_between, ingest_placements, ingest_rows, simulate_history

HOUR = dt.timedelta(hours=1)


@pytest.fixture(scope="module")
def simulated():
    return simulate_history(slowdown=0.6, hours=8, an_hour=20)


def reason_of_second_model(directory, simulated, first, then, hours):
    """Train on `first` at hour 5 and on `then` at the given hour. Return the second model's reason."""
    settings = Settings(store=StoreSettings(path=directory / "history.duckdb"))
    store = Store(settings.store.path)
    ingest_placements(store, simulated)
    for rows, at in ((first, BEGIN + 5 * HOUR), (then, BEGIN + hours * HOUR)):
        ingest_rows(store, "activations", rows, at)
        learn.run_training(settings, "c1", now=lambda at=at: at, store=store)
    return store.read(lambda con: models.list_models(con, "c1"))[0].reason


def with_isolated_function(simulated, since, until, every=HOUR / 100):
    """Return the activations of a range of hours, plus those of a function that has a node to itself."""
    others = activations_ended_between(simulated, since, until)
    [template] = others.slice(0, 1).to_pylist()
    rows = []
    for number in range(100 * (until - since)):
        start, ms = BEGIN + since * HOUR + number * every, 1_000.0 + number
        identity = {"activation_id": f"h{since}-{number}", "function": "guest/hermit", "node": "far", "pod": None}
        rows.append(
            {**template, **identity, "start": start, "end": start + dt.timedelta(milliseconds=ms), "duration_ms": ms}
        )
    return pa.concat_tables([others, pa.Table.from_pylist(rows, others.schema)])


@pytest.mark.slow
def test_known_isolated_function_does_not_trigger(tmp_path, simulated):
    assert reason_of_second_model(
        tmp_path, simulated, with_isolated_function(simulated, 0, 5), with_isolated_function(simulated, 5, 6), 6
    ).startswith("newer history")


@pytest.mark.slow
def test_known_function_with_first_overlaps_triggers(tmp_path, simulated):
    crowded = with_isolated_function(simulated, 5, 6, every=dt.timedelta(seconds=0.5))
    assert reason_of_second_model(
        tmp_path, simulated, with_isolated_function(simulated, 0, 5), crowded, 6
    ).startswith("many new activations belong to functions")


def test_new_function_triggers(tmp_path, simulated):
    reason = reason_of_second_model(
        tmp_path, simulated, activations_ended_between(simulated, 0, 5), with_isolated_function(simulated, 5, 6), 6
    )
    assert reason.startswith("many new activations belong to functions")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hours", "reason", "summarized"), [(7, "newer history", True), (8, "training data grew", False)]
)
def test_growth_by_half_triggers_before_any_partition_is_summarized(tmp_path, simulated, hours, reason, summarized):
    """Every hour has the same number of rows, so the growth is 7 / 5 = 1.4 or 8 / 5 = 1.6."""
    with patch.object(incremental, "summarize_partitions", wraps=incremental.summarize_partitions) as summarize:
        assert reason_of_second_model(
            tmp_path,
            simulated,
            activations_ended_between(simulated, 0, 5),
            activations_ended_between(simulated, 5, hours),
            hours,
        ).startswith(reason)
    assert summarize.called is summarized
