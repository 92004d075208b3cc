"""The comparisons that a victim's rows allow, each as a least squares problem.

- *Between replicas*: each pod against the other replicas in the same window. Everything that the replicas have in
  common cancels, such as a slow database or a new version.
- *Over time*: the mean of the replicas in each window. What they have in common must be explained by the latency of
  other services and by placebos, which measure each neighbour's activity anywhere in the cluster.
- *Within pods*: each pod against its own mean, without a control group.
- *Between pods*: the means of the pods against each other. Only this comparison shows a steady neighbour.

Latency drifts, and a comparison can treat that in two ways. *Changes* removes the drift, so it looks at the moments
at which usage changes. This is sensitive, and rarely fooled by a common cause. But errors in the usage and its
timing weigh heavily, so it underestimates. *Levels* keeps the drift and widens the standard errors for it.

In shapes, n is the number of the victim's rows, m that of a comparison, p that of the slowdowns, and k that of the
covariates.

References:
    Mundlak, Econometrica 46 (1978) 69 (within and between estimators).
    Griliches and Hausman, J. Econometrics 31 (1986) 93 (differencing amplifies errors in variables).
    Huber, Ann. Math. Statist. 35 (1964) 73 (robust weights).
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import scipy
from numpy.typing import NDArray
from scipy import linalg

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.numeric.linalg import Cholesky
from featurestore.numeric.quantiles import sample_quantiles
from interference.windows.latency.noise import Whitener, find_gaps, fit_noise_model
from interference.windows.least_squares import (
    MAX_PERSISTENCE,
    MIN_NOISE_SD,
    averaging,
    build_effect_remover,
    indicator,
    measure_skew,
    penalize_coincidence,
    summing,
)
from interference.windows.types import RESOURCES, SD_PER_MAD, USAGE_ERROR, WindowDesign

#: Residuals of the changes beyond this many standard deviations are down-weighted.
_HUBER_CHANGES = 1.5
#: The same for the levels.
_HUBER_LEVELS = 4.0
#: Prior standard deviation of a covariate's effect on the log latency.
_COVARIATE_SD = 1.0
#: The same for a node type or zone.
_HARDWARE_SD = 0.3
#: Prior standard deviation of a slowdown in the rough fit that estimates the noise.
_SLOWDOWN_SD = 0.5
#: `WindowDesign.pod_sd` has the weight of this many pods.
_POD_SD_WEIGHT = 5.0
#: A neighbour's variance inflation is shrunk towards the victim's average with the weight of this many blocks.
_PRIOR_BLOCKS = 8.0


@dataclass(frozen=True, slots=True)
class ComparisonResult:
    """The result of one comparison at given slowdowns.

    Attributes:
        precision: Information on the slowdowns with the covariates integrated out, shape (p, p).
        assumed: The part of its diagonal that rests on the priors of the covariates, shape (p,).
        score: Gradient of the log likelihood, shape (p,).
        block_scores: The score of each block of rows, shape (n_blocks, p).
        block_information: The diagonal of the precision for each block, shape (n_blocks, p).
        effects: Effects of the covariates, shape (k,).
        covariance: Their covariance if the slowdowns were known, shape (k, k).
        projection: The change in the effects that makes up for a smaller slowdown, shape (k, p).
        inflation: Factor by which the drift increases the variance of each score, shape (p,).
    """

    precision: Floats
    assumed: Floats
    score: Floats
    block_scores: Floats
    block_information: Floats
    effects: Floats
    covariance: Floats
    projection: Floats
    inflation: Floats | float = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """A least squares problem on a linear transformation of the victim's rows.

    The methods take the derivative of the log latency by the slowdowns, shape (n, p), the log latency without the
    current effect of the neighbours, shape (n,), and the effective number of slowdowns that were fitted for it.

    Attributes:
        transform: Maps n rows to the m rows of this comparison.
        spread: Maps the variances of n independent rows to those of the m rows.
        covariates: Transformed covariates, shape (m, k).
        prior_sd: Prior standard deviation of their effects, shape (k,).
        non_negative: Which of the effects cannot be negative, shape (k,).
        gap: See `Whitener`.
        noise: See `Whitener`.
        block: Errors may be correlated in any way among the rows with the same number, shape (m,).
        degrees_of_freedom: Number of rows minus the number of fixed effects that the transformation removes.
        noise_sd: A guess of the standard deviation of the noise.
        prior_weight: The weight of that guess, in rows.
    """

    transform: Callable[[NDArray[Any]], Floats]
    spread: Callable[[NDArray[Any]], Floats]
    covariates: Floats
    prior_sd: Floats
    non_negative: Mask
    gap: Floats
    noise: Floats
    block: Ints
    degrees_of_freedom: float
    noise_sd: float = 0.0
    prior_weight: float = 0.0

    def estimate_changes(self, jacobian: Floats, residual: Floats, fitted: float) -> ComparisonResult:
        """Compute the normal equations of the slowdowns by generalised least squares."""
        y = self.transform(residual[:, None])
        effects, _, _ = self._fit_covariates(self.covariates, y[:, 0], _weigh_equally(y))
        error = y[:, 0] - self.covariates @ effects
        model = fit_noise_model(error, self.gap, self.noise)
        whitener = Whitener(model, self.gap, self.noise)
        x = whitener.apply(self.transform(jacobian))
        z = whitener.apply(self.covariates)
        y = whitener.apply(y)
        return self._solve(x, z, y[:, 0], fitted, _HUBER_CHANGES)

    def estimate_levels(self, jacobian: Floats, residual: Floats, fitted: float) -> ComparisonResult:
        """Compute the normal equations by weighted least squares."""
        x = self.transform(jacobian)
        y = self.transform(residual[:, None])[:, 0]
        x *= self._varies(x, jacobian)
        # An effect that has not been fitted yet is no drift, so the noise is what remains after a rough fit.
        error, explained, n_slowdowns = self._fit_roughly(x, y)
        fitted = max(fitted, n_slowdowns)
        y = y + measure_skew(error)

        scale = self.noise[:, None] ** -0.5
        x *= scale
        inflation = self._measure_drift_inflation(x, error, scale)
        typical = 1.0
        if inflation.any():
            median = np.median(inflation[inflation > 0])
            typical = max(float(median), 1.0)
        z = self.covariates * scale
        y = y * scale[:, 0]
        explained = explained * scale[:, 0]
        estimate = self._solve(x, z, y, fitted, _HUBER_LEVELS, typical, explained)
        return replace(estimate, inflation=inflation / typical)

    def estimate_separately(self, exposure: Singles, response: Floats) -> tuple[ComparisonResult, ComparisonResult]:
        """Regress on each exposure by itself, and return the changes and the levels. Their precisions are diagonal.

        The drift is removed by subtracting a multiple of the previous row (Cochrane and Orcutt, J. Am. Statist.
        Assoc. 44 (1949) 32).
        """
        # The time goes into passes over the exposure, so that stays in single precision.
        x = self.transform(exposure)
        y = self.transform(response[:, None])[:, 0]
        weight = 1 / self.noise / max(y.var(), 1e-6)
        effects, covariance, fitted = self._fit_covariates(self.covariates, y, weight)
        y = y - self.covariates @ effects
        weighted_covariates = (self.covariates.T * weight).astype(x.dtype)
        projection = covariance @ (weighted_covariates @ x)
        varies = self._varies(x, exposure)
        follows = self.gap[1:] == 1

        def solve(huber: float, used: Mask | bool, inflation: float) -> ComparisonResult:
            standardized = y * self.noise**-0.5
            weights = self._weigh(standardized, fitted, huber) / self.noise
            scores = summing(self.block, weights * y) @ x * used
            information = summing(self.block, weights) @ x**2 * used
            precision = np.diag(information.sum(axis=0))
            assumed = np.zeros(x.shape[1])
            score = scores.sum(axis=0)
            # The effect of a single incident lies in one block, and must not count as noise between the blocks.
            scores -= information * score / (precision.diagonal() + 1e-12)
            return ComparisonResult(
                precision, assumed, score, scores, information, effects, covariance, projection, inflation
            )

        x -= np.matmul(self.covariates, projection, dtype=x.dtype)
        lagged_product = follows @ (y[1:] * y[:-1])
        autocorrelation = lagged_product / (y @ y + 1e-12)
        persistence = float(np.clip(autocorrelation, 0, MAX_PERSISTENCE))
        drift_inflation = (1 + persistence) / (1 - persistence)
        levels = solve(_HUBER_LEVELS, varies, drift_inflation)
        carry = persistence * follows
        y[1:] -= carry * y[:-1]
        x[1:] -= carry.astype(x.dtype)[:, None] * x[:-1]
        changes = solve(_HUBER_CHANGES, True, 1.0)
        return changes, levels

    def _fit_roughly(self, x: Floats, y: Floats) -> tuple[Floats, Floats, float]:
        """Return the residual of a ridge regression, the part that x explains, and its effective number of terms."""
        regressors = np.hstack([self.covariates, x])
        slowdowns = slice(len(self.prior_sd), None)
        slowdown_sd = np.full(x.shape[1], _SLOWDOWN_SD)
        prior_variance = np.append(self.prior_sd, slowdown_sd) ** 2
        ridge = max(y.var(), MIN_NOISE_SD**2) / prior_variance
        gram = Cholesky(regressors.T @ regressors, ridge)
        coefficients = gram.solve(regressors.T @ y)
        error = y - regressors @ coefficients
        explained = x @ coefficients[slowdowns]
        share_from_data = 1 - ridge * gram.inverse_diagonal()
        return error, explained, float(share_from_data[slowdowns].sum())

    def _measure_drift_inflation(self, x: Floats, error: Floats, scale: Floats) -> Floats:
        """Return the variance of each score with drift, divided by that without. x is multiplied by `scale`."""
        model = fit_noise_model(error, self.gap, self.noise)
        whitener = Whitener(model, self.gap, self.noise)
        innovations = whitener.apply(error[:, None])
        error_squares = np.sum(error**2 / self.noise) + 1e-12
        independent_share = np.sum(innovations**2) / error_squares
        with_drift = independent_share * whitener.measure_variance(x * scale)
        without_drift = np.sum(x**2, axis=0) + 1e-12
        return np.asarray(with_drift / without_drift)

    def _varies(self, x: Floats, untransformed: Floats | Singles) -> Mask:
        """Flag the columns that vary more than errors of the usage explain."""
        level = self.spread(untransformed**2).sum(axis=0)
        squares = np.einsum("nk,nk->k", x, x)
        continues = np.isfinite(self.gap[1:])
        lasting = continues @ (x[1:] * x[:-1])
        beyond_errors = squares - USAGE_ERROR**2 * level
        reliable = np.maximum(lasting, beyond_errors)
        return np.asarray(reliable > squares / 2)

    def _solve(
        self,
        x: Floats,
        z: Floats,
        y: Floats,
        fitted: float,
        huber: float,
        inflation: float = 1.0,
        explained: Floats | float = 0.0,
    ) -> ComparisonResult:
        """Form the normal equations. `explained` is the part of y that counts neither as noise nor as an outlier."""
        effects, covariance, n_effects = self._fit_covariates(z, y, _weigh_equally(y))
        for _ in range(2):
            noise = y - z @ effects - explained
            weight = self._weigh(noise, fitted + n_effects, huber) / inflation
            effects, covariance, n_effects = self._fit_covariates(z, y, weight)

        # Integrate out the covariates: keep the part of each exposure that they do not explain.
        projection = covariance @ ((z.T * weight) @ x)
        x -= z @ projection
        root_weight = np.sqrt(weight)
        x *= root_weight[:, None]
        prior_part = projection / self.prior_sd[:, None]
        precision = x.T @ x + prior_part.T @ prior_part
        assumed = np.sum(prior_part**2, axis=0)
        error = y - z @ effects
        score = (root_weight * error) @ x
        score += prior_part.T @ (effects / self.prior_sd)
        weighted_noise = root_weight * (error - explained)
        block_scores = summing(self.block, weighted_noise) @ x
        block_information = summing(self.block, np.ones(len(x))) @ x**2
        return ComparisonResult(
            precision, assumed, score, block_scores, block_information, effects, covariance, projection
        )

    def _weigh(self, error: Floats, fitted: float, threshold: float) -> Floats:
        """Return Huber weights divided by the variance of the noise. `fitted` counts the fitted coefficients."""
        distance = np.abs(error)
        robust_sd = SD_PER_MAD * float(sample_quantiles(distance, 0.5))
        scale = max(robust_sd, 0.5 * float(error.std()), MIN_NOISE_SD)
        huber = 1 / np.maximum(distance / (threshold * scale), 1.0)
        # Subtracting 2 gives the variance of Student's t distribution, which matters for short histories.
        count = max(self.degrees_of_freedom - fitted + self.prior_weight - 2, 1.0)
        squares = np.sum(huber * error**2)
        prior_squares = self.prior_weight * self.noise_sd**2
        variance = (squares + prior_squares) / count
        weight: Floats = huber / max(variance, MIN_NOISE_SD**2)
        return weight

    def _fit_covariates(self, z: Floats, y: Floats, weight: Floats) -> tuple[Floats, Floats, float]:
        """Return the covariates' effects, their covariance, and the effective number of fitted effects.

        The sign constraint matters when clients send fewer requests to a slow pod. Without it, the request rate would
        "explain" the slowness that a neighbour causes.
        """
        prior_precision = np.diag(self.prior_sd**-2.0)
        precision = (z.T * weight) @ z + prior_precision
        shift = z.T @ (weight * y)
        # With the unconstrained effects first, the end of the Cholesky factor is a problem in the others alone.
        order = np.argsort(self.non_negative, kind="stable")
        first = int(np.sum(~self.non_negative))
        lower = Cholesky(precision[order][:, order]).lower
        target = linalg.lapack.dtrtrs(lower, shift[order], lower=True)[0]
        is_free = ~self.non_negative
        if first < len(order):
            constrained, _ = scipy.optimize.nnls(lower[first:, first:].T, target[first:], maxiter=1_000)
            is_free[order[first:]] = constrained > 0
        free = np.ix_(is_free, is_free)
        covariance = np.zeros_like(precision)
        covariance[free] = Cholesky(precision[free]).inverse()
        share_from_prior = covariance.diagonal() / self.prior_sd**2
        n_effects = float(is_free.sum() - share_from_prior.sum())
        return covariance @ shift, covariance, n_effects


def estimate_inflation(estimates: list[ComparisonResult], usable: Mask) -> tuple[Floats, Floats]:
    """Return each neighbour's variance inflation, and the effective number of blocks in which it was seen.

    The inflation compares the variation of its score between blocks with what the noise model predicts. A neighbour
    that was seen in only a few blocks says little about its own inflation, so it gets the average.
    """
    n_neighbours = len(usable) // len(RESOURCES)
    by_neighbour = np.eye(n_neighbours).repeat(len(RESOURCES), axis=0)[usable]
    score_squares = sum(np.sum(estimate.block_scores**2, axis=0) for estimate in estimates)
    observed = score_squares @ by_neighbour
    block_information = np.vstack([estimate.block_information for estimate in estimates])
    information = block_information @ by_neighbour + 1e-12
    expected = information.sum(axis=0)
    blocks = expected**2 / (information**2).sum(axis=0)
    blocks[expected <= 1e-3] = 0.0

    ratio = observed / expected
    typical_ratio = np.median(np.append(ratio[blocks > 0], 1.0))
    # The scores of one aggressor must not dominate the average of a few neighbours.
    capped_ratio = np.minimum(ratio, 4 * typical_ratio)
    average = blocks @ capped_ratio / max(blocks.sum(), 1.0)
    from_blocks = (blocks * ratio + _PRIOR_BLOCKS * average) / (blocks + _PRIOR_BLOCKS)
    drift_variance = sum(each.inflation * each.block_information.sum(axis=0) for each in estimates)
    from_drift = drift_variance @ by_neighbour / expected
    inflation = np.maximum(from_blocks, from_drift).clip(min=1.0)
    return inflation * penalize_coincidence(blocks), blocks


def compare_replicas(design: WindowDesign, covariates: Floats) -> Comparison:
    """Build the comparison between replicas, which removes pod and window effects."""
    window = design.window_index
    remove_effects = build_effect_remover(design.pod, window)
    # A pod that is alone in its window has no replica to be compared with.
    has_peers = np.bincount(window)[window] > 1
    rows = slice(None) if has_peers.all() else has_peers  # A slice avoids copies.
    pods = design.pod[rows]
    windows = design.window[rows]
    n_fixed_effects = len(np.unique(windows)) + len(np.unique(pods)) - 1
    return Comparison(
        transform=lambda columns: remove_effects(columns)[rows],
        spread=lambda variances: variances[rows],
        covariates=remove_effects(covariates)[rows],
        prior_sd=np.full(covariates.shape[1], _COVARIATE_SD),
        non_negative=np.ones(covariates.shape[1], bool),
        gap=find_gaps(pods, windows),
        noise=design.noise[rows],
        block=windows // design.windows_per_block,
        degrees_of_freedom=len(pods) - n_fixed_effects,
    )


def compare_over_time(design: WindowDesign, covariates: Floats) -> Comparison:
    """Build the comparison over time, which removes pod effects. Its covariates end with the peers and placebos."""
    windows, window = np.unique(design.window, return_inverse=True)
    pod_mean = averaging(design.pod)
    window_mean = averaging(window)
    pod_shares = window_mean @ indicator(design.pod)

    def transform(columns: Floats) -> Floats:
        means: Floats = window_mean @ columns - pod_shares @ (pod_mean @ columns)
        return means

    common = np.hstack([design.peers, design.placebos])
    window_shares = pod_mean @ indicator(window)
    common = common - pod_shares @ (window_shares @ common)
    # A new series starts where all pods were replaced.
    has_previous_row = np.isfinite(find_gaps(design.pod, design.window))
    continues = np.bincount(window, has_previous_row) > 0
    series = np.cumsum(~continues).astype(np.int64)
    regressors = np.hstack([transform(covariates), common])
    n_constrained = covariates.shape[1] + design.peers.shape[1]
    constrained_sd = np.full(n_constrained, _COVARIATE_SD)
    variance_of_mean = window_mean.power(2)
    noise = variance_of_mean @ design.noise * len(window) / len(windows)
    return Comparison(
        transform=transform,
        spread=lambda variances: variance_of_mean @ variances,
        covariates=regressors,
        prior_sd=np.concatenate([constrained_sd, design.placebo_sd]),
        non_negative=np.arange(regressors.shape[1]) < n_constrained,
        gap=find_gaps(series, windows),
        noise=noise,
        block=windows // design.windows_per_block,
        degrees_of_freedom=len(windows) - series[-1],
    )


def compare_within_pods(design: WindowDesign, covariates: Floats) -> Comparison:
    """Build the comparison within pods."""
    pod_mean = averaging(design.pod)
    return Comparison(
        transform=lambda columns: columns - (pod_mean @ columns)[design.pod],
        spread=lambda variances: variances,
        covariates=covariates - (pod_mean @ covariates)[design.pod],
        prior_sd=np.full(covariates.shape[1], _COVARIATE_SD),
        non_negative=np.ones(covariates.shape[1], bool),
        gap=find_gaps(design.pod, design.window),
        noise=design.noise,
        block=design.window // design.windows_per_block,
        degrees_of_freedom=len(design.pod) - pod_mean.shape[0],
    )


def compare_pods(design: WindowDesign) -> Comparison:
    """Build the comparison between pods, adjusted for node type and zone. Pods on one node are one block."""
    window = design.window_index
    pod_mean = averaging(design.pod)
    window_mean = averaging(window)
    # A pod is compared only with those that ran at the same time, because a new version changes the latency.
    window_shares = pod_mean @ indicator(window)
    pod_shares = window_shares @ (window_mean @ indicator(design.pod))
    has_peers = 1 - pod_shares.diagonal()
    pods = np.flatnonzero(has_peers > 0.2)

    def transform(columns: Floats) -> Floats:
        differences: Floats = pod_mean @ columns - window_shares @ (window_mean @ columns)
        return differences[pods]

    hardware = np.hstack([indicator(codes).toarray() for codes in design.node_classes])
    noise = 1 + pod_mean.power(2) @ design.noise
    first_rows = np.searchsorted(design.pod, pods)
    return Comparison(
        transform=transform,
        spread=lambda variances: (pod_mean @ variances)[pods],
        covariates=transform(hardware),
        prior_sd=np.full(hardware.shape[1], _HARDWARE_SD),
        non_negative=np.zeros(hardware.shape[1], bool),
        gap=np.full(len(pods), np.inf),
        noise=noise[pods],
        block=design.node[first_rows],
        degrees_of_freedom=float(has_peers[pods].sum()),
        noise_sd=design.pod_sd,
        prior_weight=_POD_SD_WEIGHT,
    )


def _weigh_equally(y: Floats) -> Floats:
    variance = max(y.var(), 1e-6)
    return np.full(len(y), 1 / variance)
