"""The estimator that learns slowdowns from activations.

It follows scikit-learn: the constructor takes hyperparameters, the fitting methods return the estimator,
and learned attributes end in an underscore. For example::

    pairs = InterferenceModel(EstimatorOptions(min_effect=0.1)).fit(designs).predict()
"""

from collections.abc import Iterable, Sequence
from typing import Self

from featurestore.array_types import Floats, Mask
from featurestore.functions.pairs.calibration import parse_calibration
from featurestore.functions.pairs.classify import (
    PairTable,
    classify_pairs,
    fit_pair_prior,
    measure_calibration,
)
from featurestore.functions.pairs.posterior import exclude_aggressors, fit_posterior
from featurestore.functions.regression.victim_fit import fit_victim
from featurestore.functions.types import (
    NO_RELATED_PAIRS,
    EstimatorOptions,
    RelatedPairs,
    SparseFit,
    VictimDesign,
    to_sparse_fit,
)
from featurestore.records.verdicts import PairStatus


class InterferenceModel:
    """Regresses each function's log duration on its overlap with other functions.

    Victims are independent until empirical Bayes combines them. Training therefore runs the regressions separately
    for each slice of time, pools them (`pooling`), and calls `combine`.

    Attributes:
        options: Hyperparameters of the regression and of the classification of pairs.
        related: The functions that work on the same requests.
        may_be_full: Whether the fits may include the effect of full nodes. No pair is then more than suspected.
        fits_: The regression result of each function.
        prior_: Predicted probabilities of interfering, or None if too few pairs have data.
        calibration_: Calibration curves by pair status, as JSON values.
    """

    def __init__(
        self,
        options: EstimatorOptions | None = None,
        related: RelatedPairs = NO_RELATED_PAIRS,
        *,
        may_be_full: bool = False,
    ) -> None:
        """Create an unfitted model."""
        self.options = options or EstimatorOptions()
        self.related = related
        self.may_be_full = may_be_full

    def fit(self, designs: Iterable[VictimDesign], /) -> Self:
        """Fit one design matrix per function, in order of function code."""
        return self.combine([to_sparse_fit(fit_victim(design, self.options)) for design in designs])

    def combine(
        self, fits: Sequence[SparseFit], profiles: Floats | None = None, predictable: Mask | None = None
    ) -> Self:
        """Learn the prior of every pair from finished regressions, and calibrate the probabilities.

        Args:
            fits: One fit per function, in order of function code.
            profiles: Resource profiles in any non-negative units, shape (n_functions, n_resources), NaN if unknown.
            predictable: The functions for which predictions are kept. Defaults to all.
        """
        related: dict[int, list[int]] = {}
        for victim, aggressor in self.related.pairs:
            related.setdefault(victim, []).append(aggressor)
        self.fits_ = fits
        fits = [exclude_aggressors(fit, related[fit.victim]) if fit.victim in related else fit for fit in fits]
        prior = fit_pair_prior(fits, profiles, self.options)
        self.prior_ = prior if prior is None or predictable is None else prior.restrict_to(predictable)
        self._posterior = fit_posterior(fits, self.options, self.prior_)
        self.calibration_ = measure_calibration(fits, self.options, self.prior_, self._posterior)
        return self

    def predict(self) -> PairTable:
        """Return the estimated slowdown, interval, probability and status of each (victim, aggressor) pair."""
        correction = parse_calibration(self.calibration_.get(PairStatus.OBSERVED))
        posterior = self._posterior
        return classify_pairs(
            posterior.fits, self.options, self.prior_, correction, posterior, self.related, self.may_be_full
        )
