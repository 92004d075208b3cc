"""The cluster load effect comes from the full fit, because one day cannot separate it from the co-runners."""

from dataclasses import replace

import numpy as np
import pytest

from featurestore.functions.features import concurrency
from featurestore.functions.incremental import training_state
from featurestore.functions.incremental.partition_statistics import summarize_victim
from featurestore.functions.incremental.solve import linearize, solve_stats
from featurestore.functions.incremental.statistics_types import SufficientStats
from featurestore.functions.incremental.update import update_stats
from featurestore.functions.regression.victim_fit import fit_victim
from tests.support.concurrency import add_cluster_concurrency, mean_concurrency
from tests.support.victim_designs import make_design

DAY, BASELINE_S, LOAD_EFFECT = 86_400.0, 2.0, 0.06


def make_history(seed, count=160, days=6):
    """Return the design of the whole period and of each day.

    The victim's log duration grows with the cluster load. A harmless co-runner is mostly present when the load is
    high.
    """
    rng = np.random.default_rng(seed)
    start = np.sort(rng.uniform(0, days * DAY, count))
    busy = np.repeat(rng.uniform(0, days * DAY - 3600, 40 * days), 8)
    others = np.where(rng.random(len(busy)) < 0.5, busy, rng.uniform(0, days * DAY, len(busy)))
    all_starts, all_ends = np.concatenate([start, others]), np.concatenate([start + BASELINE_S, others + 3600.0])
    function = np.concatenate([np.zeros(count, np.int64), np.full(len(others), 2)])
    cluster = concurrency.build_integrals(function, all_starts, all_ends, 3)
    load = mean_concurrency(cluster, np.array([3]), start, start + BASELINE_S)[:, 0]
    exposure = np.zeros((count, 3))
    exposure[:, 1] = rng.random(count) < 0.15 + 0.7 * (load > np.median(load))
    times = BASELINE_S * np.exp(LOAD_EFFECT * (load - load.mean()) + rng.normal(0, 0.02, count))
    node = rng.integers(0, 3, count)

    def part(rows):
        return add_cluster_concurrency(
            make_design(times[rows], exposure[rows], start=start[rows], node=node[rows]), cluster
        )

    return part(np.arange(count)), [part(np.flatnonzero(start // DAY == day)) for day in range(days)]


@pytest.mark.parametrize("seed", range(3))
def test_cluster_load_is_not_blamed_on_a_co_runner(seed):
    full_design, days = make_history(seed)
    fit = fit_victim(full_design)
    point, state = linearize(fit), SufficientStats()
    for day in days:
        state = update_stats(state, summarize_victim(day, point), memory=1e12)
    incremental = solve_stats(state, point, 3).to_dense()
    assert abs(incremental.slowdown[1]) < fit.se[1]
    assert abs(incremental.slowdown[1] - fit.slowdown[1]) < 0.5 * fit.se[1]
    assert np.exp(
        fit.cluster_load_effect[0] + fit.cluster_load_effect[1] * (np.sqrt(5) - np.sqrt(4))
    ) == pytest.approx(np.exp(LOAD_EFFECT), abs=0.02)


def test_points_round_trip():
    full_design, _ = make_history(8)
    point = replace(linearize(fit_victim(full_design)), end_corrected=True)
    assert point.cluster_load_effect.any()
    packed = training_state.pack_points({0: point})
    np.testing.assert_array_equal(
        training_state.unpack_points(packed)[0].cluster_load_effect, point.cluster_load_effect
    )
    assert training_state.unpack_points(packed)[0].end_corrected
