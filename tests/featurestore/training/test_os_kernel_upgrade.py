"""After an OS kernel upgrade, data from the old kernel is discounted exactly once."""

import datetime as dt

import numpy as np
import pyarrow as pa
import pytest

from featurestore.functions.incremental.training_state import PartitionStats, apply_partitions
from featurestore.functions.incremental.update import DEFAULT_MEMORY, STALE_WEIGHT
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from pipeline.records import Batch
from pipeline.schemas import TABLES
from tests.support.checkpoints import learn_settings, recomputation_error, stored_state
from tests.support.history import BEGIN, collected_placements, simulate_history

pytestmark = pytest.mark.slow

HOUR = dt.timedelta(hours=1)


def put(store, name, rows, at):
    schema = TABLES[name]
    batch = Batch(name, rows=rows.select(schema.names).cast(schema), complete=False)
    ingest(store, "c1", batch, collected=at, overlap=dt.timedelta(minutes=10))


def ingest_nodes(store, nodes, kernel, at):
    rows = nodes.drop_columns(["valid_from", "valid_to", "kernel"])
    rows = rows.append_column("at", pa.array([at] * len(rows))).append_column(
        "kernel", pa.array([kernel] * len(rows))
    )
    put(store, "nodes", rows, at)


@pytest.fixture(scope="module")
def upgraded(tmp_path_factory):
    """30 hours of history, the first 12 on kernel 6.1. A full fit runs at hour 26 and an increment at hour 50."""
    directory = tmp_path_factory.mktemp("upgraded")
    place = StoreSettings(path=directory / "history.duckdb")
    settings = Settings(store=place, learn=learn_settings(full_every=dt.timedelta(days=9)))
    store, simulated = Store(place.path), simulate_history(slowdown=0.6, hours=30, an_hour=40)
    put(store, "placements", collected_placements(simulated), BEGIN)
    ingest_nodes(store, simulated.nodes, "6.1.0", BEGIN)
    ingest_nodes(store, simulated.nodes, "6.8.0", BEGIN + 12 * HOUR)
    snapshots = []
    for hour, end in ((26, 26), (50, 30)):
        now = BEGIN + hour * HOUR
        ended = np.array([item < BEGIN + end * HOUR for item in simulated.activations["end"].to_pylist()])
        put(store, "activations", simulated.activations.filter(pa.array(ended)), now - dt.timedelta(seconds=1))
        learn.run_training(settings, "c1", now=lambda now=now: now, store=store)
        snapshots.append(stored_state(store))
    return settings, store, snapshots


def test_old_kernel_data_is_discounted_on_the_first_day_without_it(upgraded):
    _, _, (before, after) = upgraded
    # The second partition is the correction to the full fit.
    assert [partition.running_kernels for partition in before.partitions] == [("6.1.0", "6.8.0"), ()]
    assert [partition.running_kernels for partition in after.partitions] == [("6.1.0", "6.8.0"), (), ("6.8.0",)]
    undiscounted = apply_partitions(
        {},
        [
            PartitionStats(partition.since, partition.until, partition.rows, partition.stats)
            for partition in after.partitions
        ],
        DEFAULT_MEMORY,
    )
    assert all(victim_stats.os_kernels == ("6.1.0", "6.8.0") for victim_stats in before.current.values())
    assert any(
        0.3 < victim_stats.kernel_information[0] / victim_stats.information < 0.7
        for victim_stats in before.current.values()
    )
    for victim, victim_stats in after.current.items():
        undiscounted_stats = undiscounted[victim]
        old = undiscounted_stats.kernel_information[0] / undiscounted_stats.information
        kinds = len(victim_stats.types)
        # Independent calculation: marginalize the baselines by matrix inversion, with and without the discount.
        now, then = (
            np.linalg.inv(np.linalg.inv(item.gram + 1e-9 * np.eye(len(item.gram)))[kinds:, kinds:])
            for item in (victim_stats, undiscounted_stats)
        )
        assert victim_stats.os_kernels == ("6.8.0",)
        assert np.trace(now) / np.trace(then) == pytest.approx(1 - old + old * STALE_WEIGHT, rel=1e-6)


def test_state_with_kernels_verifies(upgraded):
    settings, store, _ = upgraded
    assert recomputation_error(settings, store) <= 1e-9


def test_full_fit_across_the_upgrade_stores_no_correction(upgraded):
    """The full fit pools both kernels, so it must not correct the discounted statistics."""
    settings, store, (_, after) = upgraded
    learn.run_training(settings, "c1", now=lambda: BEGIN + 51 * HOUR, store=store, full=True)
    stored = stored_state(store)
    assert stored.header.model != after.header.model
    assert [partition.running_kernels for partition in stored.partitions] == [("6.1.0", "6.8.0"), ("6.8.0",)]
    assert all(victim_stats.os_kernels == ("6.8.0",) for victim_stats in stored.current.values())
    assert recomputation_error(settings, store) <= 1e-9
