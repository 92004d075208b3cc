"""The estimator that learns slowdowns from time windows."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Self, TypeAlias

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.functions.pairs.classify import OBSERVED, UNKNOWN, PairTable
from featurestore.services.posterior import infer_slowdowns
from featurestore.services.prior import default_prior, fit_prior
from featurestore.services.regression import fit_window_victim
from featurestore.services.types import RESOURCES, Likelihood, Neighbours, WindowDesign, WindowFit, WindowOptions

#: Applies a picklable function to each design and returns the results in any order, like the built-in `map`.
MapVictims: TypeAlias = Callable[[Callable[[WindowDesign], WindowFit], Iterable[WindowDesign]], Iterable[WindowFit]]

#: The prior and the evidence improve each other, and have converged after this many rounds.
_PRIOR_ROUNDS = 2
#: The slowdown at the busy usage is extrapolated from other usage levels, with about this relative error.
_MIN_RELATIVE_ERROR = 0.15
#: A pair whose slowdown has a larger standard error is unknown, unless it interferes with `_CLEAR_PROBABILITY`.
_MAX_ERROR, _CLEAR_PROBABILITY = 0.2, 0.9


@dataclass(frozen=True, slots=True, kw_only=True)
class WindowPairTable(PairTable):
    """A pair table that is sorted by victim and aggressor, in which `activations` counts shared windows.

    `discovered` marks a probability of at least 0.9. The placebo columns are NaN; see `WindowFit.remote_slowdowns`.

    Attributes:
        resource: Index in `RESOURCES` of the resource whose usage explains the slowdown best.
    """

    resource: Ints


class WindowModel:
    """An `Estimator` that regresses each workload's latency on the resource usage of its neighbours.

    `fit` runs one independent regression per victim. `predict` combines them by empirical Bayes.

    Attributes:
        options: Hyperparameters.
        fits_: The regression results, in order of victim code.
    """

    def __init__(self, options: WindowOptions | None = None, *, map_victims: MapVictims = map) -> None:
        """Create an unfitted model. `map_victims` decides where the regressions run."""
        self.options = options or WindowOptions()
        self._map_victims = map_victims
        self.fits_: list[WindowFit] = []

    def fit(self, designs: Iterable[WindowDesign], /) -> Self:
        """Fit from scratch, with one regression for each victim."""
        self.fits_ = []
        return self.partial_fit(designs)

    def partial_fit(self, designs: Iterable[WindowDesign], /) -> Self:
        """Add the evidence of another period, whose designs must use the same workload codes."""
        fits = {fit.victim: fit for fit in self.fits_}
        for fit in self._map_victims(fit_window_victim, designs):
            earlier = fits.get(fit.victim)
            fits[fit.victim] = (
                replace(fit, likelihood=_multiply(earlier.likelihood, fit.likelihood)) if earlier else fit
            )
        self.fits_ = [fits[victim] for victim in sorted(fits)]
        return self

    def predict(self) -> WindowPairTable:
        """Return the estimated slowdown, interval, probability and status of each victim and neighbour."""
        likelihoods = [fit.likelihood for fit in self.fits_]
        victims, neighbours = [fit.victim for fit in self.fits_], [entry.neighbours for entry in likelihoods]
        priors = [default_prior(entry) for entry in neighbours]
        for _ in range(_PRIOR_ROUNDS):
            evidence = [posterior.evidence for posterior in map(infer_slowdowns, likelihoods, priors)]
            priors = fit_prior(victims, neighbours, evidence)

        columns = np.hstack([np.zeros((9, 0)), *map(self._summarize, likelihoods, priors)])
        slowdown, low, high, probability, error, resource, aggressor, shared_windows, total_exposure = columns
        is_clear = probability >= _CLEAR_PROBABILITY
        is_observed = is_clear | (error <= _MAX_ERROR)
        for values in (slowdown, low, high, probability):
            values[~is_observed] = np.nan
        return WindowPairTable(
            victim=np.repeat(np.array(victims, np.int64), [len(entry.workload) for entry in neighbours]),
            aggressor=aggressor.astype(np.int64),
            status=np.where(is_observed, OBSERVED, UNKNOWN).tolist(),
            slowdown=slowdown,
            low=low,
            high=high,
            probability=probability,
            effective_overlaps=total_exposure,
            activations=shared_windows.astype(np.int64),
            discovered=is_clear,
            placebo=np.full(len(error), np.nan),
            placebo_se=np.full(len(error), np.nan),
            resource=resource.astype(np.int64),
        )

    def _summarize(self, likelihood: Likelihood, prior: Floats) -> Floats:
        """Return the columns of the pair table for one victim, shape (9, A)."""
        posterior, neighbours = infer_slowdowns(likelihood, prior), likelihood.neighbours
        tail = (1 - self.options.interval) / 2
        return np.vstack(
            [
                posterior.quantiles((0.5, tail, 1 - tail), max(likelihood.misalignment, _MIN_RELATIVE_ERROR)),
                posterior.probability,
                np.where(neighbours.usable, posterior.error, np.inf).min(axis=1),
                posterior.mean.argmax(axis=1),
                neighbours.workload,
                neighbours.shared_windows,
                neighbours.total_exposure,
            ]
        )


def _multiply(earlier: Likelihood, later: Likelihood) -> Likelihood:
    """Return the joint likelihood of two periods, over the neighbours of both."""
    workload = np.union1d(earlier.neighbours.workload, later.neighbours.workload)
    count, width = len(workload), len(RESOURCES)
    joint = Likelihood(
        neighbours=Neighbours(
            workload=workload,
            usable=np.zeros((count, width), bool),
            log_usage=np.zeros((count, width)),
            shared_windows=np.zeros(count, np.int64),
            total_exposure=np.zeros(count),
        ),
        precision=np.zeros((count * width, count * width), np.float32),
        shift=np.zeros(count * width),
        inflation=np.ones(count),
        misalignment=max(earlier.misalignment, later.misalignment),
    )
    for part in (earlier, later):
        rows = np.searchsorted(workload, part.neighbours.workload)
        columns = (width * rows[:, None] + np.arange(width)).ravel()
        joint.precision[np.ix_(columns, columns)] += part.precision
        joint.shift[columns] += part.shift
        joint.inflation[rows] = np.maximum(joint.inflation[rows], part.inflation)
        joint.neighbours.usable[rows] |= part.neighbours.usable
        joint.neighbours.log_usage[rows] = part.neighbours.log_usage
        joint.neighbours.shared_windows[rows] += part.neighbours.shared_windows
        joint.neighbours.total_exposure[rows] += part.neighbours.total_exposure
    return joint
