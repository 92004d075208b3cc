"""List the saved models and select the active one (``colocate learn --list`` and ``--use``)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any

from duckdb import DuckDBPyConnection

from featurestore.records.verdicts import PairStatus
from featurestore.store.engine.database import Store
from featurestore.store.tables.profile_history import record_profiles
from interference.registry import models
from interference.registry.models import Model
from jobs.config import Settings
from jobs.history.findings_update import assess_and_publish
from pipeline.errors import BadInput

#: Value of ``--use`` that selects the newest model and lets later ones replace it.
NEWEST = "newest"

_PAIR_STATUSES = tuple(status.value for status in PairStatus)

#: Columns of the model list.
COLUMNS = (
    "number",
    "model",
    "active",
    "created",
    "period_start",
    "period_end",
    "code_version",
    "reason",
    "activations",
    "training_rows",
    "functions",
    "observed",
    "predicted",
    "unknown",
    "shared_cause",
    "related",
    "windows",
    "workloads",
    "cluster",
)

#: The columns shown in a human-readable table.
DEFAULT_COLUMNS = (
    "number",
    "active",
    "created",
    "activations",
    "windows",
    "observed",
    "reason",
    "cluster",
)


@dataclass(frozen=True, slots=True)
class ModelSelection:
    """The result of ``colocate learn --use``, which selects the saved model that recommendations use.

    `snapshot` is the version of the file that was published with that model. `words` is the message for the user.
    """

    model: str
    number: int
    cluster: str
    snapshot: str
    words: str


def list_model_rows(store: Store, clusters: Sequence[str]) -> list[dict[str, Any]]:
    """Return one table row per saved model for ``colocate learn --list``, newest first within each cluster."""
    return [_model_row(model) for name in clusters for model in store.read(partial(models.list_models, cluster=name))]


def _model_row(model: Model) -> dict[str, Any]:
    pairs: Mapping[str, int] = model.metrics.get("pairs", {})
    windows: Mapping[str, int] = model.metrics.get("windows", {})
    metadata = {name: getattr(model, name) for name in COLUMNS if name in Model.__dataclass_fields__}
    active = "yes" if model.active else ""
    return {
        **metadata,
        "active": "pinned" if model.pinned else active,
        **{name: model.metrics.get(name) for name in ("activations", "training_rows", "functions")},
        **{name: pairs.get(name, 0) for name in _PAIR_STATUSES},
        "windows": windows.get("rows"),
        "workloads": windows.get("workloads"),
    }


def select_model(
    settings: Settings, store: Store, cluster: str, name_or_number: str, now: Callable[[], datetime]
) -> ModelSelection:
    """Make recommendations use a saved model, given by number or name, and publish it to the server.

    The model stays active even after later training runs. The name ``newest`` instead selects the latest model and
    lets later models replace it.

    Raises:
        BadInput: If there is no such model.
    """
    unpin = name_or_number == NEWEST

    def select(con: DuckDBPyConnection) -> Model:
        if unpin and not models.list_models(con, cluster):
            raise BadInput(f"--use: cluster {cluster} has no model yet; run colocate learn first")
        model = models.list_models(con, cluster)[0] if unpin else models.find_model(con, cluster, name_or_number)
        models.select_model(con, cluster, model.model, pinned=not unpin)
        record_profiles(con, cluster, now())
        return model

    model = store.write(select)
    snapshot = assess_and_publish(settings, store, cluster, now)
    later = (
        "newer models will replace it" if unpin else f"it stays active until you run `colocate learn --use {NEWEST}`"
    )
    message = f"model {model.number} ({model.model}) of cluster {cluster} is now active; {later}"
    return ModelSelection(model.model, model.number, cluster, snapshot.version, message)
