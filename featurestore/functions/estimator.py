"""The estimator interface, and the estimator that learns slowdowns from activations.

The interface follows scikit-learn: the constructor takes hyperparameters, the fitting methods return the estimator,
and learned attributes end in an underscore. For example::

    model = InterferenceModel(EstimatorOptions(min_effect=0.1)).fit(last_week)
    pairs = model.partial_fit(today).fit_prior(profiles).calibrate().predict()

`featurestore.services.estimator` implements the interface for time windows.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol, Self, TypeVar

from featurestore.array_types import Floats, Ints, Mask
from featurestore.functions.incremental.partition_statistics import summarize_victim
from featurestore.functions.incremental.solve import compute_correction, empty_fit, linearize, solve_stats
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats
from featurestore.functions.incremental.training_state import (
    PartitionStats,
    StatsByVictim,
    TrainingState,
    apply_partitions,
)
from featurestore.functions.incremental.update import DEFAULT_MEMORY, update_stats
from featurestore.functions.pairs.calibration import parse_calibration
from featurestore.functions.pairs.classify import (
    OBSERVED,
    PairTable,
    classify_pairs,
    fit_pair_prior,
    measure_calibration,
)
from featurestore.functions.pairs.posterior import Posterior, exclude_aggressors, fit_posterior
from featurestore.functions.regression.victim_fit import fit_victim
from featurestore.functions.types import (
    NO_RELATED_PAIRS,
    EstimatorOptions,
    PairPredictions,
    RelatedPairs,
    SparseFit,
    VictimDesign,
    to_sparse_fit,
)

Design_contra = TypeVar("Design_contra", contravariant=True)
Fit_co = TypeVar("Fit_co", covariant=True)


class Estimator(Protocol[Design_contra, Fit_co]):
    """Learns which workloads slow down which others, from one design matrix per victim."""

    @property
    def fits_(self) -> Sequence[Fit_co]:
        """The regression result of each workload that may be slowed down (victim), in order of its integer code."""

    def fit(self, designs: Iterable[Design_contra], /) -> Self:
        """Fit from scratch on one design matrix per victim, which is a workload that may be slowed down."""

    def partial_fit(self, designs: Iterable[Design_contra], /) -> Self:
        """Update the slowdown estimates with design matrices of newer data, keeping what was learned."""

    def predict(self) -> PairTable:
        """Return the estimated slowdown, interval, probability and status of each (victim, aggressor) pair."""


class InterferenceModel:
    """An `Estimator` that regresses each function's log duration on its overlap with other functions.

    `fit` runs a robust non-linear regression per victim. `partial_fit` linearises the model at that solution and
    accumulates normal equations, so its cost depends only on the new data. `predict` combines all victims by
    empirical Bayes. Victims are independent until then, so separate models can fit them in different threads or on
    different machines, and `from_fits` combines the results.

    Attributes:
        options: Hyperparameters of the regression and of the classification of pairs.
        memory: How long `partial_fit` remembers old data. A larger value forgets more slowly; see `update_stats`.
        related: The functions that belong to one workflow, and are no evidence against each other.
        n_functions_: Number of functions in the cluster.
        points_: Linearisation point of each victim that could be fitted.
        stats_: Accumulated sufficient statistics of each victim.
        prior_: Predicted probabilities of interfering, set by `fit_prior`.
        calibration_: Calibration curves by pair status as JSON values, set by `calibrate`.
    """

    def __init__(
        self,
        options: EstimatorOptions | None = None,
        *,
        memory: float = DEFAULT_MEMORY,
        related: RelatedPairs = NO_RELATED_PAIRS,
    ) -> None:
        """Create an unfitted model."""
        self.options = options or EstimatorOptions()
        self.memory = memory
        self.related = related
        self._reset()

    def _reset(self) -> None:
        self.n_functions_ = 0
        self.points_: Mapping[int, LinearizationPoint] = {}
        self.stats_: StatsByVictim = {}
        self.prior_: PairPredictions | None = None
        self.calibration_: Mapping[str, Any] = {}
        self._fits: Sequence[SparseFit] | None = None
        self._posterior: Posterior | None = None

    @classmethod
    def from_fits(
        cls, fits: Sequence[SparseFit], options: EstimatorOptions, related: RelatedPairs = NO_RELATED_PAIRS
    ) -> Self:
        """Build a model from per-function regression results that were computed separately.

        The model can `predict`, but has no statistics for `partial_fit` to update.
        """
        model = cls(options, related=related)
        model.n_functions_, model._fits = fits[0].functions if fits else 0, fits
        return model

    @classmethod
    def from_state(
        cls,
        training_state: TrainingState,
        options: EstimatorOptions,
        *,
        memory: float,
        n_functions: int,
        calibration: Mapping[str, Any],
        related: RelatedPairs = NO_RELATED_PAIRS,
    ) -> Self:
        """Restore a model in order to continue with `partial_fit`.

        Args:
            training_state: The stored statistics, linearisation points and predicted probabilities of interference.
            options: The hyperparameters with which the training state was built.
            memory: The forgetting parameter with which it was built.
            n_functions: Number of functions, including those that appeared after the training state.
            calibration: The `calibration_` of the last full fit.
            related: The functions that belong to one workflow.
        """
        model = cls(options, memory=memory, related=related)
        model.n_functions_, model.points_, model.stats_ = n_functions, training_state.points, training_state.current
        model.prior_, model.calibration_ = training_state.predictions, calibration
        return model

    @property
    def fits_(self) -> Sequence[SparseFit]:
        """The regression result of each function. After `partial_fit`, the results are recomputed on first use."""
        if self._fits is None:
            solved = {
                victim: solve_stats(stats, self.points_[victim], self.n_functions_, self.options)
                for victim, stats in self.stats_.items()
                if victim in self.points_
            }
            self._fits = [
                solved.get(victim) or empty_fit(victim, self.n_functions_) for victim in range(self.n_functions_)
            ]
        return self._fits

    def fit(self, designs: Iterable[VictimDesign], /, *, keep_stats: bool = True) -> Self:
        """Fit from scratch, with one regression for each function that may be slowed down (victim).

        Args:
            designs: One design matrix per victim, in order of victim code. Each is released after it is fitted.
            keep_stats: Whether to summarise the data for `partial_fit`. The engines turn this off and call
                `summarize` for each partition, because training states store the partitions separately.
        """
        self._reset()
        fits, points, stats = [], {}, {}
        for design in designs:
            self.n_functions_ = design.functions
            fit = to_sparse_fit(fit_victim(design, self.options))
            fits.append(fit)
            if fit.reason:
                continue
            points[fit.victim] = point = linearize(fit)
            if keep_stats:
                summary = self.summarize(design, point)
                correction = compute_correction(summary, fit, point, self.options)
                points[fit.victim] = correction.point
                stats[fit.victim] = update_stats(summary, correction.stats, self.memory)
        self._fits, self.points_, self.stats_ = fits, points, stats
        return self

    def summarize(
        self,
        design: VictimDesign,
        point: LinearizationPoint,
        version: str = "",
        os_kernels: tuple[Sequence[str], Ints] | None = None,
    ) -> SufficientStats:
        """Reduce one function's activations to normal equations that `partial_fit` can add to the model.

        The model does not change. See `summarize_victim` for the arguments.
        """
        return summarize_victim(design, point, self.options, version, os_kernels)

    def partial_fit(self, designs: Iterable[VictimDesign] | PartitionStats, /) -> Self:
        """Update the slowdown estimates with the activations of one newer period (a partition).

        Victims without a linearisation point are skipped; they need a new `fit`. The prior and the calibration do not
        change.

        Args:
            designs: The partition's design matrices, or the statistics that `summarize` computed from them.
        """
        if isinstance(designs, PartitionStats):
            partition = designs
        else:
            stats = {}
            for design in designs:
                self.n_functions_ = max(self.n_functions_, design.functions)
                if design.victim in self.points_ and len(design.execution):
                    stats[design.victim] = self.summarize(design, self.points_[design.victim])
            partition = PartitionStats(
                since=0, until=0, rows=sum(entry.rows for entry in stats.values()), stats=stats
            )
        self.stats_ = apply_partitions(self.stats_, [partition], self.memory)
        self._fits = self._posterior = None
        return self

    def fit_prior(self, profiles: Floats | None = None, predictable: Mask | None = None) -> Self:
        """Learn each function pair's prior probability of interfering from resource profiles and other pairs.

        This lets `predict` cover pairs that have rarely or never run together.

        Args:
            profiles: Resource profiles, shape (n_functions, n_resources), NaN if unknown.
            predictable: The functions for which predictions are kept. Defaults to all.
        """
        prior = fit_pair_prior(self._without_related(self.fits_), profiles, self.options)
        self.prior_ = prior if prior is None or predictable is None else prior.restrict_to(predictable)
        self._posterior = None
        return self

    def calibrate(self, full_fits: Sequence[SparseFit] | None = None) -> Self:
        """Measure how well calibrated the probabilities of interference are, so that `predict` corrects them.

        Args:
            full_fits: Fits with split-half estimates, which only `fit` produces. Defaults to `fits_`.
        """
        fits = self._without_related(self.fits_ if full_fits is None else full_fits)
        self.calibration_ = measure_calibration(fits, self.options, self.prior_, self._get_posterior())
        return self

    def predict(self) -> PairTable:
        """Return the estimated slowdown, interval, probability and status of each (victim, aggressor) pair."""
        correction = parse_calibration(self.calibration_.get(OBSERVED))
        posterior = self._get_posterior()
        return classify_pairs(posterior.fits, self.options, self.prior_, correction, posterior, self.related)

    def _without_related(self, fits: Sequence[SparseFit]) -> Sequence[SparseFit]:
        by_victim: dict[int, list[int]] = {}
        for victim, aggressor in self.related.pairs:
            by_victim.setdefault(victim, []).append(aggressor)
        return [exclude_aggressors(fit, by_victim[fit.victim]) if fit.victim in by_victim else fit for fit in fits]

    def _get_posterior(self) -> Posterior:
        if self._posterior is None:
            self._posterior = fit_posterior(self._without_related(self.fits_), self.options, self.prior_)
        return self._posterior
