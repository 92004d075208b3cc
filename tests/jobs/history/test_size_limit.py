"""A store that reaches ``store.max_size``: what expires, what stays, and what is forecast."""

import datetime as dt
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest
from pydantic import ValidationError

from colocation_advisor.doctor.storage import check_files
from featurestore.store.engine.database import Store
from featurestore.store.tables import arrivals
from interference.registry.snapshot_file import load_snapshot
from jobs.config import Settings, StoreSettings
from jobs.history import learn, size_limit
from pipeline.records import Period
from tests.support.functions.history import BEGIN, build_activations, ingest_rows

DAY = dt.timedelta(days=1)
PAIR = ("guest/victim", "guest/aggressor")
RUNS_PER_DAY = 3_000


def simulate(day):
    """The aggressor picks one of two nodes every ten minutes. From the third day on, it has nodes of its own."""
    rng = np.random.default_rng(day)
    n_victims = RUNS_PER_DAY - 144
    start = np.append(np.sort(rng.uniform(0, 86_400, n_victims)), 600.0 * np.arange(144))
    function = np.repeat([0, 1], [n_victims, 144])
    node = rng.integers(0, 2, RUNS_PER_DAY) + 2 * function * (day >= 2)
    together = node == node[n_victims:][(start // 600).astype(int)]
    duration = np.where(function, 599.0, rng.lognormal(0, 0.15, RUNS_PER_DAY) * (1 + 0.6 * together))
    start += day * 86_400
    rows = build_activations(function, start, start + duration, PAIR, np.full(RUNS_PER_DAY, np.nan))
    columns = {
        "activation_id": [rng.bytes(160).hex() for _ in start],  # Long IDs fill the store with few runs.
        "node": [f"n{number}" for number in node],
        "timeout_ms": [600_000] * RUNS_PER_DAY,
    }
    return pa.table({**rows.to_pydict(), **columns}, rows.schema)


def query(store, sql):
    return store.read(lambda con: con.execute(sql).fetchall())


@pytest.mark.extended
def test_a_week_that_overflows_the_limit_keeps_its_pair_and_its_loss(tmp_path):
    settings = Settings(store=StoreSettings(path=tmp_path / "store.duckdb", max_size="10Mi"))
    store = Store(settings.store.path)
    loss = "SELECT sum(request_s) FROM hourly_loss WHERE cause = 'neighbour'"
    notes = []
    for day in range(7):
        now = BEGIN + (day + 1) * DAY
        ingest_rows(store, "activations", simulate(day), now)
        learn.run_training(settings, "c1", now=lambda now=now: now)
        notes.append(size_limit.enforce_max_size(settings.store, store))
        assert store.read(size_limit.measure_used_bytes) <= 1.1 * 10 * 2**20
        if day == 1:
            lost_s = query(store, loss)
            [warning] = [check for check in check_files(settings, now) if "will fit" in check.said]
            known_at = dt.datetime.now(dt.UTC)

    assert not notes[1] and warning.verdict == "warning"
    assert "expired early" in notes[-1]
    [(first, n_left)] = query(store, 'SELECT min("start"), count(*) FROM activations')
    assert first > BEGIN + 2 * DAY and n_left >= RUNS_PER_DAY
    assert query(store, "SELECT count(*) FROM activation_usage") == [(n_left,)]
    assert query(store, loss)[0] == pytest.approx(lost_s[0], rel=0.02) and lost_s[0][0] > 0
    pairs = load_snapshot(settings.store.snapshot)["pairs"].to_pylist()
    assert [(row["victim"], row["aggressor"]) for row in pairs if row["verdict"] == "found"] == [PAIR]
    first_day = Period(BEGIN, BEGIN + DAY)
    assert store.read(lambda con: arrivals.find_expiry(con, "c1", {"activations": DAY}, first_day, known_at))


def test_activations_that_were_not_learned_from_stay(tmp_path):
    settings = StoreSettings(path=tmp_path / "store.duckdb", max_size="1Mi")
    store = Store(settings.path)
    ingest_rows(store, "activations", simulate(0), BEGIN + DAY)
    assert "still uses" in size_limit.enforce_max_size(settings, store)
    assert query(store, "SELECT count(*) FROM activations") == [(RUNS_PER_DAY,)]


@pytest.mark.parametrize(
    ("text", "size"),
    [("16Gi", 16 * 2**30), ("1.5 GiB", 3 * 2**29), ("500MB", 500_000_000), (4096, 4096), ("80%", 800)],
)
def test_sizes(text, size, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=1_000))
    assert StoreSettings(max_size=text).resolve_max_size() == size


@pytest.mark.parametrize("text", ["much", "0", "-1Gi", "120%", "500m", "", True])
def test_invalid_sizes(text):
    with pytest.raises(ValidationError, match="16Gi"):
        StoreSettings(max_size=text)
