"""Training in slices on a real store: what is fitted again, and what is remembered."""

import datetime as dt
import time
from dataclasses import dataclass, field
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from featurestore.store.engine.database import Store
from interference.functions.features.saturation import NodeCapacity
from interference.registry import slices
from interference.registry.snapshot_file import load_snapshot
from interference.training import function_training
from interference.training.engines import cluster_traits, slice_fit
from interference.training.engines.local import LocalEngine
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history import findings_update, housekeeping, importing, learn
from tests.support.functions.history import BEGIN, BEGIN_US, build_activations, ingest_rows

pytestmark = pytest.mark.slow

DAY = dt.timedelta(days=1)
PAIR = ("guest/victim", "guest/aggressor")


def simulate(days, slowdown=0.6, *, apart=False):
    """The aggressor runs all the time. Every ten minutes it picks one of two nodes: the victim's, unless `apart`."""
    tables = []
    for day in days:
        rng = np.random.default_rng(day)
        start = np.append(np.sort(rng.uniform(0, 86_400, 560)), 600.0 * np.arange(144))
        node, function = rng.integers(0, 2, len(start)), np.repeat([0, 1], [560, 144])
        node[560:] += 2 * apart
        together = node == node[560:][(start // 600).astype(int)]
        duration = np.where(function, 599.0, rng.lognormal(0, 0.15, len(start)) * (1 + slowdown * together))
        start += day * 86_400
        rows = build_activations(function, start, start + duration, PAIR, np.full(len(start), np.nan))
        columns = {
            "activation_id": [f"{day}-{row}" for row in range(len(rows))],
            "node": [f"n{number}" for number in node],
            "timeout_ms": [600_000] * len(rows),
        }
        tables.append(pa.table({**rows.to_pydict(), **columns}, rows.schema))
    return pa.concat_tables(tables)


@dataclass
class Installation:
    """A store, and an engine that records the first day of each slice that it fits."""

    settings: Settings
    fitted: list[int] = field(default_factory=list)
    crash_after: int | None = None

    @property
    def store(self):
        return Store(self.settings.store.path)

    def fit_slices(self, store, cluster, parts, options, progress):
        for part, fit in zip(parts, LocalEngine().fit_slices(store, cluster, parts, options, progress), strict=True):
            if len(self.fitted) == self.crash_after:
                raise KeyboardInterrupt
            self.fitted.append((part.since - BEGIN_US) // 86_400_000_000)
            yield fit

    def learn(self, day, rows=None, **options):
        """Ingest rows and train on a day, and return the pair table."""
        now, self.fitted = BEGIN + day * DAY, []
        if rows is not None:
            ingest_rows(self.store, "activations", rows, now)
        self.report = learn.run_training(self.settings, "c1", now=lambda: now, engine=self, **options)
        pairs = load_snapshot(self.settings.store.snapshot)["pairs"].to_pylist()
        return {(row["victim"], row["aggressor"]): row for row in pairs}

    def count_slices(self):
        listed = self.store.read(slices.list_referenced_files)
        assert listed == {path.name for path in self.store.slice_directory.glob("*.slice")}
        return len(listed)


@pytest.fixture
def installation(tmp_path):
    return Installation(Settings(store=StoreSettings(path=tmp_path / "history.duckdb")))


@pytest.fixture(scope="module")
def fresh(tmp_path_factory):
    """The pairs from a single run on eleven days."""
    path = tmp_path_factory.mktemp("fresh") / "history.duckdb"
    installation = Installation(Settings(store=StoreSettings(path=path)))
    pairs = installation.learn(11, simulate(range(11)))
    assert installation.fitted == [0, 3, 6, 9] and installation.report.training_rows == len(simulate(range(11)))
    assert pairs[PAIR]["low"] <= 0.6 <= pairs[PAIR]["high"]
    return pairs


def record_calls(monkeypatch, module, name):
    """Return a list that receives the positional arguments of each call of a function."""
    calls = []
    function = getattr(module, name)

    def record(*args, **keywords):
        calls.append(args)
        return function(*args, **keywords)

    monkeypatch.setattr(module, name, record)
    return calls


@pytest.mark.extended
def test_new_data_refits_and_pools_only_the_open_slice(installation, fresh, monkeypatch):
    installation.learn(10, simulate(range(10)))
    loaded = record_calls(monkeypatch, slices, "load_slice")
    assert installation.learn(11, simulate([10])) == fresh
    assert {part.since for _, part, _ in loaded} == {BEGIN_US + 9 * DAY // dt.timedelta(microseconds=1)}
    assert installation.fitted == [9] and installation.count_slices() == 4
    installation.learn(11.001)
    assert not installation.fitted and not installation.report.changed


@pytest.mark.extended
def test_late_data_refits_the_slices_that_read_it(installation, fresh):
    rows = simulate(range(11))
    installation.learn(11, pa.concat_tables([rows[:700], rows[703:]]))
    assert installation.learn(11.001, rows[700:703]) == fresh
    assert installation.fitted == [0, 3]


@pytest.mark.extended
def test_late_data_for_a_final_slice_is_reported(installation, monkeypatch):
    monkeypatch.setattr(function_training, "MAX_SLICES", 2)
    rows = simulate(range(11))
    before = installation.learn(11, rows[3:])
    assert installation.learn(11.001, rows[:3]) == before
    assert "; 3 late activations" in installation.report.message


@pytest.mark.extended
def test_changed_settings_leave_no_trace(installation, fresh):
    default = installation.settings
    installation.settings = Settings(store=default.store, learn=LearnSettings(activations=1_500))
    installation.learn(11, simulate(range(11)))
    installation.settings = default
    assert installation.learn(11.001) == fresh and installation.fitted == [0, 3, 6, 9]


@pytest.mark.extended
def test_a_run_continues_after_a_crash_between_two_slices(installation, fresh):
    installation.crash_after = 2
    with pytest.raises(KeyboardInterrupt):
        installation.learn(11, simulate(range(11)))
    installation.crash_after = None
    assert installation.learn(11) == fresh and installation.fitted == [6, 9]


@pytest.mark.extended
def test_a_clock_that_jumps_leaves_no_trace(installation, fresh):
    installation.learn(400, simulate(range(11)))
    installation.learn(4)
    assert installation.count_slices() == 2
    assert installation.learn(11) == fresh


@pytest.mark.extended
def test_a_slice_with_three_rows_changes_no_estimate(installation, fresh):
    pair = installation.learn(25, pa.concat_tables([simulate(range(11)), simulate([24])[:3]]))[PAIR]
    assert installation.fitted[-1] == 24
    assert (pair["low"], pair["high"]) == pytest.approx((fresh[PAIR]["low"], fresh[PAIR]["high"]))


@pytest.mark.extended
def test_merging_the_oldest_slices_keeps_the_estimates(installation, fresh, monkeypatch):
    monkeypatch.setattr(function_training, "MAX_SLICES", 2)
    assert installation.learn(11, simulate(range(11))) == fresh
    assert installation.count_slices() == 2
    assert installation.learn(11.001, full=True) == fresh and installation.fitted == [9]


@pytest.mark.extended
def test_the_counts_and_profiles_forget_merged_slices(installation, monkeypatch):
    monkeypatch.setattr(function_training, "MAX_SLICES", 3)
    installation.learn(7, simulate(range(7)))
    installation.learn(10, simulate(range(7, 10)))
    assert installation.report.activations == len(simulate(range(6, 10)))


@pytest.mark.extended
def test_a_pair_is_remembered_with_its_age_after_60_days_apart(installation):
    before = installation.learn(2, simulate(range(2)))[PAIR]
    for day in (32, 62):
        installation.learn(day, simulate(range(day - 4, day), apart=True))
        housekeeping.apply_retention(installation.settings, installation.store, BEGIN + (day + 1) * DAY)
    after = installation.learn(63, full=True)[PAIR]
    assert installation.fitted == [58, 61] and installation.count_slices() == 3
    assert after["status"] == "observed" and after["probability"] > 0.99
    assert after["slowdown"] == pytest.approx(before["slowdown"], abs=0.02)
    assert after["period_end"] == before["period_end"]


@pytest.mark.extended
@pytest.mark.parametrize("fixed_on", [6, 8])
def test_an_aggressor_that_has_become_harmless_is_cleared_within_three_days(installation, fixed_on):
    assert installation.learn(fixed_on, simulate(range(fixed_on)))[PAIR]["probability"] > 0.99
    assert installation.learn(fixed_on + 3, simulate(range(fixed_on, fixed_on + 3), 0.0))[PAIR]["probability"] < 0.1


@pytest.mark.extended
@pytest.mark.parametrize(("response", "verdict"), [(0.4, "found"), (0.75, "suspected")])
def test_pairs_are_only_suspected_if_the_nodes_may_be_full(installation, monkeypatch, response, verdict):
    capacity = NodeCapacity(np.ones(2), np.full(2, 4.0), response)
    monkeypatch.setattr(cluster_traits, "fit_capacity", lambda *args: capacity)
    assert installation.learn(5, simulate(range(5)))[PAIR]["verdict"] == verdict


@pytest.mark.extended
def test_purge_deletes_the_slices(installation):
    installation.learn(1, simulate([0]), deadline=time.monotonic())
    installation.learn(1, deadline=time.monotonic())
    installation.learn(2, simulate([1]), deadline=time.monotonic())
    assert installation.count_slices() == 1 and list(installation.store.slice_directory.glob("*.checkpoint"))
    importing.purge_cluster(installation.settings, "c1", now=lambda: BEGIN + DAY)
    assert installation.count_slices() == 0
    assert not list(installation.store.slice_directory.glob("*.checkpoint"))


def between(rows, first_hour, last_hour):
    hour = (rows["start"].cast(pa.int64()).to_numpy() - BEGIN_US) / 3.6e9
    return rows.filter((hour >= first_hour) & (hour < last_hour))


@pytest.mark.extended
def test_a_small_addition_waits_for_an_hour_but_refreshes_the_concurrency(installation):
    rows = simulate([0])
    before = installation.learn(20 / 24, between(rows, 0, 20))
    model = installation.report.model
    added = between(rows, 20, 20.5)
    added = added.set_column(added.schema.get_field_index("node"), "node", pa.array(["new"] * len(added)))
    assert installation.learn(20.5 / 24, added.cast(rows.schema)) == before
    snapshot = load_snapshot(installation.settings.store.snapshot)
    assert not installation.fitted and f"{len(added)} new activations" in installation.report.message
    assert snapshot.created == BEGIN + 20.5 / 24 * DAY
    assert "new" in snapshot["concurrency"]["node"].to_pylist()
    assert snapshot.models == {"c1": model} and not installation.report.changed

    installation.learn(21.1 / 24)
    assert installation.fitted == [0] and installation.report.activations == len(between(rows, 0, 20.5))


@pytest.mark.extended
def test_a_postponed_fit_is_assessed_only_if_the_last_assessment_was_interrupted(installation, monkeypatch):
    rows = simulate([0])
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(findings_update, "assess", Mock(side_effect=KeyboardInterrupt))
        installation.learn(20 / 24, between(rows, 0, 20))
    assessments = record_calls(monkeypatch, findings_update, "assess")
    for hour in (20.25, 20.5):
        installation.learn(hour / 24, between(rows, hour - 0.25, hour))
        assert not installation.fitted and len(assessments) == 1
        assert len(load_snapshot(installation.settings.store.snapshot)["plans"]) == 1


@pytest.mark.extended
@pytest.mark.parametrize(("first_hours", "limit"), [(4, 1_000_000), (20, 900_000)])
def test_growth_by_a_tenth_or_a_new_setting_is_not_postponed(installation, first_hours, limit):
    rows = simulate([0])
    installation.learn(first_hours / 24, between(rows, 0, first_hours))
    installation.settings = Settings(store=installation.settings.store, learn=LearnSettings(activations=limit))
    installation.learn((first_hours + 0.8) / 24, between(rows, first_hours, first_hours + 0.8))
    assert installation.fitted == [0]


@pytest.mark.extended
def test_runs_that_are_out_of_time_fit_each_victim_once_and_keep_the_last_model(installation, fresh, monkeypatch):
    before = installation.learn(6, simulate(range(6)))
    fits = record_calls(monkeypatch, slice_fit, "fit_sparse")
    monkeypatch.setattr(slice_fit, "map_ordered", lambda task, designs, *args, **keywords: map(task, designs))
    assert installation.learn(11, simulate(range(6, 11)), deadline=time.monotonic()) == before
    [health] = (
        load_snapshot(installation.settings.store.snapshot)["health"]
        .filter(pc.field("source") == "learn")
        .to_pylist()
    )
    assert installation.report.behind and health["reason"] == "out_of_time"
    for _ in range(6):
        pairs = installation.learn(11, deadline=time.monotonic())
    assert pairs == fresh and not installation.report.behind
    assert len(fits) == 3 * 2  # The second slice has new context, and two slices are new.


@pytest.mark.extended
def test_a_slice_that_grows_between_runs_is_finished(installation):
    rows = simulate([0])
    installation.learn(10 / 24, between(rows, 0, 10), deadline=time.monotonic())
    assert installation.report.behind and "ran out of time" in installation.report.message
    for hour in (11, 12):
        installation.learn(hour / 24, between(rows, hour - 1, hour), deadline=time.monotonic())
    assert not installation.report.behind
    assert installation.report.activations == len(between(rows, 0, 10 - 5 / 60))


@pytest.mark.extended
def test_a_damaged_checkpoint_is_computed_again(installation, fresh):
    installation.learn(10, simulate(range(10)))
    for path in installation.store.slice_directory.glob("*.checkpoint"):
        path.write_bytes(path.read_bytes()[:-9])
    assert installation.learn(11, simulate([10])) == fresh
