"""A partition's statistics, checked against a dense regression with numerical derivatives."""

import numpy as np
import pytest

from featurestore.functions.incremental.partition_statistics import count_unknown_node_types, summarize_victim
from featurestore.functions.incremental.statistics_types import LinearizationPoint
from featurestore.functions.regression.covariates import CLUSTER_LOAD, PLACEBO, PRIOR_SD, TREND, build_covariates
from featurestore.functions.types import ClusterConcurrency
from tests.support.victim_designs import make_design, slowdown_factor

N, M, N_TYPES, NOISE = 150, 4, 2, 0.6


def numerical_jacobian(exposure, slowdown, step=1e-6):
    """Differentiate the log duration factor with respect to the slowdowns."""
    ratios = [
        slowdown_factor(exposure, slowdown + shift) / slowdown_factor(exposure, slowdown - shift)
        for shift in step * np.eye(M)
    ]
    return np.log(np.column_stack(ratios)) / (2 * step)


@pytest.mark.parametrize("end_corrected", [False, True])
def test_statistics_equal_a_dense_regression_with_marginalized_nuisance_parameters(end_corrected):
    rng = np.random.default_rng(4)
    exposure = np.where(rng.random((N, M)) < 0.5, rng.uniform(0, 1.5, (N, M)), 0.0)
    end_counts = np.where(exposure > 0, rng.integers(0, 3, (N, M)), 0)
    slowdown, log_baselines = rng.uniform(0, 0.5, M), rng.normal(size=N_TYPES)
    node_type, cold, y = rng.integers(0, N_TYPES, N), rng.random(N) < 0.2, rng.normal(size=N)
    load = rng.uniform(2, 9, N)
    design = make_design(
        np.exp(y),
        exposure,
        cold=cold,
        node_type=node_type,
        concurrency=ClusterConcurrency(load, np.arange(M), rng.random((N, M))),
        end_counts=end_counts[exposure > 0].astype(np.uint16),
    )
    point = LinearizationPoint(
        victim=0,
        types=np.arange(N_TYPES),
        log_baselines=log_baselines,
        columns=np.arange(M),
        slowdown=slowdown,
        noise=NOISE,
        end_corrected=end_corrected,
    )

    stats = summarize_victim(design, point)

    # The columns are [node types, slowdowns, placebos | level, other covariates], with centred random effects.
    covariates = build_covariates(design, np.arange(N), np.arange(M), 24)
    groups, x = covariates.groups, np.hstack([covariates.matrix.sparse.toarray(), covariates.matrix.dense])
    x[:, groups[TREND].start :] -= x[:, groups[TREND].start :].mean(axis=0)
    prior_sd = np.concatenate([np.full(at.stop - at.start, PRIOR_SD.get(name, 10.0)) for name, at in groups.items()])
    nuisance = slice(N_TYPES, groups[PLACEBO].start)
    assert groups[CLUSTER_LOAD].stop == nuisance.stop
    jacobian, factor = numerical_jacobian(exposure, slowdown), slowdown_factor(exposure, slowdown)
    columns = np.hstack([x[:, :N_TYPES], jacobian, x[:, groups[PLACEBO]], np.ones((N, 1)), x[:, nuisance]])
    k, slowdowns = N_TYPES + 2 * M, slice(N_TYPES, N_TYPES + M)

    residual = y - log_baselines[node_type] - np.log(factor)
    centered = residual - np.where(cold, np.median(residual[cold]), np.median(residual[~cold]))
    huber = np.minimum(1, 2 * NOISE / np.maximum(np.abs(centered), 1e-9))
    weight = huber / NOISE**2
    gram = columns.T @ (columns * weight[:, None])
    rhs = columns.T @ (weight * (y - np.log(factor) + jacobian @ slowdown))

    if end_corrected:
        correction_weight = np.sum(huber * centered**2) / np.sum((huber * centered) ** 2)
        end_factor, change = 1 + end_counts @ slowdown, end_counts - exposure
        jacobian_change = np.where(exposure > 0, end_counts / end_factor[:, None] - jacobian, 0.0)
        end_gram = correction_weight * jacobian_change.T @ jacobian_change
        gram[slowdowns, slowdowns] += end_gram
        rhs[slowdowns] += end_gram @ slowdown
        # Differentiate each column by letting the activations run slightly longer and shorter.
        longer, shorter = (numerical_jacobian(exposure + step * change, slowdown) for step in (1e-4, -1e-4))
        load_change = change.sum(axis=1)[:, None] * np.column_stack([np.ones(N), np.sqrt(load.mean() / load)])
        row_weight = correction_weight * end_factor / factor
        rhs[slowdowns] -= row_weight @ (longer - shorter) / 2e-4
        rhs[N_TYPES + M : k] -= row_weight @ change
        rhs[-2:] -= row_weight @ load_change / load.std()

    inverse = np.linalg.inv(gram[k:, k:] + np.diag(np.concatenate([[0.3], prior_sd[nuisance]]) ** -2))
    np.testing.assert_allclose(stats.gram, gram[:k, :k] - gram[:k, k:] @ inverse @ gram[k:, :k], rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(stats.rhs, rhs[:k] - gram[:k, k:] @ inverse @ rhs[k:], rtol=1e-5, atol=1e-4)
    assert stats.residual_sum == pytest.approx(weight[~cold] @ residual[~cold], rel=1e-12)
    assert stats.residual_weight == pytest.approx(weight[~cold].sum(), rel=1e-12)


def test_rows_on_unknown_node_types_are_counted_but_not_summarized():
    node_type = np.arange(60) % 3
    design = make_design(np.linspace(1, 2, 60), np.full((60, 1), 0.5), node_type=node_type)
    point = LinearizationPoint(victim=0, types=np.array([0, 2]), log_baselines=np.zeros(2), noise=0.2)

    stats = summarize_victim(design, point)

    assert count_unknown_node_types(node_type, point.types) == 20
    assert (stats.rows, stats.types.tolist(), stats.activations.tolist()) == (40, [0, 2], [60])
