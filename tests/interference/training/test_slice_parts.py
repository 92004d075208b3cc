"""An hour with more activations than ``learn.activations``, which is fitted in parts."""

import datetime as dt
from dataclasses import replace
from itertools import pairwise
from unittest.mock import Mock

import numpy as np
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.reads.training_data import Histogram
from interference.functions.pooling import FunctionEvidence, add_functions
from interference.functions.regression import row_sampling
from interference.functions.types import EstimatorOptions
from interference.registry.slices import Slice
from interference.registry.snapshot_file import load_snapshot
from interference.training.engines import local
from interference.training.engines.base import SliceSummary
from interference.training.engines.cluster_traits import ClusterTraits
from interference.training.engines.slice_pooling import pool_parts
from interference.training.slice_parts import cut_parts
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history import learn
from tests.support.functions.busy_hour import PAIR, build_rows, simulate_busy_hour
from tests.support.functions.history import BEGIN, ingest_rows

SECOND = 1_000_000
HOUR = 3600 * SECOND
LIMIT = 3_000


@pytest.mark.parametrize("seed", range(20))
def test_parts_cover_their_slice_within_the_limit_and_new_seconds_change_only_the_last_ones(seed):
    rng = np.random.default_rng(seed)
    start = np.sort(rng.choice(np.arange(-600, 3600), 2_000, replace=False)) * SECOND
    rows = np.minimum(rng.geometric(0.1, 2_000) ** rng.integers(1, 3), LIMIT)
    seconds = Histogram(start, rows, start + rng.integers(0, 300, 2_000) * SECOND)
    whole = Slice(0, HOUR, -HOUR, 2 * HOUR, 0)
    parts = list(cut_parts(seconds, whole, LIMIT))
    assert (parts[0].since, parts[-1].until) == (0, HOUR)
    assert all(first.until == second.since for first, second in pairwise(parts))
    for part in parts:
        assert part.read_since <= part.since < part.until <= part.read_until
        assert part.rows == rows[(start >= part.read_since) & (start < part.read_until)].sum() <= LIMIT
    earlier = Histogram(start[:1_500], rows[:1_500], seconds.last_end[:1_500])
    closed = [part for part in cut_parts(earlier, whole, LIMIT) if part.read_until < earlier.start[-1]]
    assert closed and closed == parts[: len(closed)]


class Installation:
    def __init__(self, path, limit):
        self.settings = Settings(store=StoreSettings(path=path), learn=LearnSettings(activations=limit))
        self.store = Store(path)

    def learn(self, minute, rows=None):
        now = BEGIN + dt.timedelta(minutes=minute)
        if rows is not None:
            ingest_rows(self.store, "activations", rows, now)
        return learn.run_training(self.settings, "c1", now=lambda: now, engine=local.LocalEngine(processes=False))

    def read_pair(self):
        pairs = load_snapshot(self.settings.store.snapshot)["pairs"].to_pylist()
        return next(row for row in pairs if (row["victim"], row["aggressor"]) == PAIR)

    def query(self, sql):
        return [value for (value,) in self.store.read(lambda con: con.execute(sql).fetchall())]


@pytest.fixture
def fitted(monkeypatch):
    """The start and the number of activations of each fit."""
    calls = []
    fit_slice = local.fit_slice

    def record(data, *arguments):
        calls.append((data.since, len(data.activations)))
        return fit_slice(data, *arguments)

    monkeypatch.setattr(local, "fit_slice", record)
    return calls


@pytest.mark.extended
def test_a_busy_hour_gives_the_result_of_one_fit_and_later_trainings_fit_only_what_is_new(
    tmp_path, fitted, monkeypatch
):
    rows, start = simulate_busy_hour()
    busy = Installation(tmp_path / "busy.duckdb", LIMIT)
    busy.learn(45, rows.filter(start < 2_700))
    first_fits = fitted.copy()
    earlier = busy.read_pair()

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("interference.registry.slices.save_slice", Mock(side_effect=KeyboardInterrupt))
        busy.learn(60, rows.filter(start >= 2_700))
    assert busy.read_pair() == earlier
    n_fits = len(fitted)
    report = busy.learn(60)
    assert len(fitted) == n_fits, "the interrupted training has saved its fits"
    assert min(since for since, _ in fitted[len(first_fits) :]) >= first_fits[-2][0] > first_fits[0][0]
    assert max(n_rows for _, n_rows in fitted) <= LIMIT

    whole = Installation(tmp_path / "whole.duckdb", 10 * LIMIT)
    whole.learn(60, rows)
    assert report.activations == len(rows) == busy.query("SELECT count(*) FROM activation_usage")[0]
    pair = busy.read_pair()
    assert pair["verdict"] == "found" and pair["low"] <= 0.6 <= pair["high"]
    assert pair["activations"] == whole.read_pair()["activations"]
    newest = "model = (SELECT max(model) FROM models)"
    for sql, tolerance in {
        f"SELECT running FROM concurrency WHERE {newest} ORDER BY node, function": 0.01,
        f"SELECT p50_ms FROM function_profiles WHERE {newest} AND node_type = '' ORDER BY function": 0.05,
        "SELECT sum(request_s) FROM hourly_loss WHERE cause = 'neighbour'": 0.05,
        "SELECT sum(requests) FROM hourly_loss WHERE cause = 'traffic'": 0,
    }.items():
        assert busy.query(sql) == pytest.approx(whole.query(sql), rel=tolerance)


@pytest.mark.slow
def test_what_exceeds_the_limit_within_one_second_is_left_out_and_reported(tmp_path, fitted):
    start = np.linspace(0, 0.9, LIMIT + 500)
    rows = build_rows(np.arange(len(start)) % 2, start, start + 0.01, np.zeros(len(start), int))
    report = Installation(tmp_path / "store.duckdb", LIMIT).learn(5, rows)
    assert [n_rows for _, n_rows in fitted] == [LIMIT]
    assert "500 activations were left out" in report.message


@pytest.mark.extended
def test_a_frequent_victim_keeps_its_few_overlaps_with_a_rare_aggressor(tmp_path, monkeypatch):
    monkeypatch.setattr(row_sampling, "_EVEN_ROWS", 50)
    monkeypatch.setattr(row_sampling, "_RARE_ROWS", 50)
    monkeypatch.setattr(row_sampling, "MAX_ROWS", 100)
    rng = np.random.default_rng(1)
    start = 0.5 * np.arange(6_000)
    node = np.arange(6_000) % 2
    met = rng.choice(np.arange(1, 6_000), 60, replace=False)
    duration = rng.lognormal(-2, 0.1, 6_000)
    duration[met] *= 1.6
    function = np.repeat([0, 1], [6_000, 60])
    ends = np.append(start + duration, start[met] + 0.4)
    rows = build_rows(function, np.append(start, start[met] - 0.3), ends, np.append(node, node[met]))
    busy = Installation(tmp_path / "store.duckdb", LIMIT)
    busy.learn(60, rows)
    assert busy.read_pair()["status"] == "observed"
    assert busy.read_pair()["slowdown"] == pytest.approx(0.6, abs=0.1)


@pytest.mark.extended
def test_a_victim_on_many_nodes_is_sampled_on_that_of_its_aggressor(tmp_path, monkeypatch):
    monkeypatch.setattr(row_sampling, "_EVEN_ROWS", 200)
    monkeypatch.setattr(row_sampling, "_RARE_ROWS", 0)
    monkeypatch.setattr(row_sampling, "MAX_ROWS", 200)
    monkeypatch.setattr(row_sampling, "_MAX_NODES", 3)
    rng = np.random.default_rng(2)
    start = 0.5 * np.arange(6_000)
    node = np.arange(6_000) % 12
    met = rng.choice(np.flatnonzero(node == 9), 200, replace=False)
    duration = rng.lognormal(-2, 0.1, 6_000)
    duration[met] *= 1.6
    function = np.repeat([0, 1], [6_000, 200])
    ends = np.append(start + duration, start[met] + 0.4)
    rows = build_rows(function, np.append(start, start[met] - 0.3), ends, np.append(node, node[met]))
    busy = Installation(tmp_path / "store.duckdb", LIMIT)
    busy.learn(60, rows)
    assert busy.read_pair()["slowdown"] == pytest.approx(0.6, abs=0.1)


@pytest.mark.parametrize(("n_related", "runs", "is_related"), [(1, 100, False), (3, 100, True), (1, 5, True)])
def test_timing_must_relate_two_functions_in_most_parts_that_can_show_it(n_related, runs, is_related):
    evidence = add_functions(FunctionEvidence(), PAIR)
    evidence = replace(evidence, fits=[replace(fit, rows=runs) for fit in evidence.fits])
    traits = [ClusterTraits(related=frozenset([PAIR] if index < n_related else [])) for index in range(4)]
    pooled = pool_parts([SliceSummary(evidence=evidence, traits=each) for each in traits], EstimatorOptions())
    assert (PAIR in pooled.traits.related) == is_related
