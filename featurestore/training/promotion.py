"""Whether a new model takes the place of the one that answers: not where a person chose that one, nor where the new
one is worse on what neither has seen."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.evaluation import holdout
from featurestore.evaluation.holdout import NOT_COMPARED, WORSE, HoldoutResult
from featurestore.registry import models
from featurestore.registry.models import Model
from featurestore.store import windows
from pipeline.records import Window

#: Why a model does not answer, as the run's record and the metrics say it.
PINNED, HELD_BACK = "chosen", "worse"
_USE_NEWEST_HINT = "`colocate learn --use newest` lets the newest answer"


@dataclass(frozen=True, slots=True)
class Promotion:
    """*promoted*, else the *reason* in a word; *message* says it in a sentence, "" where there is nothing to say.
    *holdout* is for the model's record."""

    promoted: bool = True
    reason: str = ""
    message: str = ""
    holdout: Mapping[str, Any] = field(default_factory=dict)

    @property
    def outcome(self) -> str:
        """How the run ended, for its record: a model that is worse than the one before is no whole success."""
        return "partial" if self.reason == HELD_BACK else "ok"


@dataclass(frozen=True, slots=True)
class Incumbent:
    """What a new model is compared with: the one that is *answering*, *why* nothing can be compared ("": it can), the
    runs that were set aside and that model's pairs, and the *newest* model that is saved."""

    active: Model | None
    newest: Model | None
    skip_reason: str = ""
    tables: tuple[pa.Table, ...] = ()

    @property
    def rows(self) -> int:
        """How much there is to compare."""
        return sum(table.num_rows for table in self.tables)


def load_incumbent(
    con: DuckDBPyConnection,
    cluster: str,
    span: Window,
    *,
    aside: bool,
    carried: tuple[str, pa.Table] | None = None,
) -> Incumbent:
    """Copy what a new model of *cluster*, learned of *span* with a part set *aside*, is to be compared with.

    *carried* are the pairs of a model, by its name, that were copied already.
    """
    saved = models.list_models(con, cluster)
    known, newest = next((model for model in saved if model.promoted), None), next(iter(saved), None)
    why = _comparison_skip_reason(known, aside)
    if known is None or why:
        return Incumbent(known, newest, why)
    pairs = (
        carried[1] if carried is not None and carried[0] == known.model else models.read_table(con, known, "pairs")
    )
    return Incumbent(known, newest, "", (windows.read_holdout(con, cluster, span), pairs))


def decide_promotion(found: Incumbent, pairs: pa.Table, *, aside: bool) -> Promotion:
    """Return whether a new model with *pairs*, learned with a part set *aside*, is to answer."""
    answering, why, tables = found.active, found.skip_reason, found.tables
    verdict = HoldoutResult(NOT_COMPARED)
    if tables:
        verdict = holdout.compare_models(tables[0], pairs, tables[1])
        why = "too little was set aside yet" if verdict.word == NOT_COMPARED else ""
    record = {"aside": aside, "verdict": verdict.word, **_finite_fields(verdict)} | ({"why": why} if why else {})
    if answering is None:
        return Promotion(holdout=record)
    record["against"] = answering.number
    return _build_promotion(answering, verdict.word == WORSE, record)


def current_promotion(found: Incumbent) -> Promotion:
    """Return whether the newest model that is saved answers, where there is no newer one."""
    if found.active is None or found.newest is None or found.newest.promoted:
        return Promotion()
    record = found.newest.metrics.get("holdout", {})
    return _build_promotion(found.active, record.get("verdict") == WORSE, record)


def _build_promotion(answering: Model, worse: bool, record: Mapping[str, Any]) -> Promotion:
    if answering.chosen:
        said = f"model {answering.number} was chosen by hand and goes on answering; {_USE_NEWEST_HINT}"
        return Promotion(False, PINNED, said, record)
    if worse:
        said = (
            f"the new model is saved but does not answer: on {record['runs']:,} runs that were set aside it is worse"
            f" than model {answering.number} (mean log density {record['candidate']:.4f} against"
            f" {record['before']:.4f}, {record['difference']:+.4f} ± {record['error']:.4f}); {_USE_NEWEST_HINT}"
        )
        return Promotion(False, HELD_BACK, said, record)
    return Promotion(holdout=record)


def _comparison_skip_reason(answering: Model | None, aside: bool) -> str:
    """Return why nothing can be compared with the model that answers, "" where something can."""
    if answering is None:
        return "there is no model before it"
    if not aside:
        return "too little history to set a part of it aside"
    if not answering.metrics.get("holdout", {}).get("aside"):
        return f"model {answering.number} has seen all of its history"
    return ""


def _finite_fields(verdict: HoldoutResult) -> dict[str, float]:
    values = {name: getattr(verdict, name) for name in HoldoutResult.__slots__ if name != "word"}
    return {name: value for name, value in values.items() if math.isfinite(value)}
