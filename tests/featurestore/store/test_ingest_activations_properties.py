"""Tests that compare activation ingestion with a dictionary as the reference model."""

import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from featurestore.store.engine.database import Store, staging_connection
from featurestore.store.writes import activation_staging, ingest
from featurestore.store.writes.ingest import IngestResult
from tests.support.functions.stores import NOON, NOON_MS, put_pages, record, select, write_page

#: A record is a number (its ID and start) and a version, so that one ID can arrive with different content.
BATCHES = st.lists(st.lists(st.tuples(st.integers(0, 12), st.integers(0, 3)), max_size=12), min_size=1, max_size=3)


@settings(max_examples=8, deadline=None)
@given(batches=BATCHES, split=st.integers(1, 5), part=st.sampled_from([1, 3, 1000]))
@pytest.mark.slow
def test_first_batch_wins_and_last_record_within_a_batch_wins(
    batches: list[list[tuple[int, int]]], split: int, part: int
) -> None:
    model: dict[str, str] = {}
    with tempfile.TemporaryDirectory() as directory, mock.patch.object(ingest, "ACTIVATIONS_PER_TRANSACTION", part):
        store = Store(Path(directory) / "s.duckdb")
        for batch in batches:
            records = [record(number, version=str(version)) for number, version in batch]
            files = [
                write_page(Path(directory) / f"{first}.json", records[first : first + split])
                for first in range(0, len(records), split)
            ]
            fresh = {
                entry["activationId"]: entry["version"] for entry in records if entry["activationId"] not in model
            }
            written = put_pages(store, *files)
            assert written == IngestResult(rows=len(fresh), duplicates=len(records) - len(fresh))
            model |= fresh
        stored = select(store, "SELECT activation_id, version FROM activations")
        assert sorted(stored) == sorted(model.items())


def test_large_batch_advances_watermark_in_last_transaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ingest, "ACTIVATIONS_PER_TRANSACTION", 10)
    store = Store(tmp_path / "s.duckdb")
    starts = [*range(25), *range(25)]  # records with the same start must stay in one transaction
    history = [record(n, start=NOON_MS + start, end=NOON_MS + start) for n, start in enumerate(starts)]
    file = write_page(tmp_path / "p.json", history)
    original_write, counts = Store.write, []

    def write(self: Store, work: Any, prepared: Any = None) -> Any:
        counts.append(
            select(self, "SELECT count(*) FROM activations") + select(self, "SELECT count(*) FROM watermarks")
        )
        return original_write(self, work, prepared)

    with monkeypatch.context() as patch:
        patch.setattr(Store, "write", write)
        assert put_pages(store, file, watermark=NOON) == IngestResult(rows=50)
    assert counts == [[(before,), (0,)] for before in (0, 10, 20, 30, 40)]
    assert put_pages(store, file, watermark=NOON) == IngestResult(duplicates=50)
    assert select(store, "SELECT count(*), count(DISTINCT activation_id) FROM activations") == [(50, 50)]
    assert len(select(store, "FROM watermarks")) == 1


@pytest.mark.slow
def test_staging_preserves_file_and_record_order(tmp_path: Path) -> None:
    """Deduplication relies on this order, even when files are read in parallel."""
    files = [
        write_page(tmp_path / f"{n:03d}.json", [record(n * 50 + k) for k in range(50)]) for n in reversed(range(60))
    ]
    with staging_connection() as con:
        activation_staging.stage_files(con, files)
        ids = [int(text, 16) for (text,) in con.execute("SELECT activation_id FROM staged ORDER BY rowid").fetchall()]
    assert ids == [n * 50 + k for n in reversed(range(60)) for k in range(50)]
