"""Estimate each function's sensitivity and pressure from its usage and all its neighbours together.

The slowdown of a victim v by an aggressor a is modelled as::

    log(1 + slowdown) = log(1 + sum_d sensitivity[v, d] * pressure[a, d]) + deviation[v, a]

Each *dimension* d stands for something that functions compete for. On small or busy nodes, one is the CPU, whose
factors start from processor sharing. A further dimension is added only if it improves the prediction of each pair
from the other pairs. A model with one dimension for each resource competes too. The factors are updated in turn.

In shapes, F is the number of functions, D that of the dimensions, and k that of the records with any evidence.

References:
    Mars et al., Bubble-Up, MICRO (2011) 248, for the two factors. Wang and Stephens, J. Mach. Learn. Res. 22 (2021)
    120, for empirical Bayes matrix factorisation.
"""

from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

import numpy as np
import scipy

from featurestore.array_types import Floats, Ints
from featurestore.factor_columns import SENSITIVITIES
from featurestore.numeric.linalg import widen_likelihood
from interference.functions.pairs.factor_priors import Belief, Factor
from interference.functions.pairs.records import UNKNOWN_VARIANCE, PairRecords
from interference.functions.pairs.usage import Usage, UsageGuess
from interference.functions.thresholds import MODEL

#: The trust in processor sharing, and in the guess that busy functions collide in some other way.
_SHARING = Belief(share=0.95, level_sd=0.3, log_sd=0.3)
_COLLISION = Belief(share=2 / 3, level_sd=0.8, log_sd=0.7)
#: The sensitivity of a busy function to such collisions.
_TYPICAL_SENSITIVITY = 0.05
#: Usage is compared with its mean plus this share of it, so that differences between tiny amounts look small.
_USAGE_OFFSET = 0.1
#: A resource hurts only once it runs short, so the guess for its dimension grows with this power of its usage.
_RESOURCE_POWER = 1.7
#: Candidates for the deviation relative to the product, and for the weight of the average factors in that product.
#: With a high weight, even a robust function has an occasional harmful neighbour.
_DEVIATIONS = tuple(product(np.geomspace(0.25, 3.0, 9), (0.03, 0.3, 1.0)))
#: A record with a larger standard error hardly moves the factors, so it is predicted without being left out.
_MAX_SCORED_ERROR = 0.15
#: Each round linearises the model again, and then updates both factors several times.
_ROUNDS = 4
_UPDATES = 6
_DAMPING = 0.7
#: Another dimension must raise the log likelihood of the predictions this much.
_MIN_GAIN = 6.0


class Dimension(NamedTuple):
    """Both factors of one dimension."""

    sensitivity: Factor
    pressure: Factor


@dataclass(frozen=True, slots=True, kw_only=True)
class Factors:
    """The factors of all functions, and what they say about each record. Arrays have one element for each record.

    Attributes:
        dimensions: The posteriors of the factors.
        scatter: Two arrays of shape (F, D). Their product, like that of the factors, is a deviation's variance.
        relative_sd: The standard deviation of a deviation, relative to the product.
        expected: The slowdown that the other pairs predict.
        variance: The variance of that prediction, without the deviation.
        estimate: The pair's own estimate of log(1 + slowdown), given the factors of the victim's other pairs.
        error: Its standard error, which is infinite without evidence.
    """

    dimensions: Sequence[Dimension]
    scatter: tuple[Floats, Floats]
    relative_sd: float
    expected: Floats
    variance: Floats
    estimate: Floats
    error: Floats

    def multiply(self, victim: Ints, aggressor: Ints) -> Floats:
        """Return the slowdown that the factors give each pair."""
        return _multiply(self.dimensions, victim, aggressor)


def _multiply(dimensions: Sequence[Dimension], victim: Ints, aggressor: Ints) -> Floats:
    return np.asarray(sum(own.mean[victim] * other.mean[aggressor] for own, other in dimensions))


class _Likelihood:
    """The likelihood of the products, linearised at `point`, with deviations of the given variance marginalised.

    Attributes:
        diagonal: The diagonal of the precision, shape (k,).
        shift: The precision times the estimates, shape (k,).
    """

    def __init__(self, records: PairRecords, rows: Ints, point: Floats, deviation: Floats) -> None:
        victim, is_controlled = records.victim[rows], records.is_controlled[rows]
        slope = 1.0 / (
            1.0 + np.where(is_controlled, point, np.bincount(victim, records.exposure[rows] * point)[victim])
        )
        intercept = (np.log1p(point) - slope * point) * is_controlled
        deviation = deviation * slope**2
        # A surprise counts less in both directions. Otherwise the mean of many pairs would be too low.
        size = np.maximum(np.abs(records.rare_estimate[rows] - np.log1p(point)), np.log1p(point))
        variance = deviation + (MODEL.overlap_error * size) ** 2 / np.maximum(records.overlaps[rows], 1.0)
        precision = records.rare_precision[rows] / (1.0 + records.rare_precision[rows] * variance)
        self._rare = precision * slope**2
        self.diagonal = self._rare.copy()
        self.shift = precision * slope * (records.rare_estimate[rows] - intercept)
        self._blocks = []
        first = 0
        for block in records.blocks:
            own = slice(first, first := first + len(block.rows))
            matrix, shift = widen_likelihood(
                block.precision, block.shift - block.precision @ intercept[own], deviation[own]
            )
            matrix *= np.outer(slope[own], slope[own])
            self.shift[own] = shift * slope[own]
            self.diagonal[own] = np.maximum(matrix.diagonal(), 1e-9)
            self._blocks.append((own, matrix))

    def multiply(self, values: Floats) -> Floats:
        """Return the precision times a vector of shape (k,)."""
        result = self._rare * values
        for rows, block in self._blocks:
            result[rows] = block @ values[rows]
        return np.asarray(result)


class _Factorization:
    """The state of a fit.

    Attributes:
        log_likelihood: How well each pair is predicted from the other pairs.
        has_misfit: Whether the pairs deviate by more than the least that is assumed.
    """

    def __init__(
        self, records: PairRecords, sharing: Floats | None, collisions: Floats, features: Floats, power: float = 1.0
    ) -> None:
        """Fit the dimension of `sharing`, and one for each row of `collisions`, which guesses the pressures.

        The guess of the sensitivities grows with a `power` of that row.
        """
        self._records = records
        is_rare = records.rare_precision > 0
        self._rows = np.concatenate([*(block.rows for block in records.blocks), np.flatnonzero(is_rare)])
        self._victim = records.victim[self._rows]
        self._aggressor = records.aggressor[self._rows]
        # A function's effect on itself has causes of its own, such as a shared pod.
        self._is_left_out = (self._victim == self._aggressor) | records.is_excluded[self._rows]
        precision = [*(block.precision.diagonal() for block in records.blocks), records.rare_precision[is_rare]]
        self._scored = np.flatnonzero((np.concatenate(precision) > _MAX_SCORED_ERROR**-2) & ~self._is_left_out)
        self._features = features
        # A long run has many overlaps, and a short one only a part of one.
        overlaps = np.bincount(records.aggressor, records.overlaps, len(features)) + 1.0
        self._runs = np.minimum(records.runs + 1.0, overlaps)
        self._n_collisions = len(collisions)
        self.dimensions = [self._create_dimension(guess, guess**power / len(collisions) ** 2) for guess in collisions]
        if sharing is not None:
            self.dimensions.insert(
                0, Dimension(*(Factor(guess, _SHARING, features[:, :0], self._runs) for guess in sharing))
            )
        self._deviation = (1.0, 1.0) if sharing is None else (0.3, 0.3)
        self._fit(_ROUNDS)

    def extend(self, guess: Floats) -> _Factorization:
        """Return a fit with one more dimension, which starts from the aggressors that share a pattern of errors."""
        n = len(guess)
        errors = (self._estimate - self._expected) / np.sqrt(self._variance + self._doubt + MODEL.systematic_error**2)
        errors = np.clip(errors, -3.0, 3.0) * ~self._is_left_out
        matrix = scipy.sparse.csr_array((errors, (self._victim, self._aggressor)), (n, n))
        # Power iteration for the first singular vector. Unlike `svds`, it accepts a matrix of any size and rank.
        pattern = np.bincount(self._aggressor, np.maximum(errors, 0.0) ** 2, n)
        for _ in range(20):
            pattern = matrix.T @ (matrix @ pattern)
            pattern /= pattern[np.abs(pattern).argmax()] or 1.0
        added = self._create_dimension(guess, guess)
        added.pressure.mean = 0.1 + 3.0 * np.maximum(pattern, 0.0)
        added.pressure.square = added.pressure.mean**2
        extended = copy(self)
        extended.dimensions = [added, *(Dimension(*map(copy, dimension)) for dimension in self.dimensions)]
        extended._n_collisions += 1
        extended._fit(_ROUNDS - 1)
        return extended

    def to_factors(self) -> Factors:
        records = self._records
        every = self._collect_moments(records.victim, records.aggressor)
        expected, variance = _predict(every)
        estimate, error = np.zeros(len(expected)), np.full(len(expected), np.inf)
        expected[self._rows], variance[self._rows] = self._expected, self._uncertainty
        estimate[self._rows] = np.log1p(self._point) + (self._estimate - self._point) / (1.0 + self._point)
        error[self._rows] = np.sqrt(self._variance) / (1.0 + self._point)
        relative_sd, weight = self._deviation
        squares = np.array([[factor.square for factor in dimension] for dimension in self.dimensions])
        own, other = (squares + weight * self._floors()).transpose(1, 2, 0)
        return Factors(
            dimensions=self.dimensions,
            scatter=(relative_sd**2 * own, other),
            relative_sd=relative_sd,
            expected=np.maximum(expected, 1e-6),
            variance=variance,
            estimate=estimate,
            error=error,
        )

    def _create_dimension(self, guess: Floats, sensitivity: Floats) -> Dimension:
        sensitivity = _TYPICAL_SENSITIVITY * sensitivity
        return Dimension(
            *(Factor(each[:, None], _COLLISION, self._features, self._runs) for each in (sensitivity, guess))
        )

    def _collect_moments(self, victim: Ints, aggressor: Ints) -> Floats:
        """Return the mean and the mean square of both factors of each pair, shape (D, 2, 2, n_pairs)."""
        return np.array(
            [
                [[own.mean[victim], own.square[victim]], [other.mean[aggressor], other.square[aggressor]]]
                for own, other in self.dimensions
            ]
        )

    def _floors(self) -> Floats:
        """Return the square of the average of each factor, shape (D, 2, 1)."""
        return np.array([[[factor.average**2] for factor in dimension] for dimension in self.dimensions])

    def _scatter(self, moments: Floats, weight: float) -> Floats:
        """Return the variance of a deviation of relative size 1, shape (k,)."""
        return np.asarray((moments[:, :, 1] + weight * self._floors()).prod(axis=1).sum(axis=0))

    def _fit(self, n_rounds: int) -> None:
        for _ in range(n_rounds):
            self._point = point = _multiply(self.dimensions, self._victim, self._aggressor)
            relative_sd, weight = self._deviation
            deviation = relative_sd**2 * self._scatter(self._collect_moments(self._victim, self._aggressor), weight)
            if self._n_collisions > 1 and len(deviation):
                # Otherwise the many harmless pairs would decide alone how the dimensions divide the functions.
                deviation += deviation.mean()
            deviation += (MODEL.systematic_error * (1.0 + point)) ** 2
            deviation[self._is_left_out] = UNKNOWN_VARIANCE
            likelihood = _Likelihood(self._records, self._rows, point, deviation)
            self._variance = np.maximum(1.0 / likelihood.diagonal - deviation, 1e-9)
            self._predict_left_out(likelihood, self._update(likelihood))

    def _update(self, likelihood: _Likelihood) -> Floats:
        """Update all factors, and return each record's information and shift for them, shape (D, 2, 2, k)."""
        victim, aggressor, diagonal = self._victim, self._aggressor, likelihood.diagonal
        n = len(self._features)
        # The part of the likelihood's shift that each dimension explains.
        explained = [own.mean[victim] * likelihood.multiply(other.mean[aggressor]) for own, other in self.dimensions]
        messages = np.empty((len(self.dimensions), 2, 2, len(victim)))
        for update, (index, (sensitivity, pressure)) in product(range(_UPDATES), enumerate(self.dimensions)):
            if update % 2:
                sensitivity.classify()
                pressure.classify()
            remaining = likelihood.shift - sum(explained) + explained[index]
            mean = pressure.mean[aggressor]
            weighted = likelihood.multiply(mean)
            spread = diagonal * (pressure.square[aggressor] - mean**2)
            information = np.bincount(victim, mean * weighted + spread, n)
            sensitivity.update(information, np.bincount(victim, mean * remaining, n), pressure)
            messages[index, 0] = weighted**2 / diagonal + spread, weighted * remaining / diagonal

            square = sensitivity.square[victim]
            shift = sensitivity.mean[victim] * remaining - square * (weighted - diagonal * mean)
            information = np.bincount(aggressor, square * diagonal, n)
            pressure.update(information, np.bincount(aggressor, shift, n), sensitivity, _DAMPING)
            messages[index, 1] = square * diagonal, shift
            explained[index] = sensitivity.mean[victim] * likelihood.multiply(pressure.mean[aggressor])
        return messages

    def _predict_left_out(self, likelihood: _Likelihood, messages: Floats) -> None:
        """Predict each pair without its own runs, and choose the deviations that explain the errors best."""
        moments = self._collect_moments(self._victim, self._aggressor)
        rows = self._scored
        for index, dimension in enumerate(self.dimensions):
            for role, function in enumerate((self._victim[rows], self._aggressor[rows])):
                moments[index, role][:, rows] = dimension[role].leave_out(function, *messages[index, role][:, rows])
        self._expected, self._uncertainty = _predict(moments)
        fitted = _multiply(self.dimensions, self._victim, self._aggressor)
        self._estimate = fitted + (likelihood.shift - likelihood.multiply(fitted)) / likelihood.diagonal

        unexplained = (self._variance + self._uncertainty + (MODEL.systematic_error * (1.0 + self._point)) ** 2)[rows]
        scatter = {weight: self._scatter(moments, weight) for weight in {weight for _, weight in _DEVIATIONS}}
        misfits = []
        for sd, weight in _DEVIATIONS:
            total = unexplained + sd**2 * scatter[weight][rows]
            misfit = (self._estimate - self._expected)[rows] ** 2 / total + np.log(total)
            misfits.append(np.sum(misfit) + np.log(sd / 0.5) ** 2)
        self.log_likelihood = -min(misfits) / 2
        self._deviation = relative_sd, weight = _DEVIATIONS[np.argmin(misfits)]
        self.has_misfit = len(rows) > 0 and relative_sd > _DEVIATIONS[0][0]
        self._doubt = self._uncertainty + relative_sd**2 * scatter[weight]


def _predict(moments: Floats) -> tuple[Floats, Floats]:
    """Return the mean and the variance of each pair's sum of products."""
    means, squares = moments.prod(axis=1).swapaxes(0, 1)
    return means.sum(axis=0), np.maximum(squares - means**2, 0.0).sum(axis=0)


def fit_factors(records: PairRecords, usage: Usage, guess: UsageGuess) -> Factors:
    """Fit the factors of all functions. One that never ran gets its prior."""
    amounts = np.ma.masked_invalid(usage.amounts)
    relative = np.ma.log(amounts / amounts.mean(axis=0) + _USAGE_OFFSET)
    relative = relative[:, np.ma.filled(relative.std(axis=0) > 1e-9, False)]
    features = np.ma.filled(relative - relative.mean(axis=0), np.nan)
    best = _Factorization(records, guess.sharing, guess.activity[None], features)
    has_misfit = best.has_misfit
    while best.has_misfit and len(best.dimensions) < len(SENSITIVITIES):
        extended = best.extend(guess.activity)
        if extended.log_likelihood < best.log_likelihood + _MIN_GAIN:
            break
        best = extended
    # The first resource is the CPU, for which processor sharing stands in.
    resources = np.exp(_RESOURCE_POWER * np.nan_to_num(features.T))[
        -len(SENSITIVITIES) + (guess.sharing is not None) :
    ]
    # A function may or may not suffer most through the resource that it uses most.
    for power in (0.0, 0.5) if has_misfit and len(resources) > 1 else ():
        guesses = resources / resources.mean(axis=1)[:, None]
        by_resource = _Factorization(records, guess.sharing, guesses, features, power)
        if by_resource.log_likelihood > best.log_likelihood:
            best = by_resource
    return best.to_factors()
