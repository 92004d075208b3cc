"""Victims that move away from their linearization point get a new point, or trigger a full fit if they are many."""

import datetime as dt
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from featurestore.training.backfill_chunks import compact_state
from featurestore.training.engines import incremental
from jobs.config import LearnSettings
from jobs.history.learn import training_config
from tests.featurestore.training.test_increments import (
    collect_and_train,
    ingest_placements,
    make_store,
    pairs,
    reasons,
)
from tests.support.checkpoints import recomputation_error, stored_state
from tests.support.history import BEGIN, TIME, simulate_history

pytestmark = pytest.mark.slow

#: Hour ranges: a full fit of the first day, then increments that commit one day each.
STEPS = ((0, 23), (23, 26), (26, 50), (50, 74), (74, 98))


@pytest.fixture(scope="module")
def changed():
    """From the second day on, f1 slows down f0. An eighth of the training rows belong to f0."""
    calm, slowed = (simulate_history(slowdown=slowdown, hours=99, an_hour=90, nodes=2) for slowdown in (0.0, 0.9))
    midnight = pa.scalar(BEGIN + dt.timedelta(days=1), TIME)
    rows = pa.concat_tables(
        [
            calm.activations.filter(pc.less(calm.activations["end"], midnight)),
            slowed.activations.filter(pc.greater_equal(slowed.activations["end"], midnight)),
        ]
    )
    ids = pa.array([f"{number:032x}" for number in range(rows.num_rows)])
    return replace(slowed, activations=rows.set_column(0, "activation_id", ids))


def train_in_steps(tmp_path, simulated, monkeypatch, share):
    """Train step by step. Only moved victims with the given share of all rows trigger a full fit."""
    monkeypatch.setattr(incremental, "_MAX_SHIFTED_SHARE", share)
    monkeypatch.setattr(incremental, "_MAX_GROWTH", 9.0)
    settings, store = make_store(tmp_path, full_every=dt.timedelta(days=9))
    ingest_placements(store, simulated)
    for since, until in STEPS:
        collect_and_train(settings, store, simulated, since, until)
    return settings, store


def test_a_few_moved_victims_get_new_points(tmp_path, changed, monkeypatch):
    settings, store = train_in_steps(tmp_path, changed, monkeypatch, 0.2)
    assert [reason.split(":")[0] for reason in reasons(store)] == ["first model", *["newer history"] * 4]
    stored = stored_state(store)
    f0, f1 = (stored.header.names.index(f"guest/{name}") for name in ("f0", "f1"))
    [(until, old_points)] = stored.previous_points.items()
    assert list(old_points) == [f0]
    days = [item.until for item in stored.partitions if item.since < item.until]
    assert days[0] < until < days[-1], "both the old and the new point should have been used"
    old, new = (
        dict(zip(point.columns.tolist(), point.slowdown.tolist(), strict=True))
        for point in (old_points[f0], stored.points[f0])
    )
    assert old.get(f1, 0.0) < 0.1
    assert new[f1] > 0.25
    assert stored.points_at(until)[f0] is stored.points[f0]
    assert stored.points_at(until - 1)[f0] is old_points[f0]
    assert recomputation_error(settings, store) <= 1e-9
    assert pairs(settings)["guest/f0", "guest/f1"]["slowdown"] > 0.25
    small_limit = settings.model_copy(update={"learn": LearnSettings(activations=1000)})
    compact_state(store, "c1", training_config(small_limit))
    compacted = stored_state(store)
    assert [item.until for item in compacted.partitions] == [days[-1]]
    assert compacted.previous_points == {}, "no remaining partition uses the old point"
    assert compacted.points[f0].slowdown.tolist() == stored.points[f0].slowdown.tolist()
    assert recomputation_error(small_limit, store) <= 1e-9


def test_many_moved_victims_trigger_a_full_fit(tmp_path, changed, monkeypatch):
    _, store = train_in_steps(tmp_path, changed, monkeypatch, 0.05)
    assert any(reason.startswith("guest/f0: a slowdown moved by ") for reason in reasons(store))
    assert stored_state(store).previous_points == {}
