"""What asks for a full fit, and what does not."""

import datetime as dt
from unittest.mock import patch

import pyarrow as pa
import pytest

from featurestore.engines import incremental
from featurestore.registry import models
from featurestore.store.database import Store
from featurestore.training import trainer
from jobs.config import Settings, StoreSettings
from tests.support.history import BEGIN, activations_ended_between, ingest_placements, ingest_rows, simulate_history

HOUR = dt.timedelta(hours=1)


@pytest.fixture(scope="module")
def given():
    return simulate_history(slowdown=0.6, hours=8, an_hour=20)


def second_reason(place, given, first, then, hours):
    """Learn *first* after five hours and *then* after so many *hours*; return why the second model was made."""
    settings = Settings(store=StoreSettings(path=place / "history.duckdb", snapshot=place / "snapshot"))
    store = Store(settings.store.path)
    ingest_placements(store, given)
    for rows, at in ((first, BEGIN + 5 * HOUR), (then, BEGIN + hours * HOUR)):
        ingest_rows(store, "activations", rows, at)
        trainer.run_training(settings, "c1", now=lambda at=at: at, store=store)
    return store.read(lambda con: models.list_models(con, "c1"))[0].reason


def hermit(given, since, until, every=HOUR / 100):
    """Runs of a second of a function on a node of its own, and those that are *given* of these hours."""
    others = activations_ended_between(given, since, until)
    [like] = others.slice(0, 1).to_pylist()
    rows = []
    for number in range(100 * (until - since)):
        start, ms = BEGIN + since * HOUR + number * every, 1_000.0 + number
        own = {"activation_id": f"h{since}-{number}", "function": "guest/hermit", "node": "far", "pod": None}
        rows.append({**like, **own, "start": start, "end": start + dt.timedelta(milliseconds=ms), "duration_ms": ms})
    return pa.concat_tables([others, pa.Table.from_pylist(rows, others.schema)])


def test_a_known_function_that_still_meets_nobody_asks_for_none(tmp_path, given):
    assert second_reason(tmp_path, given, hermit(given, 0, 5), hermit(given, 5, 6), 6).startswith("newer history")


def test_one_that_meets_somebody_now_does(tmp_path, given):
    crowded = hermit(given, 5, 6, every=dt.timedelta(seconds=0.5))
    assert second_reason(tmp_path, given, hermit(given, 0, 5), crowded, 6).endswith("did not know run often")


def test_so_does_a_new_one_which_has_no_profile_yet(tmp_path, given):
    found = second_reason(tmp_path, given, activations_ended_between(given, 0, 5), hermit(given, 5, 6), 6)
    assert found.endswith("did not know run often")


@pytest.mark.parametrize(("hours", "reason", "folded"), [(7, "newer history", True), (8, "evidence grew", False)])
def test_evidence_that_grew_by_half_does_before_anything_is_folded(tmp_path, given, hours, reason, folded):
    """Each hour has as many runs: 7 / 5 = 1.4 and 8 / 5 = 1.6, on either side of 1.5."""
    with patch.object(incremental, "blocks", wraps=incremental.blocks) as reduced:
        assert second_reason(
            tmp_path, given, activations_ended_between(given, 0, 5), activations_ended_between(given, 5, hours), hours
        ).startswith(reason)
    assert reduced.called is folded
