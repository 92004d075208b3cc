"""The last step of every fit on activations: collect the pair table and the metrics in a `TrainingResult`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.functions import diagnostic_tables
from featurestore.functions.estimator import Estimator
from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.incremental.training_state import ClusterTraits
from featurestore.functions.types import SparseFit
from featurestore.schemas import RESOURCE_USAGE
from featurestore.training.engines import output_tables
from featurestore.training.engines.base import TrainingResult
from featurestore.training.engines.cluster_traits import estimate_full_nodes
from featurestore.training.engines.preparation import PreparedData


@dataclass(frozen=True, slots=True)
class Coverage:
    """The number of a model's training activations, and the end of the last one (epoch microseconds, or 0)."""

    rows: int
    last_end: int

    @classmethod
    def from_metrics(cls, metrics: Mapping[str, Any]) -> "Coverage":
        """Read the number of training rows and the time of the last one from a model's stored metrics."""
        return cls(*metrics.get("seen", (0, 0)))

    def to_metrics(self) -> dict[str, Any]:
        """Return the number of training rows and the time of the last one as entries for a model's metrics."""
        return {"seen": [self.rows, self.last_end], "training_rows": self.rows}


def build_result(
    prepared: PreparedData,
    model: Estimator[Any, SparseFit],
    span: tuple[int | None, int | None],
    tables: Mapping[str, pa.Table],
    metrics: Mapping[str, Any],
    traits: ClusterTraits,
) -> TrainingResult:
    """Assemble a `TrainingResult` from a fitted model's slowdown estimates and the other tables and metrics.

    Args:
        prepared: The training data.
        model: The fitted estimator.
        span: Start of the first and end of the last training row in epoch microseconds, or None without any.
        tables: The other snapshot tables.
        metrics: The other metrics.
        traits: The cluster's traits.
    """
    table = model.predict()
    activations = prepared.activations
    pairs = output_tables.build_pair_table(activations.functions, table, *span)
    fits = [fit for fit in model.fits_ if activations.functions[fit.victim].as_py() not in traits.busy_usage]
    metrics = {**metrics, "full_nodes": estimate_full_nodes(traits, tables["concurrency"], tables["latencies"])}
    return TrainingResult(
        {"pairs": pairs, **tables},
        prepared.resource_usage,
        prepared.attribution,
        {**count_metrics(prepared, pairs), **fit_metrics(activations, fits), **metrics},
        details=diagnostic_tables.build_fit_tables(activations.functions, activations.node_types, model.fits_, table),
    )


def build_empty_result() -> TrainingResult:
    """Return the result for a cluster that has no activations. It does not by itself make a new model."""
    metrics = {"attribution": {}, "activations": 0, "functions": 0, "pairs": {}, **Coverage(0, 0).to_metrics()}
    return TrainingResult(
        output_tables.empty_tables(),
        RESOURCE_USAGE.empty_table(),
        {},
        metrics,
        changed=False,
        details=diagnostic_tables.empty_detail_tables(),
    )


def count_metrics(prepared: PreparedData, pairs: pa.Table) -> dict[str, Any]:
    """Return counts to store with a trained model: the activations read, and the function pairs by status.

    A pair's status is the model's conclusion on whether one function slows down the other.
    """
    status = pc.value_counts(pairs["status"].cast(pa.string())).to_pylist()
    return {
        "attribution": dict(prepared.attribution),
        "activations": prepared.n_activations,
        "composites": prepared.composites,
        "placed": prepared.placed,
        "pairs": {row["values"]: row["counts"] for row in status},
    }


def fit_metrics(activations: Activations, fits: Sequence[SparseFit]) -> dict[str, Any]:
    """Return model metrics about the regressions: how many functions could not be fitted, by reason, and drift.

    A function's drift measures how far its most recent durations deviate from the model.
    """
    unfitted: dict[str, int] = {}
    drift: dict[str, float] = {}
    for fit in fits:
        if fit.reason:
            unfitted[fit.reason] = unfitted.get(fit.reason, 0) + 1
        elif fit.drift == fit.drift:  # not NaN
            drift[activations.functions[fit.victim].as_py()] = round(float(fit.drift), 3)
    return {"unfitted": unfitted, "drift": drift}
