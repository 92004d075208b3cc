"""Designs come with the concurrency of the cluster; a fit by it is the fit by what is looked up."""

from dataclasses import replace

import numpy as np
import pytest

from featurestore.engines.base import TrainingData, TrainingOptions, prepare_data
from featurestore.features import design_matrix
from featurestore.features.concurrency import build_integrals
from featurestore.model.regression.victim import fit_victim
from tests.support.concurrency import add_cluster_concurrency, mean_concurrency
from tests.support.history import BEGIN_US, simulate_history

LEAST = TrainingOptions().estimation.column_overlaps


@pytest.fixture(scope="module")
def runs():
    given = simulate_history(slowdown=0.6)
    tables = (given.activations, given.placements, given.nodes, given.usage, given.declared, given.workflows)
    return prepare_data(
        TrainingData(*tables, BEGIN_US, BEGIN_US + given.hours * 3_600_000_000), TrainingOptions()
    ).without_holdout.runs


@pytest.mark.parametrize("values", [1, 10**9])  # each victim in a sweep of its own, and all in one
def test_concurrencies_are_those_that_are_looked_up(runs, monkeypatch, values):
    monkeypatch.setattr(design_matrix, "_BATCH_VALUES", values)
    monkeypatch.setattr(design_matrix, "_BATCH_VALUES_PER_ACTIVATION", 0)
    known = build_integrals(runs.function.astype(np.int64), runs.start / 1e6, runs.end / 1e6, len(runs.functions))
    told = 0
    for each, _ in design_matrix.iter_designs(runs, design_matrix.compute_exposure(runs), LEAST):
        around = each.around
        everywhere = mean_concurrency(known, np.array([known.functions]), each.start, each.end)[:, 0]
        np.testing.assert_allclose(around.total, everywhere, atol=1e-6)
        np.testing.assert_allclose(
            around.per_function, mean_concurrency(known, around.columns, each.start, each.end), atol=1e-6
        )
        one, other = fit_victim(each), fit_victim(add_cluster_concurrency(replace(each, around=None), known))
        for name in ("slowdown", "se", "placebo", "placebo_se"):
            np.testing.assert_allclose(getattr(one, name), getattr(other, name), rtol=1e-9, atol=1e-9)
        told += not one.reason
    assert told > 1
