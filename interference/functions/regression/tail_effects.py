"""Find aggressors that slow down only a share of a function's activations.

The robust regression describes the typical activation and down-weights outliers, so it cannot see such an effect.
This module examines the residuals. A share q of the victim's activations is assumed to be susceptible, and to suffer
an additional slowdown S_b from aggressor b. The likelihood of activation i with log residual e is::

    (1 - q) f(e) + q f(e - log(1 + G_i)) (1 + G_i) / (1 + N_i)

Here f is the density of the residuals of unaffected activations, G_i sums g(E_ib, S_b) as in `slowdown_model`, and
N_i sums S_b over the co-runners at the activation's end. The last factor is the derivative of the log work with
respect to the log duration. The mean slowdown is q S_b.

Both q and S_b are marginalised on a grid. Aggressors are selected one at a time, so that a harmless function that
often runs next to a harmful one gets no credit for the same outliers. Another aggressor may hit the same activations
as those already selected, or others at random. Both cases count as equally likely.

The scorecard's case "tail only" needs this module. Without it, harmful pairs are cleared instead of found.
"""

from dataclasses import dataclass

import numpy as np
from scipy.sparse import csc_array, csr_array

from featurestore.array_types import Floats, Ints
from featurestore.numeric.quantiles import sample_quantiles
from interference.functions.regression.duration_modes import Density, estimate_density
from interference.functions.regression.slowdown_model import Exposures
from interference.functions.types import TailEffects

#: The grid of susceptible shares q, and that of their slowdowns S.
_SHARES = np.array([0.03, 0.06, 0.12, 0.24])
_SLOWDOWNS = np.geomspace(1.0, 22.0, 10)
#: Log of the mean slowdown at each grid point, shape (n_slowdowns, n_shares).
_LOG_MEAN = np.log(np.outer(_SLOWDOWNS, _SHARES))
#: The prior of the mean slowdown is log-normal with a median of 40 %.
_LOG_PRIOR = -0.5 * (_LOG_MEAN - np.log(0.4)) ** 2
_LOG_PRIOR -= np.log(np.exp(_LOG_PRIOR).sum())
#: The log mean slowdown has at least this standard deviation, because G is only approximate for large slowdowns.
_MIN_LOG_SD = 0.4
#: An aggressor is selected if its log likelihood ratio exceeds the first value, or the second in one of several
#: slices. Until then its outliers count as usual durations, which weakens the evidence that the slices add up.
_SELECTION_LOG_RATIO = 2.0
_POOLED_LOG_RATIO = 0.7
_MAX_SELECTED = 8
#: Lower bound of the density, which limits the evidence from any single outlier.
_MIN_DENSITY = 2e-3
#: A partial overlap is no evidence if the typical slowdown of a full one would add this much more. A run may wait
#: for its neighbour far longer than they seem to overlap, and is then no slower than the fully overlapped runs.
_MAX_MISSING_SLOWDOWN = 0.25
#: At most this many activations are examined.
_MAX_ROWS = 8_000
#: When a pair is examined again, the log likelihood ratios of older slices are limited to this range.
_MIN_OLD_LOG_RATIO = -30.0
_MAX_OLD_LOG_RATIO = 15.0


def find_tail_effects(
    residual: Floats, exposures: Exposures, factor: Floats, typical: Floats, aggressors: Ints, *, pooled: bool = False
) -> TailEffects:
    """Measure the evidence that each aggressor slows down a share of the activations.

    Args:
        residual: Log residuals of the regression, including the distances between modes, shape (n,).
        exposures: The regression's exposures. The first columns belong to `aggressors`.
        factor: The duration factor that the regression already explains, shape (n,).
        typical: The regression's slowdown for each column of `exposures`.
        aggressors: Function codes, shape (m,).
        pooled: Whether this is one of several slices. Each activation is then left out of its own density, because
            among few rows an outlier would explain itself, and no number of slices would reveal an effect.
    """
    if exposures.end_counts is None or not len(aggressors):
        return TailEffects()
    rows = np.linspace(0, len(residual) - 1, min(len(residual), _MAX_ROWS)).astype(np.int64)
    positions = exposures.with_entries(np.arange(exposures.matrix.nnz))
    entries = (positions[rows] if len(rows) < len(residual) else positions).tocsc()
    exposure = exposures.matrix.data[entries.data, None]
    end_counts = exposures.end_counts[entries.data, None]
    relative = _SLOWDOWNS / factor[rows][entries.indices, None]
    missing = np.repeat(typical, np.diff(entries.indptr))[:, None] * np.maximum(1.0 - exposure, 0.0)
    relative *= missing < _MAX_MISSING_SLOWDOWN
    covered = _estimate_coverage(entries, exposure[:, 0], end_counts[:, 0])[:, None]
    added = relative * exposure / (1.0 + _SLOWDOWNS * exposure * (1.0 / covered - 1.0))
    # Without this limit, no slowdown in the grid could explain the longest durations.
    winsorized = np.minimum(residual[rows], np.log1p(_SLOWDOWNS[-1]))
    search = _Search(winsorized, entries, added, relative * end_counts, pooled)

    selected: dict[int, int] = {}
    for _ in range(_MAX_SELECTED):
        log_likelihood, log_joint = search.evaluate(selected, range(len(aggressors)))
        log_ratio = _sum_grid(log_joint)
        log_ratio[list(selected)] = -np.inf
        if log_ratio[best := int(log_ratio.argmax())] < (_POOLED_LOG_RATIO if pooled else _SELECTION_LOG_RATIO):
            break
        selected[best] = int(np.logaddexp.reduce(log_joint[best], axis=1).argmax())
    for column in selected:
        others = {other: size for other, size in selected.items() if other != column}
        [log_likelihood[column]], [log_joint[column]] = search.evaluate(others, range(column, column + 1), selected)
    shifts = _p95_shifts(search.residual)
    return TailEffects(aggressors, _summarize(log_joint, shifts), log_likelihood, shifts)


def pool_tail_effects(old: TailEffects, new: TailEffects) -> TailEffects:
    """Pool the results of two slices of time by adding their log likelihoods."""
    aggressors = np.union1d(old.aggressors, new.aggressors)
    if not len(aggressors):
        return old
    total = np.zeros((len(aggressors), *_LOG_PRIOR.shape))
    total[np.searchsorted(aggressors, old.aggressors)] = old.log_likelihood.reshape(-1, *_LOG_PRIOR.shape)
    at = np.searchsorted(aggressors, new.aggressors)
    excess = np.maximum(total[at].max(axis=(1, 2), keepdims=True) - _MAX_OLD_LOG_RATIO, 0.0)
    total[at] = np.maximum(total[at] - excess, _MIN_OLD_LOG_RATIO) + new.log_likelihood.reshape(-1, *_LOG_PRIOR.shape)
    shifts = np.mean([effects.p95_shifts for effects in (old, new) if len(effects.aggressors)], axis=0)
    return TailEffects(aggressors, _summarize(total + _LOG_PRIOR, shifts), total, shifts)


def _estimate_coverage(entries: csc_array, exposure: Floats, end_counts: Floats) -> Floats:
    """Estimate, for each exposure, the share of the activation during which the aggressor ran at all.

    A large slowdown depends on the gaps more than on the mean count. The share is min(E, 1) if the aggressor's
    activations do not overlap each other, and 1 - exp(-E) if many short ones arrive at random. How often the
    aggressor was running at the end of an activation shows where it lies between the two.
    """
    column = np.repeat(np.arange(entries.shape[1]), np.diff(entries.indptr))
    highest = np.minimum(exposure, 1.0)
    gap = highest + np.expm1(-exposure)
    missing = highest - np.minimum(end_counts, 1.0)
    weight = np.bincount(column, gap * missing) / (np.bincount(column, gap**2) + 1.0)
    covered: Floats = np.maximum(highest - np.clip(weight, 0.0, 1.0)[column] * gap, 1e-12)
    return covered


@dataclass(frozen=True, slots=True)
class _Search:
    """The residuals and exposures of one victim, and the likelihood of tail effects given them.

    `added` and `added_at_end` hold the terms of G and N for each entry of `entries` and each slowdown in the grid.
    """

    residual: Floats
    entries: csc_array
    added: Floats
    added_at_end: Floats
    pooled: bool

    def evaluate(
        self, selected: dict[int, int], columns: range, density_from: dict[int, int] | None = None
    ) -> tuple[Floats, Floats]:
        """Return the log likelihood ratio of one more tail effect for each of `columns`, without and with the prior.

        Both have shape (len(columns), n_slowdowns, n_shares). `selected` maps the aggressors that are already in the
        model to their slowdown's index. The outliers that `density_from` explains are excluded from f.
        """
        every = np.arange(len(self.residual))

        def estimate(weight: Floats) -> tuple[Density, Floats]:
            density = estimate_density(self.residual, weight)
            values = density.without_self(self.residual, weight) if self.pooled else density(self.residual)
            return density, np.maximum(values, _MIN_DENSITY)

        def ratio(rows: Ints, total: Floats, at_end: Floats) -> Floats:
            affected = np.maximum(density(self.residual[rows] - np.log(total)), _MIN_DENSITY) * total / at_end
            return affected / unaffected[rows]

        density, unaffected = estimate(np.ones(len(every)))
        if explained := density_from or selected:
            for _ in range(3):
                odds = ratio(every, *self._sum_terms(explained)) * _SHARES[1] / (1.0 - _SHARES[1])
                density, unaffected = estimate(1.0 / (1.0 + odds))

        total, at_end = self._sum_terms(selected)
        by_selected = ratio(every, total, at_end)[:, None]
        offsets = self.entries.indptr[columns.start : columns.stop + 1]
        part = slice(offsets[0], offsets[-1])
        rows = self.entries.indices[part]
        added = self.added[part]
        added_at_end = self.added_at_end[part]
        n = len(rows)
        by_column = csr_array((np.ones(n), np.arange(n), offsets - offsets[0]), (len(columns), n))

        by_all = ratio(rows[:, None], total[rows, None] + added, at_end[rows, None] + added_at_end)
        log_likelihood = np.dstack([by_column @ np.log(1.0 - q + q * by_all) for q in _SHARES])
        if selected:
            by_one = ratio(rows[:, None], 1.0 + added, 1.0 + added_at_end) + by_selected[rows]
            independent = [by_column @ np.log((1 - q) ** 2 + q * (1 - q) * by_one + q**2 * by_all) for q in _SHARES]
            log_likelihood = np.logaddexp(log_likelihood, np.dstack(independent)) - np.log(2.0)
        without = np.log(1.0 - _SHARES + _SHARES * by_selected)
        by_share = without.sum(axis=0)
        log_prior = _LOG_PRIOR + by_share - np.logaddexp.reduce(by_share) + np.log(len(_SHARES))
        baseline = (by_column @ without[rows])[:, None]
        return log_likelihood - baseline, log_prior + log_likelihood - baseline

    def _sum_terms(self, selected: dict[int, int]) -> tuple[Floats, Floats]:
        """Return 1 + G and 1 + N of every activation."""
        total, at_end = np.ones((2, len(self.residual)))
        for column, size in selected.items():
            part = slice(*self.entries.indptr[column : column + 2])
            total[self.entries.indices[part]] += self.added[part, size]
            at_end[self.entries.indices[part]] += self.added_at_end[part, size]
        return total, at_end


def _sum_grid(log_joint: Floats) -> Floats:
    """Return the log of each aggressor's total mass. `special.logsumexp` takes ten times as long."""
    peak = log_joint.max(axis=(1, 2))
    return np.asarray(peak + np.log(np.exp(log_joint - peak[:, None, None]).sum(axis=(1, 2))))


def _summarize(log_joint: Floats, p95_shifts: Floats) -> Floats:
    """Reduce each aggressor's posterior on the grid to the columns of `TailEffects.values`."""
    log_ratio = _sum_grid(log_joint)
    posterior = np.exp(log_joint - log_ratio[:, None, None])
    mean, square, p95 = (np.einsum("ijk,jk", posterior, grid) for grid in (_LOG_MEAN, _LOG_MEAN**2, p95_shifts))
    return np.column_stack([log_ratio, mean, np.sqrt(square - mean**2 + _MIN_LOG_SD**2), p95])


def _p95_shifts(residual: Floats) -> Floats:
    """Return by how much each grid point raises the 95th percentile of the log duration."""
    levels = np.linspace(0.0, 1.0, 201)
    quantiles = sample_quantiles(residual, levels)
    shifts = np.linspace(0.0, np.log1p(_SLOWDOWNS[-1]), 200)
    unaffected = np.interp(quantiles[190] + shifts, quantiles, levels)
    affected = np.interp(quantiles[190] + shifts - np.log1p(_SLOWDOWNS)[:, None], quantiles, levels)
    below = unaffected + _SHARES[:, None] * (affected[:, None, :] - unaffected)
    p95_shifts: Floats = shifts[np.minimum((below < 0.95).sum(axis=2), len(shifts) - 1)]
    return p95_shifts
