"""Regress one victim's latency on the resource usage of its neighbours.

The model for pod p in window t is::

    log latency = log(1 + exposure @ slowdown) + covariates @ effects + pod_p + common_t + noise

The data is split into two independent comparisons, whose information is added:

- *Between replicas*: each pod against the other replicas in the same window. Everything that the replicas have in
  common cancels, such as a slow database or a new version.
- *Over time*: the mean of the replicas in each window. Here `common_t` has to be explained by the latency of other
  services and by placebos, which measure each neighbour's activity anywhere in the cluster. A victim with one replica
  has only this comparison.

References:
    Mundlak, Econometrica 46 (1978) 69 (within and between estimators).
    Huber, Ann. Math. Statist. 35 (1964) 73 (robust weights).
    Liang and Zeger, Biometrika 73 (1986) 13 (cluster-robust variance).
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import numpy as np
from scipy import linalg, optimize, sparse
from scipy.sparse.linalg import splu

from featurestore.array_types import Floats, Ints, Mask
from featurestore.numeric.linalg import Cholesky
from featurestore.services.noise import Whitener, find_gaps, fit_noise_model
from featurestore.services.posterior import infer_slowdowns
from featurestore.services.prior import default_prior
from featurestore.services.types import (
    CPU_LIMIT,
    OWN_LOAD,
    RESOURCES,
    SHARED_BACKEND,
    Likelihood,
    WindowDesign,
    WindowFit,
)

_MAX_ITERATIONS = 8
#: The iterations stop when the fitted log latency changes by less than this, as a root mean square.
_TOLERANCE = 0.015
#: Residuals beyond this many standard deviations are down-weighted.
_HUBER = 1.5
#: Prior standard deviation of a covariate's effect on the log latency.
_COVARIATE_SD = 1.0
#: The noise of a log latency is assumed to be at least this large.
_MIN_NOISE_SD = 0.02
#: A comparison needs this many degrees of freedom to estimate its noise.
_MIN_DEGREES_OF_FREEDOM = 8
#: A neighbour's variance inflation is shrunk towards the victim's average with the weight of this many blocks.
_PRIOR_BLOCKS = 8.0
#: An effect in a single block of time can be a coincidence, so its variance is inflated by 1 plus this.
_EPISODE_PENALTY = 1.0
#: An effect other than a neighbour's is reported if it is this large, and this many standard errors above zero.
_MIN_CLEAR_EFFECT, _MIN_CLEAR_Z = 0.05, 4.0


@dataclass(frozen=True, slots=True)
class _Estimate:
    """The result of one comparison at given slowdowns. p is the number of usable exposure columns.

    Attributes:
        precision: Information on the slowdowns with the covariates integrated out, shape (p, p).
        score: Gradient of the log likelihood, shape (p,).
        block_scores: The score of each block of time, shape (n_blocks, p).
        block_information: The diagonal of the precision for each block, shape (n_blocks, p).
        effects: Effects of the covariates, shape (k,).
        covariance: Their covariance if the slowdowns were known, shape (k, k).
        projection: The change in the effects that makes up for a smaller slowdown, shape (k, p).
    """

    precision: Floats
    score: Floats
    block_scores: Floats
    block_information: Floats
    effects: Floats
    covariance: Floats
    projection: Floats


@dataclass(slots=True, kw_only=True)
class _Comparison:
    """A generalised least squares problem on a linear transformation of the victim's rows.

    Attributes:
        transform: Maps columns of shape (n, k) to the m rows of this comparison.
        covariates: Transformed covariates, shape (m, k).
        prior_sd: Prior standard deviation of their effects, shape (k,).
        non_negative: Which of the effects cannot be negative, shape (k,).
        gap: See `Whitener`.
        noise: See `Whitener`.
        block: Block of time of each row, shape (m,).
        degrees_of_freedom: Number of rows minus the number of fixed effects that the transformation removes.
    """

    transform: Callable[[Floats], Floats]
    covariates: Floats
    prior_sd: Floats
    non_negative: Mask
    gap: Floats
    noise: Floats
    block: Ints
    degrees_of_freedom: float

    def estimate(self, jacobian: Floats, residual: Floats, fitted_slowdowns: float) -> _Estimate:
        """Compute the normal equations of the slowdowns.

        Args:
            jacobian: Derivative of the log latency by the slowdowns, shape (n, p).
            residual: Log latency minus the current effect of the neighbours, shape (n,).
            fitted_slowdowns: Effective number of slowdowns that were fitted to obtain the residual.
        """
        y = self.transform(residual[:, None])
        effects, _, _ = self._fit_covariates(self.covariates, y[:, 0], np.full(len(y), 1 / max(y.var(), 1e-6)))
        model = fit_noise_model(y[:, 0] - self.covariates @ effects, self.gap, self.noise)
        whitener = Whitener(model, self.gap, self.noise)
        x, z, y = whitener.apply(self.transform(jacobian)), whitener.apply(self.covariates), whitener.apply(y)[:, 0]

        error, fitted = y - z @ effects, 0.0
        for _ in range(2):
            weight = self._weigh(error, fitted + fitted_slowdowns)
            effects, covariance, fitted = self._fit_covariates(z, y, weight)
            error = y - z @ effects

        # Integrate out the covariates: keep the part of each exposure that they do not explain.
        projection = covariance @ ((z.T * weight) @ x)
        x -= z @ projection
        x *= np.sqrt(weight)[:, None]
        prior_part = projection / self.prior_sd[:, None]
        sum_blocks = _indicator(self.block).T
        block_scores = sum_blocks.multiply(np.sqrt(weight) * error) @ x
        return _Estimate(
            precision=x.T @ x + prior_part.T @ prior_part,
            score=block_scores.sum(axis=0) + prior_part.T @ (effects / self.prior_sd),
            block_scores=block_scores,
            block_information=sum_blocks @ x**2,
            effects=effects,
            covariance=covariance,
            projection=projection,
        )

    def _weigh(self, error: Floats, fitted: float) -> Floats:
        """Return Huber weights divided by the variance of the noise. `fitted` counts the fitted coefficients."""
        scale = max(1.4826 * float(np.median(np.abs(error))), 0.5 * float(error.std()), _MIN_NOISE_SD)
        huber = 1 / np.maximum(np.abs(error) / (_HUBER * scale), 1.0)
        # Subtracting 2 gives the variance of Student's t distribution, which matters for short histories.
        variance = np.sum(huber * error**2) / max(self.degrees_of_freedom - fitted - 2, 1.0)
        weight: Floats = huber / max(variance, _MIN_NOISE_SD**2)
        return weight

    def _fit_covariates(self, z: Floats, y: Floats, weight: Floats) -> tuple[Floats, Floats, float]:
        """Return the covariates' effects, their covariance, and the effective number of fitted effects.

        The sign constraint matters when clients send fewer requests to a slow pod. Without it, the request rate would
        "explain" the slowness that a neighbour causes.
        """
        precision = (z.T * weight) @ z + np.diag(self.prior_sd**-2.0)
        shift = z.T @ (weight * y)
        # With the unconstrained effects first, the end of the Cholesky factor is a problem in the others alone.
        order, first = np.argsort(self.non_negative, kind="stable"), int(np.sum(~self.non_negative))
        lower = Cholesky(precision[np.ix_(order, order)]).lower
        target = linalg.solve_triangular(lower, shift[order], lower=True)
        is_free = ~self.non_negative
        is_free[order[first:]] = optimize.nnls(lower[first:, first:].T, target[first:], maxiter=1_000)[0] > 0
        free, covariance = np.ix_(is_free, is_free), np.zeros_like(precision)
        covariance[free] = Cholesky(precision[free]).inverse()
        return covariance @ shift, covariance, float(is_free.sum() - np.sum(covariance.diagonal() / self.prior_sd**2))


def fit_window_victim(design: WindowDesign) -> WindowFit:
    """Estimate how much each neighbour slows one victim down, by robust Gauss-Newton iterations.

    Each iteration linearises the model at the posterior mean under the default prior. Unlike the least squares
    solution, that point is sparse and never negative, even if there are more neighbours than the data can separate.
    """
    usable = design.neighbours.usable.ravel()
    exposure = design.exposure[:, np.flatnonzero(usable)].toarray().astype(np.float64)
    covariates = np.hstack(list(design.covariates.values()))
    comparisons = [_compare_over_time(design, covariates)]
    between_replicas = _compare_replicas(design, covariates)
    if between_replicas.degrees_of_freedom >= _MIN_DEGREES_OF_FREEDOM:
        comparisons.append(between_replicas)

    prior = default_prior(design.neighbours)
    slowdown = np.zeros(design.neighbours.usable.shape) if design.start is None else design.start
    for _ in range(_MAX_ITERATIONS):
        point = slowdown.ravel()[usable]
        factor = 1 + exposure @ point
        jacobian, residual = exposure / factor[:, None], design.response - np.log(factor)
        fitted = float(np.minimum(slowdown.sum(axis=1) / 0.1, 1.0).sum()) / len(comparisons)
        estimates = [comparison.estimate(jacobian, residual, fitted) for comparison in comparisons]
        likelihood = _combine(design, estimates, point)
        posterior = infer_slowdowns(likelihood, prior)
        slowdown = posterior.mean
        interference = np.log1p(exposure @ slowdown.ravel()[usable])
        if np.std(interference - np.log(factor)) < _TOLERANCE:
            break

    # Move the covariates' effects to the final slowdowns, and add the uncertainty of these.
    over_time = estimates[0]
    spread = over_time.projection * posterior.sd.ravel()[usable]
    over_time = replace(
        over_time,
        effects=over_time.effects - over_time.projection @ (slowdown.ravel()[usable] - point),
        covariance=over_time.covariance + spread @ spread.T,
    )
    residual = design.response - interference - covariates @ estimates[-1].effects[: covariates.shape[1]]
    return WindowFit(
        victim=design.victim,
        likelihood=likelihood,
        slowdown=slowdown,
        residual=(residual - (_averaging(design.pod) @ residual)[design.pod]).astype(np.float32),
        remote_slowdowns=_find_remote_slowdowns(design, over_time),
        other_slowdowns=_find_other_slowdowns(design, over_time),
    )


def _compare_replicas(design: WindowDesign, covariates: Floats) -> _Comparison:
    """Build the comparison of each pod with the other replicas, which removes pod and window effects."""
    window = np.unique(design.window, return_inverse=True)[1]
    pods, window_mean = _indicator(design.pod), _averaging(window)
    pod_shares = window_mean @ pods
    # These are the normal equations of the pod effects after the window effects are eliminated. They determine only
    # differences between pods, so a tiny ridge selects one solution.
    normal = pods.T @ pods - (pods.T @ _indicator(window)) @ pod_shares + 1e-6 * sparse.eye_array(pods.shape[1])
    solve = splu(sparse.csc_array(normal)).solve

    def transform(columns: Floats) -> Floats:
        columns = columns - (window_mean @ columns)[window]
        pod_effects = solve(pods.T @ columns)
        columns -= pod_effects[design.pod]
        columns += (pod_shares @ pod_effects)[window]
        return columns

    # A pod that is alone in its window has no replica to be compared with.
    rows = np.flatnonzero(np.bincount(window)[window] > 1)
    return _Comparison(
        transform=lambda columns: transform(columns)[rows],
        covariates=transform(covariates)[rows],
        prior_sd=np.full(covariates.shape[1], _COVARIATE_SD),
        non_negative=np.ones(covariates.shape[1], bool),
        gap=find_gaps(design.pod[rows], design.window[rows]),
        noise=design.noise[rows],
        block=design.window[rows] // design.windows_per_block,
        degrees_of_freedom=len(rows) - len(np.unique(window[rows])) - len(np.unique(design.pod[rows])) + 1,
    )


def _compare_over_time(design: WindowDesign, covariates: Floats) -> _Comparison:
    """Build the comparison of the replicas' mean across windows, which removes pod effects."""
    windows, window = np.unique(design.window, return_inverse=True)
    pod_mean, window_mean = _averaging(design.pod), _averaging(window)
    pod_shares = window_mean @ _indicator(design.pod)

    def transform(columns: Floats) -> Floats:
        means: Floats = window_mean @ columns - pod_shares @ (pod_mean @ columns)
        return means

    common = np.hstack([design.peers, design.placebos])
    common = common - pod_shares @ ((pod_mean @ _indicator(window)) @ common)
    # A new series starts where all pods were replaced.
    continues = np.bincount(window, np.isfinite(find_gaps(design.pod, design.window))) > 0
    series = np.cumsum(~continues).astype(np.int64)
    n_constrained = covariates.shape[1] + design.peers.shape[1]
    return _Comparison(
        transform=transform,
        covariates=np.hstack([transform(covariates), common]),
        prior_sd=np.concatenate([np.full(n_constrained, _COVARIATE_SD), design.placebo_sd]),
        non_negative=np.arange(covariates.shape[1] + common.shape[1]) < n_constrained,
        gap=find_gaps(series, windows),
        noise=window_mean.power(2) @ design.noise * len(window) / len(windows),
        block=windows // design.windows_per_block,
        degrees_of_freedom=len(windows) - series[-1],
    )


def _combine(design: WindowDesign, estimates: list[_Estimate], point: Floats) -> Likelihood:
    """Add the information of the comparisons, which were linearised at the slowdowns `point`."""
    usable = design.neighbours.usable.ravel()
    precision, shift = np.zeros((len(usable), len(usable)), np.float32), np.zeros(len(usable))
    precision[np.ix_(usable, usable)] = sum(estimate.precision for estimate in estimates)
    shift[usable] = precision[np.ix_(usable, usable)] @ point + sum(estimate.score for estimate in estimates)
    return Likelihood(
        neighbours=design.neighbours,
        precision=precision,
        shift=shift,
        inflation=_estimate_inflation(estimates, usable),
        misalignment=design.misalignment,
    )


def _estimate_inflation(estimates: list[_Estimate], usable: Mask) -> Floats:
    """Compare the variation of each neighbour's score between blocks of time with what the noise model predicts.

    A neighbour that was seen in only a few blocks says little about its own inflation, so it gets the average.
    """
    by_neighbour = np.eye(len(usable) // len(RESOURCES)).repeat(len(RESOURCES), axis=0)[usable]
    observed = sum((estimate.block_scores**2).sum(axis=0) for estimate in estimates) @ by_neighbour
    information = np.vstack([estimate.block_information for estimate in estimates]) @ by_neighbour + 1e-12
    expected = information.sum(axis=0)
    blocks = expected**2 / (information**2).sum(axis=0) * (expected > 1e-3)
    average = np.sum(blocks * observed / expected) / max(blocks.sum(), 1.0)
    inflation = (blocks * observed / expected + _PRIOR_BLOCKS * average) / (blocks + _PRIOR_BLOCKS)
    return np.asarray(np.maximum(inflation, 1.0) * (1 + _EPISODE_PENALTY / np.maximum(blocks, 1.0)), np.float64)


def _find_remote_slowdowns(design: WindowDesign, over_time: _Estimate) -> Mapping[int, float]:
    """Return the slowdowns that the placebos show clearly, by workload."""
    first = len(over_time.effects) - len(design.placebo_workload)
    slowdowns = {
        int(workload): _clear_slowdown(over_time, first, (design.placebo_workload == workload).astype(float))
        for workload in np.unique(design.placebo_workload)
    }
    return {workload: slowdown for workload, slowdown in slowdowns.items() if slowdown}


def _find_other_slowdowns(design: WindowDesign, over_time: _Estimate) -> Mapping[str, float]:
    """Return the clear slowdowns by groups of covariates, from their best to their worst tenth of the windows."""
    slowdowns, first = {}, 0
    for name, columns in {**design.covariates, SHARED_BACKEND: design.peers}.items():
        if name in (CPU_LIMIT, OWN_LOAD, SHARED_BACKEND) and columns.size:
            order = np.argsort(columns @ over_time.effects[first : first + columns.shape[1]])
            tenth = max(len(order) // 10, 1)
            # A pod can be throttled all the time, so throttling is compared with none.
            best = 0.0 if name == CPU_LIMIT else columns[order[:tenth]].mean(axis=0)
            slowdowns[name] = _clear_slowdown(over_time, first, columns[order[-tenth:]].mean(axis=0) - best)
        first += columns.shape[1]
    return {name: slowdown for name, slowdown in slowdowns.items() if slowdown}


def _clear_slowdown(estimate: _Estimate, first: int, change: Floats) -> float:
    """Return the slowdown when the covariates from index `first` change by `change`, or 0 if it is not clear."""
    columns = slice(first, first + len(change))
    effect = change @ estimate.effects[columns]
    error = np.sqrt(max(float(change @ estimate.covariance[columns, columns] @ change), 0.0))
    return float(np.expm1(effect)) if effect > max(_MIN_CLEAR_EFFECT, _MIN_CLEAR_Z * error) else 0.0


def _indicator(group: Ints) -> sparse.csr_array:
    """Return the matrix with a 1 in each row at the column of its group, shape (n, n_groups)."""
    return sparse.csr_array((np.ones(len(group)), group, np.arange(len(group) + 1)))


def _averaging(group: Ints) -> sparse.csr_array:
    """Return the matrix that computes the mean of each group's rows, shape (n_groups, n)."""
    return sparse.csr_array((1 / np.bincount(group)[group], (group, np.arange(len(group)))))
