"""Decide whether a new model replaces the active one.

It does, unless a user pinned the active model, or the new model has lost all pairs, as it does after a loss of data.
"""

from dataclasses import dataclass

from duckdb import DuckDBPyConnection

from interference.registry import models
from interference.registry.models import Model

#: Reasons for holding a model back. They appear in run records and metrics.
PINNED = "pinned"
EMPTY = "empty"
_USE_NEWEST_HINT = "run `colocate learn --use newest` to select the newest model"


@dataclass(frozen=True, slots=True)
class HeldBack:
    """Why the newest model is not the active one. Both fields are empty if it is.

    Attributes:
        reason: `PINNED` or `EMPTY`.
        message: An explanation for the user.
    """

    reason: str = ""
    message: str = ""


def check_new_model(con: DuckDBPyConnection, cluster: str, *, has_pairs: bool) -> HeldBack:
    """Decide whether a model that is about to be saved must be held back."""
    active = models.get_active_model(con, cluster)
    if active is None:
        return HeldBack()
    if active.pinned:
        return HeldBack(PINNED, f"model {active.number} is pinned and stays active; {_USE_NEWEST_HINT}")
    if not has_pairs and _has_pairs(con, active):
        message = (
            f"the new model has no pairs, so model {active.number} stays active; if history was lost, collect or"
            f" restore it, or else {_USE_NEWEST_HINT}"
        )
        return HeldBack(EMPTY, message)
    return HeldBack()


def check_newest_model(con: DuckDBPyConnection, cluster: str) -> HeldBack:
    """Return why the newest saved model is held back, for a training run that produced no new model."""
    newest = models.get_newest_model(con, cluster)
    if newest is None or newest.active:
        return HeldBack()
    return check_new_model(con, cluster, has_pairs=_has_pairs(con, newest))


def _has_pairs(con: DuckDBPyConnection, model: Model) -> bool:
    query = "SELECT 1 FROM pairs WHERE cluster = ? AND model = ? LIMIT 1"
    return bool(con.execute(query, [model.cluster, model.model]).fetchall())
