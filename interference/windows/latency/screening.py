"""Test each neighbour of a victim by itself, to select the few that are worth a joint fit.

This is much faster than a joint fit, and as good for the neighbours that have no effect. It needs replicas.

References:
    Fan and Lv, J. R. Statist. Soc. B 70 (2008) 849 (iterative sure independence screening).
"""

from dataclasses import dataclass, replace

import numpy as np

from featurestore.array_types import Floats, Mask
from interference.windows.latency.comparisons import (
    ComparisonResult,
    compare_pods,
    compare_replicas,
    estimate_inflation,
)
from interference.windows.latency.posterior import QUIET, SYSTEMATIC_ERROR, limit_prior, update_prior
from interference.windows.latency.prior import default_prior
from interference.windows.least_squares import averaging
from interference.windows.panel.neighbour_choice import LAGS
from interference.windows.types import MarginalLikelihoods, VictimNeighbours, WindowDesign

#: A placebo is kept if it rises with the latency by this many standard errors.
_MIN_PLACEBO_Z = 2.5


@dataclass(frozen=True, slots=True)
class Screening:
    """The separate tests of one victim's neighbours.

    Attributes:
        evidence: The evidence from the changes, the levels and the pods. See `WindowFit`.
        effects: Effects of the covariates, shape (k,).
        is_candidate: Whether any of the evidence makes each neighbour at all likely, shape (A,).
        z_score: Its largest estimate from the changes, in standard errors, shape (A,).
    """

    evidence: tuple[MarginalLikelihoods, MarginalLikelihoods, MarginalLikelihoods]
    effects: Floats
    is_candidate: Mask
    z_score: Floats


def screen_neighbours(design: WindowDesign) -> Screening:
    """Regress the response on each exposure by itself."""
    neighbours = design.neighbours
    covariates = design.stack_covariates()
    exposure = design.exposure.compress(neighbours.usable.ravel(), axis=1)
    varying = exposure * neighbours.varies[neighbours.usable]
    replicas = compare_replicas(design, covariates)
    changes_fit, levels_fit = replicas.estimate_separately(varying, design.response)
    residual = design.response - covariates @ changes_fit.effects
    _, pods_fit = compare_pods(design).estimate_separately(exposure, residual)
    changes = _to_evidence(changes_fit, neighbours.usable)
    levels = _to_evidence(levels_fit, neighbours.usable)
    pods = _to_evidence(pods_fit, neighbours.usable)
    pods = replace(pods, repeated=np.ones_like(pods.repeated))
    evidence = (changes, levels, pods)
    is_candidate = np.any([_is_candidate(each, neighbours) for each in evidence], axis=0)
    return Screening(evidence, changes_fit.effects, is_candidate, _measure_z_score(changes))


def screen_placebos(design: WindowDesign) -> Mask:
    """Flag the placebos whose changes go along with those of the replicas' mean latency, shape (m,)."""
    columns = np.column_stack([design.response, design.stack_covariates()])
    columns -= (averaging(design.pod) @ columns)[design.pod]
    means = averaging(design.window_index) @ columns
    is_kept = np.zeros(len(design.placebo_workload), bool)
    for lag in LAGS:
        changes = means[lag:] - means[:-lag]
        placebos = design.placebos[lag:] - design.placebos[:-lag]
        response = changes[:, 0]
        covariates = changes[:, 1:]
        # The victim's own load can hide an effect, but so can the adjustment for it.
        effects = np.linalg.lstsq(covariates, response)[0]
        adjusted = response - covariates @ effects
        for series in (response, adjusted):
            mean_deviation = np.abs(series).sum() / max(len(series), 1)
            sd = 1.25 * mean_deviation  # This holds for a normal distribution.
            error = sd * np.linalg.norm(placebos, axis=0)
            is_kept |= series @ placebos > _MIN_PLACEBO_Z * error
    return is_kept


def _to_evidence(estimate: ComparisonResult, usable: Mask) -> MarginalLikelihoods:
    information = np.full(usable.shape, 1e-6)
    shift = np.zeros(usable.shape)
    information[usable] += estimate.precision.diagonal()
    shift[usable] = estimate.score
    random, blocks = estimate_inflation([estimate], usable.ravel())
    systematic = SYSTEMATIC_ERROR**2 * information.max(axis=1)
    inflation = (random + systematic)[:, None]
    repeated = np.ones_like(shift) - random[:, None] / inflation
    return MarginalLikelihoods(
        information=information / inflation, shift=shift / inflation, repeated=repeated, blocks=blocks
    )


def _measure_z_score(evidence: MarginalLikelihoods) -> Floats:
    return np.asarray((evidence.shift / np.sqrt(evidence.information)).max(axis=1))


def _is_candidate(evidence: MarginalLikelihoods, neighbours: VictimNeighbours) -> Mask:
    is_candidate = _measure_z_score(evidence) > 1
    if is_candidate.any():
        some = neighbours.select(is_candidate)
        information = evidence.information[is_candidate]
        shift = evidence.shift[is_candidate]
        prior = limit_prior(default_prior(some), some)
        posterior = update_prior(prior, information, shift, some.usable)
        is_candidate[is_candidate] = posterior.probability >= QUIET
    return is_candidate
