"""The estimator that learns slowdowns from activations.

It follows scikit-learn: the constructor takes hyperparameters, the fitting methods return the estimator,
and learned attributes end in an underscore. For example::

    pairs = InterferenceModel(EstimatorOptions(min_effect=0.1)).fit(designs).predict()
"""

from collections.abc import Iterable, Sequence
from typing import Self

import numpy as np

from featurestore.array_types import Mask
from featurestore.factor_columns import predict_interval
from interference.functions.pairs.classify import PairTable, classify_pairs
from interference.functions.pairs.factors import fit_factors
from interference.functions.pairs.mean_slowdowns import average_slowdowns
from interference.functions.pairs.posterior import fit_posterior
from interference.functions.pairs.records import build_records
from interference.functions.pairs.usage import Usage, guess_factors
from interference.functions.regression.victim_fit import fit_sparse
from interference.functions.types import NO_RELATED_PAIRS, EstimatorOptions, RelatedPairs, SparseFit, VictimDesign


class InterferenceModel:
    """Starts each function from its usage, and updates that with one regression for each victim.

    Training runs the regressions separately for each slice of time, pools them (`pooling`), and calls `combine`.

    Attributes:
        options: Hyperparameters of the regression and of the classification of pairs.
        related: The functions that work on the same requests.
        may_be_full: Whether the fits may include the effect of full nodes. No pair is then more than suspected.
        fits_: The regression result of each function.
        records_: The corrected evidence on each pair.
        cores_: The cores that each function uses while it runs alone, or NaN.
        factors_: The sensitivity and the pressure of each function in each dimension.
        posterior_: The posterior of each pair.
        suffered_: The mean slowdown that each function suffers.
        caused_: The mean slowdown that it causes.
        is_victim_: Whether each is a function, and not another workload that only has a caused side.
        has_basis_: Whether its usage is known, or its runs say something about its neighbours.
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
        return self.combine([fit_sparse(design, self.options) for design in designs])

    def combine(self, fits: Sequence[SparseFit], usage: Usage | None = None) -> Self:
        """Combine finished regressions, one per function in order of function code, with the functions' usage."""
        usage = usage or Usage(amounts=np.full((len(fits), 4), np.nan))
        runs = np.array([fit.rows for fit in fits], np.int64)
        self.fits_ = fits
        has_usage = np.isfinite(usage.amounts).any(axis=1)
        self.is_victim_ = (runs > 0) | has_usage
        self.records_ = records = build_records(fits, self.related, self.options)
        has_evidence = records.has_column | (records.rare_precision > 0)
        self.has_basis_ = has_usage | (np.bincount(records.victim, has_evidence, len(fits)) > 0)
        guess = guess_factors(usage, records)
        self.cores_ = guess.cores
        self.factors_ = fit_factors(records, usage, guess)
        self.posterior_ = fit_posterior(records, self.factors_, self.options)
        self.suffered_, self.caused_ = average_slowdowns(
            records, self.factors_, self.posterior_, self.is_victim_, self.options
        )
        return self

    def predict(self, is_sampled: Mask | None = None) -> PairTable:
        """Return the slowdown and the verdict of each pair that ran together.

        `is_sampled` says for each function whether only a part of its runs is known.
        """
        victim, aggressor = self.records_.victim, self.records_.aggressor
        is_predicted = (victim != aggressor) & self.has_basis_[victim]
        slowdown = np.where(is_predicted, self.factors_.multiply(victim, aggressor), np.nan)
        interval = predict_interval(slowdown, self.suffered_.log_sd[victim], self.caused_.log_sd[aggressor])
        return classify_pairs(
            self.fits_,
            self.records_,
            self.posterior_,
            np.array([slowdown, *interval]),
            self.options,
            self.related,
            may_be_full=self.may_be_full,
            is_sampled=np.zeros(len(self.fits_), bool) if is_sampled is None else is_sampled,
        )
