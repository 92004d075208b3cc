"""Decide whether a new model replaces the active one.

A new model is promoted unless a user pinned the active model, or the new model is worse. It is worse if it scores
lower on the hold-out split, which neither of them was trained on, or if it has lost all pairs. The hold-out consists
of activations, so estimates from windows are not compared.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.evaluation.holdout import NOT_COMPARED, WORSE, HoldoutResult, compare_models
from featurestore.registry import models
from featurestore.registry.models import Model
from featurestore.store.training_windows import read_holdout
from pipeline.records import Window

#: Reasons for not promoting a model. The values appear in run records and metrics: "chosen" means that a user pinned
#: the active model, and "worse" that the new model scored worse on the hold-out split or is empty.
PINNED, WORSE_ON_HOLDOUT = "chosen", "worse"
_USE_NEWEST_HINT = "run `colocate learn --use newest` to activate the newest model"


@dataclass(frozen=True, slots=True)
class Promotion:
    """The decision whether a newly trained model replaces the active one.

    Attributes:
        promoted: Whether the model becomes active.
        reason: `PINNED` or `WORSE_ON_HOLDOUT` if it does not, else "".
        message: An explanation for the user if it does not, else "".
        holdout: The result of the hold-out comparison, stored in the model's metrics.
    """

    promoted: bool = True
    reason: str = ""
    message: str = ""
    holdout: Mapping[str, Any] = field(default_factory=dict)

    @property
    def outcome(self) -> str:
        """The status of the training run: "partial" if the new model is worse on hold-out data, else "ok"."""
        return "partial" if self.reason == WORSE_ON_HOLDOUT else "ok"


@dataclass(frozen=True, slots=True)
class Incumbent:
    """The active model and the data needed to compare a new model with it.

    Attributes:
        active: The active model, if there is one.
        skip_reason: Why no comparison is possible, or "". If it is set, the tables are None.
        holdout_rows: The activations of the hold-out split.
        pairs: The active model's pair table.
    """

    active: Model | None
    skip_reason: str = ""
    holdout_rows: pa.Table | None = None
    pairs: pa.Table | None = None


def load_incumbent(con: DuckDBPyConnection, cluster: str, window: Window, *, holdout: bool) -> Incumbent:
    """Load the active model and the hold-out data on which a new model is compared with it.

    `holdout` says whether the new model was trained without that data. Otherwise no comparison is possible.
    """
    active = models.get_active_model(con, cluster)
    if active is None:
        return Incumbent(None, "there is no earlier model")
    if not holdout:
        return Incumbent(active, "the history is too short for a hold-out")
    # The stored key "aside" is true if the model was trained with the hold-out split excluded.
    if not active.metrics.get("holdout", {}).get("aside"):
        return Incumbent(active, f"model {active.number} was trained without a hold-out")
    pairs = models.read_activation_tables(con, active, ["pairs"])["pairs"]
    return Incumbent(active, "", read_holdout(con, cluster, window), pairs)


def decide_promotion(incumbent: Incumbent, pairs: pa.Table, *, holdout: bool, empty: bool = False) -> Promotion:
    """Score a new model's slowdown estimates against the active model's on hold-out data, and decide which to use.

    Args:
        incumbent: The active model.
        pairs: The new model's pairs that were learned from activations.
        holdout: Whether the new model was trained without the hold-out split.
        empty: Whether the new model has no pairs at all although the active one has, as after a loss of data.
    """
    comparison, skip_reason = HoldoutResult(NOT_COMPARED), incumbent.skip_reason
    if not skip_reason:
        comparison = compare_models(incumbent.holdout_rows, pairs, incumbent.pairs)
        if comparison.verdict == NOT_COMPARED:
            skip_reason = "the hold-out is still too small"
    record: dict[str, Any] = {"aside": holdout, "verdict": comparison.verdict, **_finite_fields(comparison)}
    if skip_reason:
        record["why"] = skip_reason
    if incumbent.active is None:
        return Promotion(holdout=record)
    if empty:
        record["empty"] = True
    return _build_promotion(incumbent.active, {**record, "against": incumbent.active.number})


def has_pairs(con: DuckDBPyConnection, model: Model | None) -> bool:
    """Return whether a saved model exists and has at least one pair."""
    query = "SELECT 1 FROM pairs WHERE cluster = ? AND model = ? LIMIT 1"
    return model is not None and bool(con.execute(query, [model.cluster, model.model]).fetchall())


def current_promotion(con: DuckDBPyConnection, cluster: str) -> Promotion:
    """Return whether the newest saved model is active, and why not, for a training run that produced no new model."""
    active, newest = models.get_active_model(con, cluster), models.get_newest_model(con, cluster)
    if active is None or newest is None or newest.promoted:
        return Promotion()
    return _build_promotion(active, newest.metrics.get("holdout", {}))


def _build_promotion(active: Model, record: Mapping[str, Any]) -> Promotion:
    if active.chosen:  # pinned by a user
        return Promotion(
            False, PINNED, f"model {active.number} is pinned and stays active; {_USE_NEWEST_HINT}", record
        )
    if record.get("empty"):
        message = (
            f"the new model was saved but not promoted: it has no pairs, unlike model {active.number}; if history was"
            f" lost, collect or restore it, or else {_USE_NEWEST_HINT}"
        )
        return Promotion(False, WORSE_ON_HOLDOUT, message, record)
    if record.get("verdict") == WORSE:
        message = (
            f"the new model was saved but not promoted: on {record['runs']:,} hold-out activations it is worse"
            f" than model {active.number} (mean log density {record['candidate']:.4f} against"
            f" {record['before']:.4f}, {record['difference']:+.4f} ± {record['error']:.4f}); {_USE_NEWEST_HINT}"
        )
        return Promotion(False, WORSE_ON_HOLDOUT, message, record)
    return Promotion(holdout=record)


def _finite_fields(comparison: HoldoutResult) -> dict[str, float]:
    values = {name: getattr(comparison, name) for name in HoldoutResult.__slots__ if name != "verdict"}
    return {name: value for name, value in values.items() if math.isfinite(value)}
