"""The prior distribution of slowdowns in the window model, and its empirical Bayes fit.

A pair's slowdown acts through one resource and falls into one of a few size classes. The prior is a multinomial logit
over resources and classes. A pair's *propensity* for a resource shifts probability towards the larger classes. It is
the sum of the victim's sensitivity, the aggressor's harmfulness and the effect of the aggressor's usage, so a service
that suffers from one heavy disk user is expected to suffer from the next.

References:
    Anderson, J. R. Statist. Soc. B 46 (1984) 1 (the stereotype model for ordered classes).
    Efron, Biometrika 103 (2016) 1 (fitting an exponential family of priors by penalised marginal likelihood).
"""

from collections.abc import Iterator

import numpy as np
import scipy
from scipy import sparse

from featurestore.array_types import Floats, Ints, Mask
from featurestore.schemas import WINDOW_MIN_EFFECT
from interference.functions.pairs.mixture import CELL_WIDTH, GRID
from interference.windows.types import RESOURCES, VictimNeighbours

#: The smallest slowdown that counts as interference.
MIN_EFFECT = WINDOW_MIN_EFFECT

#: The size classes: upper end, share of the pairs before any data is seen, and response to the propensity.
_UPPER_ENDS, _DEFAULT_SHARES, _SCORES = np.array(
    [
        (0.005, 0.660, 0.0),
        (0.020, 0.140, 0.5),
        (MIN_EFFECT, 0.080, 0.8),
        (0.100, 0.045, 1.0),
        (0.200, 0.032, 1.2),
        (0.400, 0.022, 1.4),
        (0.800, 0.013, 1.6),
        (1.600, 0.006, 1.7),
        (np.inf, 0.002, 1.7),
    ]
).T

#: The size class of each slowdown in `GRID`.
_SIZE_CLASS = np.searchsorted(_UPPER_ENDS, GRID - 1e-9)
_density = CELL_WIDTH / (GRID + 0.005) / (1 + GRID)
#: The distribution of slowdowns within each class, shape (n_classes, n_grid).
CLASS_MASSES: Floats = np.eye(len(_SCORES))[:, _SIZE_CLASS] * _density / np.bincount(_SIZE_CLASS, _density)[:, None]

#: Pairs that are evaluated at a time. Larger arrays leave the processor's cache, so each pair would cost more.
_BATCH = 2000
#: Effect of the log usage on the propensity before any data is seen.
_DEFAULT_USAGE_EFFECT = 0.5
#: Prior standard deviation of the shift in a size class's log odds.
_CLASS_SD = 0.7
#: The same for the whole cluster's propensity, in all and per resource.
_CLUSTER_SD = 1.0
#: The same for the effect of the log usage.
_USAGE_SD = 0.5
#: The same for a victim's sensitivity and an aggressor's harmfulness.
_WORKLOAD_SD = 0.5
#: The same for a victim's sensitivity to one resource.
_WORKLOAD_RESOURCE_SD = 1.3
#: The number of groups of pairs in the cross-fitting.
_FOLDS = 8
#: The bound on the slowdown just below heavy usage. It falls with the square of the usage, to 8 % at 0.05 cores.
_MAX_SLOWDOWN = 8.0


def largest_slowdown(usage: Floats) -> Floats:
    """Return the largest slowdown that each neighbour can cause, given `VictimNeighbours.usage`.

    A heavy user can saturate a queue, whose wait has no bound.
    """
    heaviest_usage = np.fmax.reduce(usage, axis=1)
    return np.where(heaviest_usage < 1, _MAX_SLOWDOWN * heaviest_usage**2, np.inf)


def default_prior(neighbours: VictimNeighbours) -> Floats:
    """Return the probability of each resource and size class before any data is seen, shape (A, 3, n_classes)."""
    propensity = _DEFAULT_USAGE_EFFECT * _log_usage(neighbours)
    return _class_probabilities(propensity, np.zeros(len(_SCORES)), neighbours.usable)


def sizing_prior(neighbours: VictimNeighbours, resource: Ints, is_likely: Mask) -> Floats:
    """Like `default_prior`, but the likely aggressors act through `resource`, and their sizes are hardly shrunk."""
    prior = default_prior(neighbours)
    widths = np.sqrt(np.diff(np.minimum(_UPPER_ENDS, 5.0), prepend=0))
    prior[is_likely] *= 1e-6
    prior[is_likely, resource[is_likely]] = widths / widths.sum()
    return prior


def fit_prior(victim: Ints, neighbours: VictimNeighbours, likelihood: Floats) -> Floats:
    """Learn from all A pairs of a cluster which victims are sensitive and which aggressors are harmful.

    Each pair's prior is fitted without that pair, by cross-fitting, so that its evidence is not counted twice.

    Args:
        victim: Workload code of each pair's victim, shape (A,).
        neighbours: Each pair's neighbour.
        likelihood: The likelihood of each resource and size class, shape (A, 3, n_classes).

    Returns:
        The prior probabilities in the same shape.
    """
    aggressor = neighbours.workload
    usable = neighbours.usable
    log_usage = _log_usage(neighbours)
    features = _build_features(victim, aggressor, log_usage)
    batches = [slice(first, first + _BATCH) for first in range(0, len(victim), _BATCH)]
    likelihoods = [likelihood[rows].T.copy() for rows in batches]

    def predict(coefficients: Floats) -> Iterator[Floats]:
        """Yield the prior of each batch."""
        class_shifts, weights = np.split(coefficients, [len(_SCORES)])
        propensity = _DEFAULT_USAGE_EFFECT * log_usage + (features @ weights).reshape(log_usage.shape)
        for rows in batches:
            yield _class_probabilities(propensity[rows], _CLASS_SD * class_shifts, usable[rows])

    def loss(coefficients: Floats, included: Floats) -> tuple[float, Floats]:
        log_likelihood = 0.0
        class_gradient = np.zeros(len(_SCORES))
        propensity_gradient = np.empty(log_usage.shape)
        for rows, by_class, prior in zip(batches, likelihoods, predict(coefficients), strict=True):
            marginal = np.einsum("cra,cra->a", prior.T, by_class) + 1e-300
            log_likelihood += float(included[rows] @ np.log(marginal))
            # excess = (posterior - prior) * included
            excess = by_class * (included[rows] / marginal)
            excess -= included[rows]
            excess *= prior.T
            class_gradient += _CLASS_SD * excess.sum(axis=(1, 2))
            propensity_gradient[rows] = np.tensordot(_SCORES, excess, 1).T
        gradient = np.concatenate([class_gradient, features.T @ propensity_gradient.ravel()])
        penalty = float(coefficients @ coefficients) / 2
        return penalty - log_likelihood, coefficients - gradient

    fold = (victim + aggressor) % _FOLDS
    prior = np.empty_like(likelihood)
    coefficients = np.zeros(len(_SCORES) + features.shape[1])
    for number in np.unique(fold):
        held_out = fold == number
        included = (~held_out).astype(float)
        settings = {"maxiter": 60, "ftol": 1e-5}
        coefficients = scipy.optimize.minimize(
            loss, coefficients, (included,), "L-BFGS-B", jac=True, options=settings
        ).x
        prior[held_out] = np.concatenate(list(predict(coefficients)))[held_out]
    return prior


def _log_usage(neighbours: VictimNeighbours) -> Floats:
    usage = neighbours.usage.clip(np.exp(-5), np.exp(2))
    return np.asarray(np.nan_to_num(np.log(usage)))


def _build_features(victim: Ints, aggressor: Ints, log_usage: Floats) -> sparse.csr_array:
    """Return the features of each pair and resource, scaled so that all coefficients have a standard normal prior."""
    n_resources = len(RESOURCES)
    resource = np.tile(np.arange(n_resources), len(victim))
    victim = victim.repeat(n_resources)
    aggressor = aggressor.repeat(n_resources)
    centred_usage = log_usage - log_usage.mean(axis=0)
    intercept = np.zeros_like(resource)
    # Each term has one coefficient per group. It lists the group and the feature of each row.
    terms = (
        (intercept, _CLUSTER_SD),
        (resource, _CLUSTER_SD),
        (resource, _USAGE_SD * centred_usage.ravel()),
        (victim, _WORKLOAD_SD),
        (aggressor, _WORKLOAD_SD),
        (victim * n_resources + resource, _WORKLOAD_RESOURCE_SD),
        (aggressor * n_resources + resource, _WORKLOAD_SD),
    )
    rows = np.arange(len(resource))
    blocks = [sparse.csr_array((value * np.ones(len(rows)), (rows, column))) for column, value in terms]
    return sparse.hstack(blocks, format="csr")


def _class_probabilities(propensity: Floats, class_shifts: Floats, usable: Mask) -> Floats:
    # The pairs are the last axis in memory, because NumPy is slow along short ones.
    bounded = np.clip(propensity, -30, 30).T.copy()
    odds: Floats = _SCORES[:, None, None] * bounded
    np.exp(odds, out=odds)
    odds *= (_DEFAULT_SHARES * np.exp(class_shifts))[:, None, None]
    odds *= usable.T.astype(np.float64, order="C")
    odds /= odds.sum(axis=(0, 1))
    return odds.T
