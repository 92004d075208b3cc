"""Predictions of our estimator and of reference methods for the pairs of one simulated cluster.

``ours`` is the pair table of the product's training engine, which gets the activations and the resource profiles.

Baselines:

- ``naive``: the mean duration with a co-runner divided by the mean without it, flagged above 1.1. Pairs that never
  overlapped get probability 0.
- ``constant``: the true base rate for every pair.
- ``row+column``: the averages of the victim's and the aggressor's other pairs.

Upper bounds, which use information that no real cluster provides:

- ``oracle``: our estimator with each activation's true input size. Unseen pairs are predicted from the true labels of
  the seen pairs.
- ``latent``: knows every function's demand and sensitivity, but sees no activations.
- ``informed``: also knows how slowdowns are distributed, and applies Bayes' rule to our estimates. No decision based
  on these estimates can do better.
- ``calibrated``: our probabilities, scored against labels drawn from them. This shows the calibration error that
  sampling noise alone causes.
"""

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from scipy import optimize, stats
from threadpoolctl import threadpool_limits

from benchmarks.interference.metrics import Bools, Floats, ScoredPairs
from benchmarks.simulation import cluster
from benchmarks.simulation.design_matrices import build_designs, fit_victims, naive_ratio
from benchmarks.simulation.pair_matrices import estimate_pairs, to_dense, to_evidence, to_predictions
from benchmarks.training.activations import END, fit_period, to_activation_table
from featurestore.arrow_conversion import to_codes, to_floats
from featurestore.functions.pairs.classify import PairTable
from featurestore.functions.pairs.posterior import fit_posterior
from featurestore.functions.pairs.systematic_error import SYSTEMATIC_ERROR
from featurestore.functions.pairs.unseen_pair_prediction import predict_pairs
from featurestore.functions.types import EstimatorOptions, VictimFit
from featurestore.profiles.function_profiles import AMOUNTS
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from featurestore.training.engines.base import TrainingOptions
from pipeline.records import Batch, Period
from pipeline.schemas import PROFILES

Ints = NDArray[np.int64]

#: Monte Carlo draws per pair, and pairs per batch. All pairs use the same draws.
_DRAWS, _BATCH_SIZE = 2000, 5000


@dataclass(frozen=True, slots=True)
class Observations:
    """The records of a simulated scenario and the fits of all its victims."""

    records: cluster.Records
    fits: list[VictimFit]


@dataclass(frozen=True, slots=True)
class TrainedPairs:
    """A trained model's estimates for all pairs [F * F], ordered by victim. Unknown probabilities are NaN."""

    victim: Ints
    aggressor: Ints
    probability: Floats
    effective_overlaps: Floats


def observe(scenario: cluster.Scenario) -> Observations:
    """Simulate a scenario and fit its victims."""
    records = cluster.run(scenario)
    return Observations(records, fit_victims(records, scenario.node_type, scenario.setting.functions))


def evaluate_methods(scenario: cluster.Scenario, observations: Observations | None = None) -> dict[str, ScoredPairs]:
    """Return each method's predictions, by name. The scenario is simulated unless observations are passed."""
    observations = observations or observe(scenario)
    records, fitted = observations.records, observations.fits
    functions = scenario.setting.functions
    ours = train_pair_table(scenario, records)
    size_adjusted = (records.end - records.start - records.initialisation) / records.work
    oracle = estimate_pair_table(
        fit_victims(records, scenario.node_type, functions, execution=size_adjusted), scenario.profile
    )
    truth = scenario.interferes[ours.victim, ours.aggressor]
    unseen = ours.effective_overlaps == 0
    probabilities = {
        "ours": ours.probability,
        "naive": predict_naive(records, scenario.node_type, functions),
        "constant": np.full(len(truth), scenario.setting.interfering),
        "row+column": predict_row_and_column(ours, functions),
        "oracle": np.where(unseen, _predict_from_true_labels(scenario, ours), oracle.probability),
        "latent": _predict_latent(scenario)[ours.victim, ours.aggressor],
        "informed": _predict_informed(scenario, fitted),
        "calibrated": ours.probability,
    }
    results = {name: ScoredPairs(p, truth, ours.effective_overlaps) for name, p in probabilities.items()}
    return results | {
        "calibrated": ScoredPairs(
            ours.probability, _draw_labels(ours.probability, scenario.seed), ours.effective_overlaps
        )
    }


def train_pair_table(scenario: cluster.Scenario, records: cluster.Records) -> TrainedPairs:
    """Train a model on the records with the local engine, and return its estimates."""
    functions, seconds = scenario.setting.functions, float(records.end.max())
    names = [f"guest/f{code}" for code in range(functions)]
    declared = {
        "function": names,
        "node_type": [""] * functions,
        **dict(zip(AMOUNTS, scenario.profile.T, strict=True)),
    }
    activations = to_activation_table(records, scenario.node_type, seconds / 86_400)
    with tempfile.TemporaryDirectory() as directory:
        store = Store(Path(directory) / "history.duckdb")
        for name, rows in (("activations", activations), ("profiles", pa.table(declared, PROFILES))):
            ingest(store, "bench", Batch(name, rows), collected=END)
        period = Period(END - timedelta(seconds=seconds + 1), END + timedelta(seconds=1))
        pairs = fit_period(store, "bench", period, TrainingOptions())[1].tables["pairs"]
    position = to_codes(pairs["victim"], pa.array(names)) * functions + to_codes(pairs["aggressor"], pa.array(names))
    probability, overlaps = np.full(functions**2, np.nan), np.zeros(functions**2)
    probability[position], overlaps[position] = (
        to_floats(pairs["probability"]),
        to_floats(pairs["effective_overlaps"]),
    )
    victim, aggressor = np.divmod(np.arange(functions**2), functions)
    return TrainedPairs(victim, aggressor, probability, overlaps)


def estimate_pair_table(fitted: Sequence[VictimFit], profile: Floats) -> PairTable:
    """Combine the fits of all victims into a pair table. The oracle needs this, because it alters the fits."""
    with threadpool_limits(1):
        return to_dense(estimate_pairs(fitted, profile), len(fitted))


def predict_naive(records: cluster.Records, node_type: Ints, functions: int) -> Floats:
    """Map the naive ratio to a probability [F * F], which is 0.5 at a ratio of 1.1 and 0 without data."""
    ratio = np.concatenate([naive_ratio(design) for design in build_designs(records, node_type, functions)])
    return np.where(np.isfinite(ratio), np.clip(0.5 + (ratio - 1.1), 0.0, 1.0), 0.0)


def _draw_labels(probability: Floats, seed: int) -> Bools:
    """Draw labels [k] for which the probabilities are perfectly calibrated."""
    p = np.nan_to_num(probability, nan=0.12)
    labels: Bools = np.random.default_rng([seed, 17]).random(len(p)) < p
    return labels


def _latent_scores(scenario: cluster.Scenario) -> tuple[Floats, float, float]:
    """Return the explained part of each pair's score [F, F], the noise's standard deviation and the threshold.

    A pair interferes if its score plus noise exceeds the threshold.
    """
    clash = scenario.sensitivity @ scenario.demand.T
    score: Floats = np.sqrt(1 - scenario.setting.unexplained) * (clash - clash.mean()) / clash.std()
    noise = float(np.sqrt(scenario.setting.unexplained))
    threshold = optimize.brentq(
        lambda at: stats.norm.sf((at - score) / noise).mean() - scenario.setting.interfering, -9, 9
    )
    return score, noise, float(threshold)


def _predict_latent(scenario: cluster.Scenario) -> Floats:
    """Return the probability of interference [F, F] from the demands and sensitivities alone."""
    score, noise, threshold = _latent_scores(scenario)
    probability: Floats = stats.norm.sf((threshold - score) / noise)
    return probability


def _predict_informed(scenario: cluster.Scenario, fitted: Sequence[VictimFit]) -> Floats:
    """Return the posterior probability of interference [F * F] under the simulator's true model.

    The prior is that of `cluster.draw_scenario`, integrated by Monte Carlo. The likelihood is the estimator's own:
    normal in log(1 + slowdown), with the victim's other aggressors marginalised under the latent prior.
    """
    prior = _predict_latent(scenario)
    with threadpool_limits(1):
        posterior = fit_posterior(fitted, EstimatorOptions(), to_predictions(prior))
    estimated = np.isfinite(posterior.estimate) & np.isfinite(posterior.error)
    probability = prior.ravel().copy()
    score, noise, threshold = _latent_scores(scenario)
    rng = np.random.default_rng([scenario.seed, 19])
    quantiles = stats.norm.ppf((np.arange(_DRAWS) + 0.5) / _DRAWS)
    share, harmless = rng.permutation(np.linspace(0.6, 1.05, _DRAWS)), np.abs(rng.normal(0, 0.012, _DRAWS))
    max_score = float(np.mean([(score + noise * rng.normal(size=score.shape)).max() for _ in range(20)]))
    rows, pair_index = np.flatnonzero(estimated), posterior.pairs.victim * len(prior) + posterior.pairs.aggressor
    for first in range(0, len(rows), _BATCH_SIZE):
        batch = rows[first : first + _BATCH_SIZE]
        scores = score.ravel()[pair_index[batch], None] + noise * quantiles
        above = np.clip((scores - threshold) / (max_score - threshold), 0.0, 1.0)
        slowdown = np.where(scores >= threshold, 0.11 + 0.9 * above * share, harmless)
        variance = (posterior.error[batch] * posterior.mixture.error_scale) ** 2 + SYSTEMATIC_ERROR**2
        gap = np.square(np.log1p(slowdown) - posterior.estimate[batch, None]) / variance[:, None]
        likelihood = np.exp(-0.5 * (gap - gap.min(axis=1, keepdims=True)))
        probability[pair_index[batch]] = (likelihood * (scores >= threshold)).sum(axis=1) / likelihood.sum(axis=1)
    return probability


def predict_row_and_column(ours: TrainedPairs, functions: int) -> Floats:
    """Predict each pair from the mean probabilities of the victim's and the aggressor's other seen pairs."""
    seen = (ours.effective_overlaps >= 30).reshape(functions, functions)
    p = np.where(seen, np.nan_to_num(ours.probability).reshape(functions, functions), 0.0)
    row = (p.sum(axis=1, keepdims=True) - p + 0.12) / (seen.sum(axis=1, keepdims=True) - seen + 1)
    column = (p.sum(axis=0, keepdims=True) - p + 0.12) / (seen.sum(axis=0, keepdims=True) - seen + 1)
    probability: Floats = np.clip(row + column - p.sum() / max(seen.sum(), 1), 0.0, 1.0).ravel()
    return probability


def _predict_from_true_labels(scenario: cluster.Scenario, ours: TrainedPairs) -> Floats:
    """Predict the unseen pairs from the true labels of the seen pairs."""
    functions = scenario.setting.functions
    seen = (ours.effective_overlaps > 0).reshape(functions, functions)
    odds = np.where(seen, np.where(scenario.interferes, 6.0, -6.0), np.nan)
    predictions = predict_pairs(
        to_evidence(odds, seen.astype(np.float64)), scenario.profile, scenario.setting.interfering
    )
    return (
        np.full(len(ours.victim), np.nan) if predictions is None else predictions.lookup(ours.victim, ours.aggressor)
    )
