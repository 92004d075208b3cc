"""The estimator that learns slowdowns from time windows."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Self, TypeAlias

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.model.windows.posterior import infer_slowdowns
from featurestore.model.windows.prior import default_prior, fit_prior
from featurestore.model.windows.regression import fit_window_victim
from featurestore.model.windows.types import WindowDesign, WindowFit, WindowOptions

#: Applies a picklable function to each design and returns the results in any order, like the built-in `map`.
MapVictims: TypeAlias = Callable[[Callable[[WindowDesign], WindowFit], Iterable[WindowDesign]], Iterable[WindowFit]]

#: The prior and the evidence improve each other, and have converged after this many rounds.
_PRIOR_ROUNDS = 2
#: The slowdown at the busy usage is extrapolated from other usage levels, with about this relative error.
_MIN_RELATIVE_ERROR = 0.15


@dataclass(frozen=True, slots=True)
class VictimEstimates:
    """The slowdowns of one victim by each of its A neighbours. Shapes are (A,).

    Attributes:
        slowdown: Posterior median.
        low: Lower end of the credible interval.
        high: Upper end of the credible interval.
        probability: Probability that the slowdown exceeds 5 %.
        resource: Index of the most probable resource in `RESOURCES`.
        error: Standard error of the slowdown from the pair's own data.
    """

    slowdown: Floats
    low: Floats
    high: Floats
    probability: Floats
    resource: Ints
    error: Floats


class WindowModel:
    """An `Estimator` that regresses each workload's latency on the resource usage of its neighbours.

    `fit` runs one independent regression per victim. `predict` combines them by empirical Bayes.
    """

    def __init__(self, options: WindowOptions | None = None, *, map_victims: MapVictims = map) -> None:
        """Create an unfitted model. `map_victims` decides where the regressions run."""
        self.options = options or WindowOptions()
        self._map_victims = map_victims
        self.fits_: list[WindowFit] = []

    def fit(self, designs: Iterable[WindowDesign], /) -> Self:
        """Fit from scratch, with one regression for each victim."""
        self.fits_ = sorted(self._map_victims(fit_window_victim, designs), key=lambda fit: fit.victim)
        return self

    def estimate(self) -> list[VictimEstimates]:
        """Return the estimates for each of `fits_`, under a prior that is learned from all of them."""
        likelihoods = [fit.likelihood for fit in self.fits_]
        neighbours = [likelihood.neighbours for likelihood in likelihoods]
        priors = [default_prior(entry) for entry in neighbours]
        for _ in range(_PRIOR_ROUNDS):
            evidence = [posterior.evidence for posterior in map(infer_slowdowns, likelihoods, priors)]
            priors = fit_prior([fit.victim for fit in self.fits_], neighbours, evidence)

        tail, estimates = (1 - self.options.interval) / 2, []
        for likelihood, prior in zip(likelihoods, priors, strict=True):
            posterior = infer_slowdowns(likelihood, prior)
            median, low, high = posterior.quantiles((0.5, tail, 1 - tail), max(likelihood.misalignment, _MIN_RELATIVE_ERROR))
            resource = posterior.mean.argmax(axis=1)
            error = np.where(likelihood.neighbours.usable, posterior.error, np.inf).min(axis=1)
            estimates.append(VictimEstimates(median, low, high, posterior.probability, resource, error))
        return estimates
