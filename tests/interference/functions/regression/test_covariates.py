"""The covariate columns, checked against direct calculations."""

from dataclasses import replace

import numpy as np
import pytest

from interference.functions.regression.covariates import (
    CLUSTER_LOAD,
    NODE_LOAD,
    NODE_SLOWNESS,
    NODE_TYPE,
    PLACEBO,
    TIME_OF_DAY,
    baseline_durations,
    build_covariates,
    covariate_effects,
)
from interference.functions.types import ClusterConcurrency
from tests.support.functions.victim_designs import make_design, random_exposures


def build(design):
    """Return the covariates of all rows, and their matrix as a dense array."""
    covariates = build_covariates(design, np.arange(len(design.start)), np.array([0]), 24)
    return covariates, np.hstack([covariates.matrix.sparse.toarray(), covariates.matrix.dense])


def design_with_load(start, end, node, load, log_duration):
    return replace(make_design(np.exp(log_duration), load[:, None], start=start, node=node), end=end)


def centered(columns):
    return columns - columns.mean(axis=0)


@pytest.fixture
def design():
    """Return a design that has every covariate group."""
    rng, n = np.random.default_rng(2), 400
    return make_design(
        rng.lognormal(size=n),
        random_exposures(rng, n, 1),
        start=np.sort(rng.uniform(0, 3 * 86400, n)) + 1.7e9,
        cold=rng.random(n) < 0.1,
        node=rng.integers(0, 3, n),
        node_type=2 * rng.integers(0, 2, n),
        version=rng.integers(0, 3, n),
        throttled=rng.random(n),
        pressure=rng.random(n),
        concurrency=ClusterConcurrency(rng.uniform(1, 9, n), np.array([0]), rng.random((n, 1))),
    )


def test_time_of_day_has_a_daily_and_a_half_daily_wave(design):
    covariates, matrix = build(design)

    angle = 2 * np.pi * design.start / 86400
    waves = np.column_stack([np.sin(angle), np.cos(angle), np.sin(2 * angle), np.cos(2 * angle)])
    np.testing.assert_allclose(matrix[:, covariates.groups[TIME_OF_DAY]], centered(waves), atol=1e-6)


def test_covariate_effect_is_the_standard_deviation_of_a_groups_contribution(design):
    covariates, matrix = build(design)
    beta = np.random.default_rng(3).normal(size=matrix.shape[1])

    effects = covariate_effects(covariates, beta)

    assert len(covariates.groups) == 13
    assert effects.keys() == covariates.groups.keys() - {NODE_TYPE, PLACEBO}
    for name, effect in effects.items():
        columns = covariates.groups[name]
        assert effect == pytest.approx(np.std(matrix[:, columns] @ beta[columns]), rel=1e-9)


def test_baseline_is_the_mean_prediction_for_a_warm_start_of_the_current_version(design):
    covariates, matrix = build(design)
    beta = np.random.default_rng(4).normal(size=matrix.shape[1])
    first = 2 + 1 + 2  # Skip two node types, the cold start and two older versions.
    mean_effect = np.mean(matrix[:, first:] @ beta[first:])

    baselines = baseline_durations(covariates, beta)

    assert baselines == pytest.approx({0: np.exp(beta[0] + mean_effect), 2: np.exp(beta[1] + mean_effect)})


def test_cluster_load_columns_are_standardised(design):
    covariates, matrix = build(design)
    load, columns = design.concurrency.total, covariates.groups[CLUSTER_LOAD]

    expected = centered(np.column_stack([load, 2 * np.sqrt(load.mean() * load)]) / np.std(load))
    np.testing.assert_allclose(matrix[:, columns], expected, atol=1e-12)


def test_node_load_comes_from_the_previous_and_next_activation_on_the_node():
    rng, n = np.random.default_rng(3), 300
    start, node, load = rng.permutation(n) * 60.0, rng.integers(0, 3, n), rng.uniform(0, 2, n)
    end = start + rng.exponential(90.0, n)
    nearby_load = np.empty(n)
    for row in range(n):
        before = [other for other in range(n) if node[other] == node[row] and end[other] <= start[row]]
        after = [other for other in range(n) if node[other] == node[row] and start[other] >= end[row]]
        adjacent = [max(before, key=lambda other: end[other])] if before else []
        adjacent += [min(after, key=lambda other: start[other])] if after else []
        nearby_load[row] = load[adjacent].mean() if adjacent else load.mean()

    covariates, matrix = build(design_with_load(start, end, node, load, np.zeros(n)))

    assert NODE_SLOWNESS not in covariates.groups
    hinges = np.maximum(nearby_load[:, None] - np.quantile(nearby_load, [0.6, 0.85, 0.95]), 0)
    np.testing.assert_allclose(matrix[:, covariates.groups[NODE_LOAD]], centered(hinges), atol=1e-9)


def test_node_slowness_is_a_decaying_mean_of_non_overlapping_activations():
    """Weights decay in five minutes, the prior counts as six rows, and values are clipped at three deviations."""
    rng, n = np.random.default_rng(4), 200
    start, node = rng.permutation(n) * 60.0, rng.integers(0, 2, n)
    end, log_duration = start + rng.exponential(90.0, n), 200.0 + rng.standard_t(2, n)
    excess = np.clip(centered(log_duration), -3 * log_duration.std(), 3 * log_duration.std())
    slowness = np.empty(n)
    for row in range(n):
        gap = np.maximum(start[row] - end, start - end[row])  # Negative for overlapping activations.
        weight = np.where((node == node[row]) & (gap >= 0), np.exp(-gap / 300.0), 0.0)
        slowness[row] = weight @ excess / (weight.sum() + 6.0)

    covariates, matrix = build(design_with_load(start, end, node, np.ones(n), log_duration))

    assert NODE_LOAD not in covariates.groups
    np.testing.assert_allclose(matrix[:, covariates.groups[NODE_SLOWNESS]], centered(slowness)[:, None], atol=1e-9)


def test_simultaneous_activations_of_zero_length_give_finite_columns():
    time, index = np.full(60, 7.0), np.arange(60)
    _, matrix = build(design_with_load(time, time, index % 3, index % 5 * 1.0, index % 7 * 1.0))
    assert np.isfinite(matrix).all()
