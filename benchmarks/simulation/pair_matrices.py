"""Convert between the estimator's sparse results and victim-by-aggressor matrices, in which the truth is known."""

from collections.abc import Sequence
from dataclasses import fields
from typing import Any

import numpy as np

from featurestore.array_types import Floats
from featurestore.functions.estimator import InterferenceModel
from featurestore.functions.pairs.classify import PairTable
from featurestore.functions.types import (
    EstimatorOptions,
    PairEvidence,
    PairPredictions,
    SparseFit,
    VictimFit,
    to_sparse_fit,
)
from featurestore.records.verdicts import Reason


def estimate_pairs(
    fits: Sequence[VictimFit | SparseFit], profiles: Floats | None = None, options: EstimatorOptions | None = None
) -> PairTable:
    """Return the pair table that `InterferenceModel` builds from one fit per function."""
    return InterferenceModel(options).combine([to_sparse_fit(fit) for fit in fits], profiles).predict()


def to_dense(table: PairTable, functions: int) -> PairTable:
    """Return a table with a row for every pair of functions, ordered by victim and then aggressor."""
    victim, aggressor = np.divmod(np.arange(functions * functions), max(functions, 1))
    rows = table.victim * functions + table.aggressor
    defaults = {"effective_overlaps": 0.0, "activations": 0, "discovered": False}
    columns: dict[str, Any] = {}
    for name in (field.name for field in fields(table) if field.name not in ("victim", "aggressor", "reason")):
        if (values := getattr(table, name)) is not None:
            columns[name] = np.full(len(victim), defaults.get(name, np.nan), values.dtype)
            columns[name][rows] = values
    reason = np.array([Reason.TOO_FEW_OVERLAPS] * len(victim), object)
    reason[rows] = table.reason
    return PairTable(victim, aggressor, reason.tolist(), **columns)


def to_evidence(log_odds: Floats, weight: Floats) -> PairEvidence:
    """Convert matrices of log likelihood ratios and weights. A NaN ratio marks a pair that never ran together."""
    victim, aggressor = np.nonzero(np.isfinite(log_odds))
    return PairEvidence(len(log_odds), victim, aggressor, log_odds[victim, aggressor], weight[victim, aggressor])


def to_predictions(probability: Floats) -> PairPredictions:
    """Convert a matrix of probabilities that covers all functions."""
    return PairPredictions(np.arange(len(probability)), probability)
