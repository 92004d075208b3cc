"""Run ``import`` and ``learn`` in a temporary store, so that Python gets the same results as the commands."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.snapshot import Snapshot
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import IMPORT_SOURCE, ingest
from interference.registry.snapshot_builder import build_snapshot
from interference.training.engines.local import LocalEngine
from interference.training.trainer import Trainer
from jobs.config import Settings
from jobs.history.incident_search import search_import
from jobs.history.learn import training_config
from jobs.runtime import logs
from pipeline.records import Batch

CLUSTER: Final = "default"
_MARGIN: Final = timedelta(days=1)


@contextmanager
def train_model(batches: list[Batch], times: pa.ChunkedArray, **options: Any) -> Iterator[tuple[Store, Snapshot]]:
    """Train on the batches, in a period that covers all `times`. The `options` are fields of `TrainingConfig`."""
    logs.configure_for_library()
    settings = Settings.model_construct()  # The defaults, whatever the environment says.
    now: datetime = pc.max(times).as_py() + _MARGIN
    period = now - pc.min(times).as_py()
    with tempfile.TemporaryDirectory(prefix="colocate-") as directory:
        store = Store(Path(directory, "history.duckdb"), settings.store.deadline)
        config = replace(
            training_config(settings), snapshot_path=Path(directory, "snapshot"), period=period, **options
        )
        with store.session() as session:
            for batch in batches:
                ingest(session, CLUSTER, batch, collected=now, source=IMPORT_SOURCE)
                search_import(session, CLUSTER, batch)
            Trainer(session, config, CLUSTER, lambda: now + _MARGIN, LocalEngine(processes=False)).train()
            yield session, session.read(lambda con: build_snapshot(con, now))
