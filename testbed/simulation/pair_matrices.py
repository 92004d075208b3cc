"""Convert between the estimator's sparse results and victim-by-aggressor matrices, in which the truth is known."""

from collections.abc import Sequence
from dataclasses import fields
from typing import Any

import numpy as np

from featurestore.records.verdicts import Reason
from interference.functions.estimator import InterferenceModel
from interference.functions.pairs.classify import PairTable
from interference.functions.types import (
    EstimatorOptions,
    SparseFit,
    VictimFit,
    to_sparse_fit,
)


def estimate_pairs(fits: Sequence[VictimFit | SparseFit], options: EstimatorOptions | None = None) -> PairTable:
    """Return the pair table that `InterferenceModel` builds from one fit per function."""
    return InterferenceModel(options).combine([to_sparse_fit(fit) for fit in fits]).predict()


def to_dense(table: PairTable, functions: int) -> PairTable:
    """Return a table with a row for every pair of functions, ordered by victim and then aggressor."""
    victim, aggressor = np.divmod(np.arange(functions * functions), max(functions, 1))
    rows = table.victim * functions + table.aggressor
    defaults = {"effective_overlaps": 0.0, "activations": 0, "discovered": False}
    columns: dict[str, Any] = {}
    for name in (field.name for field in fields(table) if field.name not in ("victim", "aggressor", "reason")):
        values = getattr(table, name)
        columns[name] = np.full(len(victim), defaults.get(name, np.nan), values.dtype)
        columns[name][rows] = values
    reason = np.array([Reason.TOO_FEW_OVERLAPS] * len(victim), object)
    reason[rows] = table.reason
    return PairTable(victim, aggressor, reason.tolist(), **columns)
