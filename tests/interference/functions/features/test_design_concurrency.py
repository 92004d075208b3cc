"""Test that design matrices carry the same cluster-wide concurrency as the reference implementation."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from featurestore.features.exposure import to_matrix
from interference.functions.features import design_matrix
from interference.functions.regression.victim_fit import fit_victim
from interference.functions.types import EstimatorOptions
from interference.training.engines.base import TrainingData, TrainingOptions
from interference.training.engines.slice_fit import prepare_data
from tests.support.functions.concurrency import add_cluster_concurrency, build_integrals, mean_concurrency
from tests.support.functions.history import BEGIN_US, simulate_history

ALL_PLACEBOS = EstimatorOptions(column_overlaps=0.0, placebo_overlaps=0.0)


@pytest.fixture(scope="module")
def runs():
    history = simulate_history(slowdown=0.6)
    tables = (
        history.activations,
        history.placements,
        history.nodes,
        history.usage,
    )
    return prepare_data(
        TrainingData(*tables, BEGIN_US, BEGIN_US + history.hours * 3_600_000_000), TrainingOptions()
    ).activations


@pytest.mark.slow
def test_concurrency_matches_the_reference(runs):
    integrals = build_integrals(
        runs.function.astype(np.int64), runs.without_startups().start / 1e6, runs.end / 1e6, len(runs.functions)
    )
    n_fitted = 0
    for design in design_matrix.iter_designs(runs, design_matrix.compute_exposure(runs), ALL_PLACEBOS):
        concurrency = design.concurrency
        total = mean_concurrency(integrals, np.array([integrals.functions]), design.start, design.end)[:, 0]
        np.testing.assert_allclose(concurrency.total, total, atol=1e-6)
        np.testing.assert_allclose(
            concurrency.per_function,
            mean_concurrency(integrals, concurrency.columns, design.start, design.end),
            atol=1e-6,
        )
        fit, reference = (
            fit_victim(design),
            fit_victim(add_cluster_concurrency(replace(design, concurrency=None), integrals)),
        )
        for name in ("slowdown", "se", "placebo", "placebo_se"):
            np.testing.assert_allclose(getattr(fit, name), getattr(reference, name), rtol=1e-9, atol=1e-9)
        n_fitted += not fit.reason
    assert n_fitted > 1


@pytest.mark.slow
def test_a_rare_co_runner_gets_a_slowdown_but_no_placebo(runs):
    exposure = design_matrix.compute_exposure(runs)
    design = next(design_matrix.iter_designs(runs, exposure, ALL_PLACEBOS))
    full = fit_victim(design)
    rarest, *others = full.columns[np.argsort(full.effective_overlaps[full.columns])]
    in_cluster = full.effective_overlaps[rarest] * len(set(design.node))
    options = EstimatorOptions(placebo_overlaps=in_cluster + 1e-6)
    fit = fit_victim(next(design_matrix.iter_designs(runs, exposure, options)))
    assert others and np.isfinite(full.placebo[rarest]) and np.isnan(fit.placebo[rarest])
    assert np.all(np.abs(fit.placebo - full.placebo)[others] < 0.2 * full.placebo_se[others])
    assert np.all(np.abs(fit.slowdown - full.slowdown)[full.columns] < 0.2 * full.se[full.columns])


@pytest.mark.slow
def test_exposure_pairs_all_draws_of_different_functions_but_equal_draws_of_one(runs):
    """Three activations run at the same time. The first two belong to one function and never share a node."""
    draws = np.array([[0, 0, 0, 1], [1, 1, 1, 0], [0, 0, 1, 0]], np.int32)
    activations = replace(
        runs.take(np.arange(3)),
        function=np.array([0, 0, 1], np.int32),
        start=np.zeros(3, np.int64),
        ready=None,
        end=np.full(3, 1000),
        node=draws[:, 0],
        node_draws=draws,
        node_type_draws=np.zeros_like(draws),
    )
    exposure = to_matrix(design_matrix.compute_exposure(activations), (3, 2)).toarray().real
    np.testing.assert_allclose(exposure, [[0, 9 / 16 + 1 / 16], [0, 3 / 16 + 3 / 16], [1, 0]])


@pytest.mark.parametrize("draws", [None, np.zeros((2, 4), np.int32)])
def test_a_drain_is_exposed_to_a_function_but_is_no_load_for_it(runs, draws):
    activations = replace(
        runs.take(np.arange(2)),
        functions=pa.array(["guest/resize", "regions:shop/job/0"]),
        function=np.array([0, 1], np.int32),
        start=np.zeros(2, np.int64),
        ready=None,
        end=np.full(2, 1000),
        node=np.zeros(2, np.int32),
        node_draws=draws,
        node_type_draws=draws,
    )
    exposure = design_matrix.compute_exposure(activations)
    np.testing.assert_allclose(to_matrix(exposure, (2, 2)).toarray().real, [[0, 0], [1, 0]])
    design = next(design_matrix.iter_designs(activations, exposure, ALL_PLACEBOS))
    np.testing.assert_allclose(design.concurrency.total, [1])
