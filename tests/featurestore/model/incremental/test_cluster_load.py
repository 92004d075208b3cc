"""What the load of the cluster did is known from the full fit: a day alone is too short to tell it from company."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from featurestore.features import concurrency
from featurestore.model.incremental import checkpoint
from featurestore.model.incremental.solve import linearize, solve_stats
from featurestore.model.incremental.statistics import SufficientStats
from featurestore.model.incremental.summarize import summarize_partition
from featurestore.model.incremental.update import update_stats
from featurestore.model.regression import covariates
from featurestore.model.regression.normal_equations import product
from featurestore.model.regression.victim import fit_victim
from featurestore.model.types import EstimatorOptions
from tests.support.concurrency import add_cluster_concurrency, mean_concurrency
from tests.support.victim_designs import make_design

DAY, BASE, EACH = 86_400.0, 2.0, 0.06


def crowded(seed, runs=160, days=6):
    """A victim whose time grows by EACH (log) for one more activation anywhere, beside a harmless neighbour that is
    there when much else runs: the design of all days, and that of each."""
    draw = np.random.default_rng(seed)
    start = np.sort(draw.uniform(0, days * DAY, runs))
    busy = np.repeat(draw.uniform(0, days * DAY - 3600, 40 * days), 8)
    others = np.where(draw.random(len(busy)) < 0.5, busy, draw.uniform(0, days * DAY, len(busy)))
    began, ended = np.concatenate([start, others]), np.concatenate([start + BASE, others + 3600.0])
    function = np.concatenate([np.zeros(runs, np.int64), np.full(len(others), 2)])
    everywhere = concurrency.build_integrals(function, began, ended, 3)
    load = mean_concurrency(everywhere, np.array([3]), start, start + BASE)[:, 0]
    exposure = np.zeros((runs, 3))
    exposure[:, 1] = draw.random(runs) < 0.15 + 0.7 * (load > np.median(load))
    times = BASE * np.exp(EACH * (load - load.mean()) + draw.normal(0, 0.02, runs))
    node = draw.integers(0, 3, runs)

    def part(rows):
        return add_cluster_concurrency(
            make_design(times[rows], exposure[rows], start=start[rows], node=node[rows]), everywhere
        )

    return part(np.arange(runs)), [part(np.flatnonzero(start // DAY == day)) for day in range(days)]


@pytest.mark.parametrize("seed", range(3))
def test_the_days_do_not_put_the_load_of_the_cluster_down_to_who_runs_beside(seed):
    """A neighbour that does nothing is found to do nothing, within a standard error, and near the one-shot fit."""
    whole, days = crowded(seed)
    fit = fit_victim(whole)
    point, state = linearize(fit), SufficientStats()
    for day in days:
        state = update_stats(state, summarize_partition(day, point), memory=1e12)
    told = solve_stats(state, point, 3).to_dense()
    assert abs(told.slowdown[1]) < fit.se[1]
    assert abs(told.slowdown[1] - fit.slowdown[1]) < 0.5 * fit.se[1]
    assert np.exp(
        fit.cluster_load_effect[0] + fit.cluster_load_effect[1] * (np.sqrt(5) - np.sqrt(4))
    ) == pytest.approx(np.exp(EACH), abs=0.02)


def test_what_the_load_did_is_what_its_controls_did():
    """In numbers that hold for runs of any day: by load and its root, each as wide as the other, less their means."""
    whole, _ = crowded(7)
    rows = np.arange(len(whole.execution))
    known = covariates.build(whole, rows, np.ones(len(rows)), np.array([1]), EstimatorOptions())
    beta = np.random.default_rng(7).normal(size=len(known.name))
    own = [at for at, name in enumerate(known.name) if name == "load of the cluster"]
    assert len(own) == 2
    found = covariates.crowded(known, covariates.crowd(known, beta))
    load = whole.around.everywhere
    both = np.stack([load, 2 * np.sqrt(load.mean() * load)], axis=1) / np.std(load)
    both -= both.mean(axis=0)
    np.testing.assert_allclose(found, both @ beta[own], atol=1e-12)
    # The columns of the fit are these in single precision.
    alone = np.where(np.isin(np.arange(len(beta)), own), beta, 0.0)
    kept = both.astype(np.float32).astype(np.float64)
    assert np.abs(product(known.columns, alone) - kept @ beta[own]).max() < 4 * np.abs(both).max() * 2.0**-24
    alone = covariates.build(replace(whole, around=None), rows, np.ones(len(rows)), np.array([1]), EstimatorOptions())
    assert not covariates.crowd(alone, beta[: len(alone.name)]).any()
    assert not covariates.crowded(alone, np.ones(3)).any()


def test_points_are_packed_with_what_the_load_and_the_ends_did_and_read_where_they_were_packed_without():
    whole, _ = crowded(8)
    point = replace(linearize(fit_victim(whole)), ends=True)
    assert point.crowd.any()
    packed = checkpoint.pack_points({0: point})
    np.testing.assert_array_equal(checkpoint.unpack_points(packed)[0].crowd, point.crowd)
    assert checkpoint.unpack_points(packed)[0].ends
    before = pa.ipc.open_stream(packed[0]).read_all().drop_columns(["crowd", "ends"])
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, before.schema) as writer:
        writer.write_table(before)
    old = checkpoint.unpack_points([sink.getvalue().to_pybytes()])[0]
    np.testing.assert_array_equal(old.crowd, np.zeros(3))
    assert not old.ends
    np.testing.assert_array_equal(old.base, point.base)
