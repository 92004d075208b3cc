"""A bias correction ("end-of-run correction") that keeps the duration regression from underestimating slowdowns.

The regressors are exposures: the mean number of another function's activations (co-runners) on the node during an
activation. They depend on the activation's duration, the response. Least squares treats them as fixed and therefore
underestimates slowdowns, most of all when durations vary widely and co-runners start and stop during an activation.

The correction follows from Stein's identity. The amount of work of an activation is log-normal, and co-runners start
and stop independently of it. Each regressor s is then a function of the log work, and::

    E[psi(e) s - c ds / d log(work)] = 0,        c = E[psi(e) e],

where e is the residual and psi is Huber's influence function. This also holds to first order if e is not normal. The
second term is added to the score, and c is called the correction weight. If an activation runs a little longer, an
exposure E moves towards the number N of co-runners at its end: dE / d log(time) = N - E. Log time grows
``end_factor / factor`` times as fast as log work, where ``end_factor = 1 + sum(S N)``.

The derivation assumes that co-runners slow down all parts of an activation equally. That is false if an activation
ends with a wait or starts its successor. `coefficient_estimation` detects such cases, and the fit is repeated without
the correction.

``test_slowdowns_are_unbiased`` needs this correction. Without it, a slowdown of 150 % is estimated at about half.

References:
    Stein, Ann. Statist. 9 (1981) 1135. Kalbfleisch and Prentice, The Statistical Analysis of Failure Time Data
    (2002), ch. 6, for time-dependent covariates. Combining them in this way is specific to this project.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
from scipy.sparse import csr_array

from featurestore.array_types import Floats, Ints
from interference.functions.regression.covariates import (
    CLUSTER_LOAD,
    FULL_NODE,
    PLACEBO,
    Covariates,
    cluster_load_scales,
)
from interference.functions.regression.normal_equations import indicator_matrix, weighted_product
from interference.functions.regression.slowdown_model import MIN_FACTOR, Exposures, SlowdownTerms, sum_design_rows
from interference.functions.types import VictimDesign


@dataclass(frozen=True, kw_only=True)
class EndCorrection:
    """The correction's terms for the normal equations. Callers multiply them by the correction weight.

    Attributes:
        exposures: Exposures of n activations to m aggressors.
        end_counts: N for each stored exposure.
        n_covariates: Number of covariates, q.
        placebo_columns: Covariate columns with the cluster-wide concurrency of aggressors. May be empty.
        placebos: The position of each of those among the aggressors.
        load_columns: Covariate columns of the cluster load and the full node. May be empty.
        load_change: Value of these columns at the end of each activation minus their mean over the activation.
    """

    exposures: Exposures
    end_counts: Floats
    n_covariates: int
    placebo_columns: slice
    placebos: Ints
    load_columns: Ints
    load_change: Floats

    def gram(self, terms: SlowdownTerms, weight: Floats) -> Floats:
        """Return the term to add to the slowdowns' block of X'WX, shape (m, m). `weight` has shape (n,)."""
        jacobian_at_end = (
            self.exposures.end_strength * self.end_counts / self._end_factor(terms)[self.exposures.entry_rows]
        )
        change = self.exposures.with_entries(jacobian_at_end - terms.jacobian.data)
        return weighted_product(change, change, weight)

    def score(self, terms: SlowdownTerms) -> Floats:
        """Return the term to add to X'Wy, shape (q + m,)."""
        score: Floats = self.group_scores(terms, self._single_group)[0]
        return score

    def group_scores(self, terms: SlowdownTerms, groups: csr_array) -> Floats:
        """Return `score` per group, shape (n_groups, q + m). `groups` is an indicator matrix, shape (n, n_groups)."""
        exposures = self.exposures
        exposure = self.exposures.matrix.data
        # Derivatives with respect to log time.
        d_exposure = self.end_counts - exposure
        scaled = terms.correction**2 * (self._effective_end_counts - exposure) / terms.factor[exposures.entry_rows]
        d_log_factor = exposures.sum_rows(terms.slowdown * (1.0 + terms.corrected_slowdown) * scaled)
        d_jacobian = (1.0 + 2.0 * terms.corrected_slowdown * exposure * terms.correction) * scaled
        d_jacobian *= exposures.strength
        d_jacobian -= terms.jacobian.data * d_log_factor[exposures.entry_rows]

        weight = -self._end_factor(terms) / terms.factor
        scores = np.zeros((groups.shape[1], self.n_covariates + exposures.matrix.shape[1]))
        scores[:, self.n_covariates :] = weighted_product(groups, exposures.with_entries(d_jacobian), weight)
        scores[:, self.load_columns] = weighted_product(groups, self.load_change, weight)
        by_exposure = weighted_product(groups, exposures.with_entries(d_exposure), weight)
        scores[:, self.placebo_columns] = by_exposure[:, self.placebos]
        return scores

    @cached_property
    def _single_group(self) -> csr_array:
        return indicator_matrix(np.zeros(len(self.load_change), np.int64), 1)

    @cached_property
    def _effective_end_counts(self) -> Floats:
        """N, adjusted for the difference between the final and the mean strength."""
        return self.end_counts * self.exposures.end_strength / self.exposures.strength

    def _end_factor(self, terms: SlowdownTerms) -> Floats:
        return np.maximum(1.0 + self.exposures.sum_rows(terms.slowdown * self._effective_end_counts), MIN_FACTOR)


def build_end_correction(
    design: VictimDesign, rows: Ints, exposures: Exposures, covariates: Covariates
) -> EndCorrection | None:
    """Prepare the correction, or return None if the numbers of co-runners at the activations' ends are unknown.

    The concurrency on other nodes is assumed to be constant during an activation.
    """
    if design.end_counts is None or exposures.end_counts is None:
        return None
    load = covariates.cluster_load
    changes = dict[str, Floats]()
    if load is not None and CLUSTER_LOAD in covariates.groups:
        change = sum_design_rows(design, design.end_counts - design.values)[rows]
        root_change = change / (2.0 * np.sqrt(np.maximum(load, 1.0)))
        changes[CLUSTER_LOAD] = np.column_stack([change, root_change]) * cluster_load_scales(load)
    if design.saturation is not None and FULL_NODE in covariates.groups:
        changes[FULL_NODE] = design.saturation[rows, 1:]
    return EndCorrection(
        exposures=exposures,
        end_counts=exposures.end_counts,
        n_covariates=covariates.matrix.n_columns,
        placebo_columns=covariates.groups.get(PLACEBO, slice(0, 0)),
        placebos=covariates.placebos,
        load_columns=np.array([column for name in changes for column in np.r_[covariates.groups[name]]], np.int64),
        load_change=np.hstack([np.zeros((len(rows), 0)), *changes.values()]),
    )
