"""Helpers for store tests: a reference time, activation records and batch ingestion."""

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa

from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import IngestResult, ingest
from pipeline.records import Batch, Rejection
from pipeline.schemas import TABLES
from tests.support.functions.activations import activation

#: Reference time of the tests.
NOON = datetime(2025, 6, 1, 12, tzinfo=UTC)
NOON_MS = 1_748_779_200_000
OVERLAP = timedelta(minutes=10)


def minutes(count: float) -> timedelta:
    return timedelta(minutes=count)


def record(number: int, **changed: Any) -> dict[str, Any]:
    """Build an activation of guest/hello that starts `number` seconds after noon. None removes a field."""
    fields = activation(number, NOON_MS + number * 1000) | changed
    return {name: value for name, value in fields.items() if value is not None}


def write_page(path: Path, records: Iterable[object]) -> Path:
    """Write records to a file as a JSON array."""
    path.write_text(json.dumps(list(records)), encoding="utf-8")
    return path


def rows(table: str, *values: Mapping[str, object]) -> pa.Table:
    """Build the rows of a batch. Unspecified columns are null."""
    return pa.Table.from_pylist([dict(row) for row in values], schema=TABLES[table])


def put(
    store: Store,
    table: str,
    *values: Mapping[str, object],
    at: datetime = NOON,
    complete: bool = True,
    refused: tuple[Rejection, ...] = (),
    watermark: datetime | None = None,
) -> IngestResult:
    """Ingest rows into a table for the cluster ``east``."""
    batch = Batch(table, rows=rows(table, *values), complete=complete, rejected=refused, watermark=watermark)
    return ingest(store, "east", batch, collected=at)


def put_pages(store: Store, *files: Path, watermark: datetime | None = None, scope: str = "") -> IngestResult:
    """Ingest pages of activation records for cluster ``east``."""
    batch = Batch("activations", files=files, watermark=watermark, scope=scope)
    return ingest(store, "east", batch, collected=NOON)


def activations(store: Store, cluster: str, since: datetime, until: datetime) -> pa.Table:
    """Return the stored activations that started in [since, until), in order."""
    query = 'FROM activations WHERE cluster = ? AND "start" >= ? AND "start" < ? ORDER BY "start", activation_id'
    table = store.read(lambda con: con.sql(query, params=[cluster, since, until]).to_arrow_table())
    return table.drop_columns(["cluster", "collected", "arrived", "weight", "is_tail_sampled", "call_ms", "calls"])


def select(store: Store, query: str) -> list[tuple[Any, ...]]:
    """Run a query and return its rows."""
    return store.read(lambda con: con.execute(query).fetchall())
