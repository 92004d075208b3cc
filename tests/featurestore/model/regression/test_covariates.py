"""The compiled control columns: the time of day, and what the columns of each kind move."""

import numpy as np

from featurestore.model.regression.covariates_jit import HOUR, SERIES, Runs, in_time, laid_out, spreads
from featurestore.model.regression.normal_equations import square
from tests.support.columns import mixed

N = 400


def test_the_time_of_day_is_a_wave_of_a_day_and_one_of_half_a_day():
    start = np.sort(np.random.default_rng(1).uniform(0, 3 * 86400, N)) + 1.7e9
    none, nothing = np.zeros(N, np.int64), np.zeros(0, np.int64)
    runs = Runs(
        start, none, none, np.zeros(N, bool), nothing, np.zeros((N, 0)), np.zeros(N), np.zeros(0), start, np.zeros(N)
    )

    made = laid_out(runs, 24, 0)

    angle = 2 * np.pi * start / 86400
    expected = np.stack([np.sin(angle), np.cos(angle), np.sin(2 * angle), np.cos(2 * angle)], axis=1)
    assert made.sizes[HOUR] == 4 and made.sizes[SERIES] == 0
    np.testing.assert_allclose(made.columns.dense, expected, atol=1e-6)


def test_each_kind_moves_by_the_spread_of_what_its_columns_come_to():
    draw = np.random.default_rng(2)
    columns, whole = mixed(draw, N, 6, 5)
    own = np.array([0, 0, 1, 1, -1, 1, 1, 2, 2, -1, 2, 3, 1])
    beta = draw.normal(size=len(own))

    found = spreads(square(columns, np.arange(N), np.ones(N)), columns.types, beta, own, 4)

    expected = [np.std(whole[:, own == kind] @ beta[own == kind]) for kind in range(4)]
    np.testing.assert_allclose(found, expected, rtol=1e-9)


def test_times_are_put_in_stable_order_however_far_from_it_they_are():
    for spread in (0, 5, 5_000):
        times = np.round((np.arange(1_000) + np.random.default_rng(0).uniform(0, spread, 1_000)) / 3)
        assert in_time(times).tolist() == sorted(range(1_000), key=times.__getitem__)
