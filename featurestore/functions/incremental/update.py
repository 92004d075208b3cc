"""Add each new period's normal equations to a function's running total, gradually forgetting old data.

Old information about a parameter is discounted when new information about the same parameter arrives, when the victim
changes, or when an operating system kernel is retired. It never expires with age, so a pair that the scheduler keeps
apart stays known. The same partitions in the same order always give the same result.

References:
    Ljung, System Identification (1999), ch. 11, for recursive least squares with directional forgetting.
"""

from collections.abc import Collection
from dataclasses import replace

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.functions.incremental.statistics_types import SufficientStats, lookup_by_code, parameter_indices
from featurestore.numeric.linalg import Cholesky

#: Amount of new information (inverse variance) that halves the weight of the old. It corresponds to a standard error
#: just below 0.5 %, which is as precise as a slowdown needs to be.
DEFAULT_MEMORY = 50_000.0
#: Weight of information from an earlier version of the victim or from a retired kernel.
STALE_WEIGHT = 0.1
#: No real parameter is this large. Such a solution means that the right-hand side has a component in a direction
#: without information, which the correction to a full fit can cause for aggressors that always ran together.
_MAX_PARAMETER = 1000.0


def update_stats(
    accumulated: SufficientStats, new: SufficientStats, memory: float = DEFAULT_MEMORY
) -> SufficientStats:
    """Add one period's normal equations to a function's running total, down-weighting the older data.

    Args:
        accumulated: The statistics so far. They are discounted first if the victim's version has changed.
        new: The statistics of the next partition.
        memory: The old information about each parameter is multiplied by ``1 / (1 + new_information / memory)``.
    """
    if not len(accumulated.co_runners) and not len(accumulated.rhs):
        return new
    if new.version and accumulated.version and new.version != accumulated.version:
        accumulated = discount_old_version(accumulated)
    types, columns = np.union1d(accumulated.types, new.types), np.union1d(accumulated.columns, new.columns)
    old_index, new_index = _indices_in(accumulated, types, columns), _indices_in(new, types, columns)
    size = len(types) + 2 * len(columns)
    retention = np.ones(size)
    retention[new_index] = 1.0 / (1.0 + np.maximum(new.gram.diagonal(), 0.0) / memory)
    old = _forget(accumulated, retention[old_index])

    rhs = np.zeros(size)
    rhs[old_index] = old.rhs
    rhs[new_index] += new.rhs

    co_runners = np.union1d(old.co_runners, new.co_runners)
    overlaps, activations = np.zeros(len(co_runners)), np.zeros(len(co_runners))
    os_kernels = tuple(sorted({*old.os_kernels, *new.os_kernels}))
    kernel_information = np.zeros(len(os_kernels))
    column_retention = retention[len(types) : len(types) + len(columns)]
    old_overlaps = old.overlaps * lookup_by_code(columns, column_retention, old.co_runners, 1.0)
    for stats, stats_overlaps in ((old, old_overlaps), (new, new.overlaps)):
        index = np.searchsorted(co_runners, stats.co_runners)
        overlaps[index] += stats_overlaps
        activations[index] += stats.activations
        kernel_information[[os_kernels.index(name) for name in stats.os_kernels]] += stats.kernel_information

    newest = new if new.residual_weight else accumulated
    return SufficientStats(
        types=types,
        columns=columns,
        gram=_embed(old.gram, old_index, size) + _embed(new.gram, new_index, size),
        rhs=rhs,
        rows=accumulated.rows + new.rows,
        co_runners=co_runners,
        overlaps=overlaps,
        activations=activations,
        version=new.version or accumulated.version,
        residual_sum=newest.residual_sum,
        residual_weight=newest.residual_weight,
        os_kernels=os_kernels,
        kernel_information=kernel_information,
    )


def discount_old_version(accumulated: SufficientStats, weight: float = STALE_WEIGHT) -> SufficientStats:
    """Down-weight a function's accumulated regression statistics after a new version of it was deployed.

    The old baseline durations (without interference) say nothing about the new version, so they are integrated out.
    The remaining normal equations are multiplied by the weight.
    """
    n_types = len(accumulated.types)
    baselines, cross = Cholesky(accumulated.gram[:n_types, :n_types]), accumulated.gram[:n_types, n_types:]
    gram, rhs = np.zeros_like(accumulated.gram), np.zeros_like(accumulated.rhs)
    gram[n_types:, n_types:] = weight * (
        accumulated.gram[n_types:, n_types:] - baselines.inverse_quadratic_form(cross)
    )
    rhs[n_types:] = weight * (accumulated.rhs[n_types:] - baselines.solve(accumulated.rhs[:n_types]) @ cross)
    return replace(
        _with_equations(accumulated, gram, rhs),
        overlaps=accumulated.overlaps * weight,
        rows=accumulated.rows * weight,
    )


def discount_retired_kernels(
    accumulated: SufficientStats, running: Collection[str], weight: float = STALE_WEIGHT
) -> SufficientStats:
    """Down-weight the training data from operating system kernel releases that no node runs any more.

    The statistics cannot be separated by kernel. If a fraction v of the information is from retired kernels, that
    fraction of the statistics is treated as in `discount_old_version`. The estimates stay the same. The information
    about the slowdowns is multiplied by ``1 - v + v * weight``, and that about the baselines by ``1 - v``. Discounted
    information belongs to no kernel, so it is discounted only once.

    Args:
        accumulated: The accumulated statistics.
        running: Kernels that the cluster's nodes run. If empty, they are unknown and nothing is discounted.
        weight: Weight of the information from retired kernels.
    """
    is_running = np.array([name in running for name in accumulated.os_kernels], bool)
    if not running or is_running.all():
        return accumulated
    retired = min(
        1.0, float(accumulated.kernel_information[~is_running].sum()) / max(accumulated.information, 1e-300)
    )
    discounted, remaining = discount_old_version(accumulated, weight), 1.0 - retired + retired * weight
    return replace(
        accumulated,
        gram=(1.0 - retired) * accumulated.gram + retired * discounted.gram,
        rhs=(1.0 - retired) * accumulated.rhs + retired * discounted.rhs,
        overlaps=accumulated.overlaps * remaining,
        rows=accumulated.rows * remaining,
        os_kernels=tuple(name for name in accumulated.os_kernels if name in running),
        kernel_information=accumulated.kernel_information[is_running],
    )


def _indices_in(stats: SufficientStats, types: Ints, columns: Ints) -> Ints:
    """Return the position of each regression coefficient of `stats` in a larger coefficient vector.

    The larger vector covers the node types in `types` and the co-located functions in `columns`. These must include
    all those of `stats`.
    """
    type_indices, column_indices = np.searchsorted(types, stats.types), np.searchsorted(columns, stats.columns)
    return parameter_indices(type_indices, column_indices, len(types), len(columns))


def _embed(gram: Floats, index: Ints, size: int) -> Floats:
    """Place a Gram matrix at the given rows and columns of a larger matrix of zeros."""
    if len(gram) == size:
        return gram
    embedded = np.zeros((size, size))
    embedded[np.ix_(index, index)] = gram
    return embedded


def _forget(accumulated: SufficientStats, retention: Floats) -> SufficientStats:
    """Down-weight old data in normal equations, so that variances grow but the estimates stay the same.

    `retention` is the fraction of the information about each parameter that remains.
    """
    prior = np.zeros(len(retention))
    estimate = Cholesky(accumulated.gram, 1e-6).solve(accumulated.rhs)
    if np.any(np.abs(estimate) > _MAX_PARAMETER):
        prior = accumulated.prior_precision
        estimate = Cholesky(accumulated.gram, prior).solve(accumulated.rhs)
    gram = accumulated.gram * np.outer(np.sqrt(retention), np.sqrt(retention))
    return _with_equations(accumulated, gram, gram @ estimate + retention * prior * estimate)


def _with_equations(accumulated: SufficientStats, gram: Floats, rhs: Floats) -> SufficientStats:
    """Return a copy of a function's regression statistics with new normal equations (X'WX and X'Wy).

    The statistics also record how much data came from each operating system kernel release. These amounts are
    rescaled to match the new equations.
    """
    ratio = gram.diagonal()[accumulated.slowdowns].sum() / max(accumulated.information, 1e-300)
    return replace(accumulated, gram=gram, rhs=rhs, kernel_information=accumulated.kernel_information * ratio)
