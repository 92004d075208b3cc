"""Save, list and select models in the store.

Each cluster has one active model and keeps a few recent ones. Every function takes the connection that
`Store.read` or `Store.write` provides.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.microseconds import from_micros
from featurestore.schemas import DETAIL_TABLES
from featurestore.snapshot import TABLES
from featurestore.store.engine.database import execute_counting
from featurestore.store.tables import loss_queries
from featurestore.store.tables.queries import query_arrow
from pipeline.errors import BadInput

#: Key of the window estimator's entries in a model's metrics.
WINDOWS_METRIC = "windows"

#: Store table for each model table of the snapshot.
SNAPSHOT_TABLES: Mapping[str, str] = {
    "pairs": "pairs",
    "functions": "function_profiles",
    "latencies": "latencies",
    "baselines": "baselines",
    "concurrency": "concurrency",
    "co_runner_sets": "co_runner_sets",
}

#: All tables of a model that the snapshot holds: those above, and those that only the findings need.
PUBLISHED_TABLES: Mapping[str, str] = {
    **SNAPSHOT_TABLES,
    **{name: name for name in ("window_pairs", "workload_assessments", "node_causes", "pair_plots")},
}

#: Store table for every table of a model, including diagnostics.
_MODEL_TABLES: Mapping[str, str] = {**PUBLISHED_TABLES, **{name: name for name in DETAIL_TABLES}}


@dataclass(frozen=True, slots=True)
class Model:
    """The metadata of a trained model.

    Attributes:
        model: Name, derived from the training time.
        cluster: Cluster that the model describes.
        created: When the training run started.
        period_start: Start of the training period.
        period_end: End of the training period.
        code_version: Product version that trained the model.
        reason: Why the model was trained.
        active: Whether this is the cluster's active model.
        metrics: JSON values such as counts and drift.
        number: Position among the cluster's models, starting at 1. It is 0 before the model is saved.
        pinned: Whether a user pinned the model, so that newer models do not replace it.
    """

    model: str
    cluster: str
    created: datetime
    period_start: datetime | None = None
    period_end: datetime | None = None
    code_version: str = ""
    reason: str = ""
    active: bool = True
    metrics: Mapping[str, Any] = field(default_factory=dict)
    number: int = 0
    pinned: bool = False


def save_model(con: DuckDBPyConnection, model: Model, tables: Mapping[str, pa.Table], *, keep: int = 5) -> None:
    """Save a model and its tables, replacing any model with the same name.

    If `model.active` is set, it replaces the active model unless that one is pinned.

    Args:
        con: Connection with an open write transaction.
        model: The model's metadata. The number is assigned here. Only `select_model` pins a model.
        tables: Tables named as in `SNAPSHOT_TABLES` and `DETAIL_TABLES`. Missing tables are empty.
        keep: Number of models to keep for the cluster. The active model is never deleted.
    """
    pinned = con.execute("SELECT 1 FROM models WHERE cluster = ? AND pinned", [model.cluster]).fetchone() is not None
    selected = model.active and not pinned
    [[number]] = con.execute(
        """
        SELECT coalesce(max(number) FILTER (model = $model), max(number) + 1, 1) FROM models WHERE cluster = $cluster
        """,
        {"model": model.model, "cluster": model.cluster},
    ).fetchall()
    same = con.execute("SELECT model FROM models WHERE cluster = ? AND model = ?", [model.cluster, model.model])
    _delete_models(con, model.cluster, [existing for (existing,) in same.fetchall()])
    if selected:
        con.execute("UPDATE models SET active = false WHERE cluster = ?", [model.cluster])
    con.execute(
        "INSERT INTO models VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, false)",
        [
            model.model,
            model.cluster,
            model.created,
            model.period_start,
            model.period_end,
            model.code_version,
            model.reason,
            selected,
            _encode_metrics(model),
            number,
        ],
    )
    insert_tables(con, model.cluster, model.model, tables)
    expired = con.execute(
        "SELECT model FROM models WHERE cluster = ? AND NOT active ORDER BY number DESC OFFSET ?",
        [model.cluster, max(0, keep - 1)],
    ).fetchall()
    _delete_models(con, model.cluster, [name for (name,) in expired])


def update_model(con: DuckDBPyConnection, model: Model, tables: Mapping[str, pa.Table]) -> None:
    """Replace the metrics and some tables of a saved model, unless it has been deleted."""
    key = [model.cluster, model.model]
    statement = "UPDATE models SET metrics = ? WHERE cluster = ? AND model = ?"
    if execute_counting(con, statement, [_encode_metrics(model), *key]):
        for name in tables:
            con.execute(f"DELETE FROM {_MODEL_TABLES[name]} WHERE cluster = ? AND model = ?", key)
        insert_tables(con, model.cluster, model.model, tables)


def _encode_metrics(model: Model) -> str:
    return json.dumps(dict(model.metrics), sort_keys=True, allow_nan=False)


def insert_tables(con: DuckDBPyConnection, cluster: str, model: str, tables: Mapping[str, pa.Table]) -> None:
    """Insert a trained model's result tables, such as its pair estimates, into the database."""
    for name, rows in tables.items():
        columns = [column for column in rows.column_names if column != "cluster"]
        column_list = ", ".join(f'"{column}"' for column in columns)
        con.register("learned", rows.select(columns))
        con.execute(
            f"INSERT INTO {_MODEL_TABLES[name]} (model, cluster, {column_list})"
            f" SELECT ?, ?, {column_list} FROM learned",
            [model, cluster],
        )
        con.unregister("learned")


def list_models(con: DuckDBPyConnection, cluster: str) -> list[Model]:
    """Return the cluster's saved models, newest first."""
    rows = con.execute(
        """
        SELECT model, cluster, created, period_start, period_end, code_version, reason, active, metrics, number,
            pinned
        FROM models WHERE cluster = ? ORDER BY number DESC
        """,
        [cluster],
    ).fetchall()
    return [
        Model(
            model,
            owner,
            _to_utc(created),
            _to_utc(since),
            _to_utc(until),
            code,
            reason,
            is_active,
            json.loads(metrics),
            number,
            pinned,
        )
        for model, owner, created, since, until, code, reason, is_active, metrics, number, pinned in rows
    ]


def get_active_model(con: DuckDBPyConnection, cluster: str) -> Model | None:
    """Return the cluster's active model, or None if it has no model yet."""
    return next((model for model in list_models(con, cluster) if model.active), None)


def needs_early_fit(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether a service has become slow since the last fit of the windows, for no known reason."""
    model = get_newest_model(con, cluster)
    until = model.metrics.get(WINDOWS_METRIC, {}).get("until") if model else None
    return until is not None and loss_queries.has_unexplained_delay(con, cluster, from_micros(until))


def get_newest_model(con: DuckDBPyConnection, cluster: str) -> Model | None:
    """Return the cluster's most recently saved model, or None if it has no model yet."""
    return next(iter(list_models(con, cluster)), None)


def find_model(con: DuckDBPyConnection, cluster: str, name_or_number: str) -> Model:
    """Return the model with the given name or number.

    Raises:
        BadInput: If the cluster has no such model.
    """
    candidates = list_models(con, cluster)
    for model in candidates:
        if name_or_number in (model.model, str(model.number)):
            return model
    available = ", ".join(str(model.number) for model in candidates) or "none"
    raise BadInput(f"model {name_or_number!r}: not found in cluster {cluster}; available models: {available}")


def select_model(con: DuckDBPyConnection, cluster: str, model: str, *, pinned: bool = True) -> None:
    """Make the model with the given name or number active, and pin it if `pinned` is true.

    Raises:
        BadInput: If the cluster has no such model.
    """
    name = find_model(con, cluster, model).model
    con.execute(
        """
        UPDATE models SET active = (model = $model), pinned = ($pinned AND model = $model) WHERE cluster = $cluster
        """,
        {"model": name, "pinned": pinned, "cluster": cluster},
    )


def read_table(
    con: DuckDBPyConnection, model: Model, name: str, filters: Mapping[str, str] | None = None
) -> pa.Table:
    """Read one result table of a saved model, such as its pair estimates, optionally filtered by column values.

    The cluster column is omitted.
    """
    names = DETAIL_TABLES[name].names if name in DETAIL_TABLES else TABLES[name].names
    columns = ", ".join(f'"{column}"' for column in names if column != "cluster")
    match = "".join(f' AND "{column}" = ?' for column in filters or ())
    query = f"SELECT {columns} FROM {_MODEL_TABLES[name]} WHERE model = ? AND cluster = ?{match} ORDER BY ALL"
    return query_arrow(con, query, [model.model, model.cluster, *(filters or {}).values()])


def read_activation_tables(con: DuckDBPyConnection, model: Model, names: Iterable[str]) -> dict[str, pa.Table]:
    """Read tables of a saved model, leaving out the pairs that were estimated from windows."""
    tables = {name: read_table(con, model, name) for name in names}
    if "pairs" in tables:
        tables["pairs"] = tables["pairs"].filter(tables["pairs"]["signal"].is_null())
    return tables


def _delete_models(con: DuckDBPyConnection, cluster: str, models: list[str]) -> None:
    if models:
        for store_table in ("models", *_MODEL_TABLES.values()):
            con.execute(f"DELETE FROM {store_table} WHERE cluster = ? AND model IN ?", [cluster, models])


def _to_utc(time: datetime | None) -> Any:
    return None if time is None else time.astimezone(UTC)
