"""Tests that compare usage sample ingestion with a dictionary as the reference model."""

import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from featurestore.store.engine.database import Store
from featurestore.store.writes import upserts
from featurestore.store.writes.ingest import IngestResult
from tests.support.functions.stores import NOON, minutes, put, select

#: A sample is a pod, a metric, a step and a value, each from a small range so that keys collide.
SAMPLES = st.tuples(st.integers(0, 3), st.integers(0, 1), st.integers(0, 2), st.integers(0, 2))
BATCHES = st.lists(st.lists(SAMPLES, max_size=15), min_size=1, max_size=3)
Key = tuple[int, int, int]


def sample(pod: int, metric: int, step: int, value: float) -> dict[str, Any]:
    named = {
        "scope": "pod",
        "namespace": "apps",
        "name": f"web-{pod}",
        "metric": ("cpu_cores", "memory_bytes")[metric],
    }
    return named | {"at": NOON + minutes(5 * step), "value": value}


def stored(store: Store) -> list[tuple[Any, ...]]:
    return select(store, 'SELECT name, metric, "at", value FROM usage ORDER BY ALL')


def expected(model: dict[Key, int]) -> list[tuple[Any, ...]]:
    rows = (sample(*key, value) for key, value in model.items())
    return sorted((row["name"], row["metric"], row["at"], row["value"]) for row in rows)


@pytest.mark.extended
@settings(max_examples=10, deadline=None)
@given(batches=BATCHES, part=st.sampled_from([1, 4, 1000]))
def test_last_value_of_each_sample_wins(batches: Sequence[Sequence[Any]], part: int) -> None:
    model: dict[Key, int] = {}
    with tempfile.TemporaryDirectory() as directory, mock.patch.object(upserts, "SAMPLES_PER_TRANSACTION", part):
        store = Store(Path(directory) / "s.duckdb")
        for batch in batches:
            incoming = {(pod, metric, step): value for pod, metric, step, value in batch}
            rows = sum(model.get(key) != value for key, value in incoming.items())
            written = put(store, "usage", *(sample(*entry) for entry in batch))
            assert written == IngestResult(rows=rows, duplicates=len(batch) - rows)
            model |= incoming
            assert stored(store) == expected(model)


@pytest.mark.parametrize("killed", range(4))
@pytest.mark.slow
def test_interrupted_ingestion_is_completed_by_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, killed: int
) -> None:
    monkeypatch.setattr(upserts, "SAMPLES_PER_TRANSACTION", 10)
    store = Store(tmp_path / "s.duckdb")
    batch = [sample(pod, metric, step, pod) for pod in range(6) for metric in range(2) for step in range(3)]
    incoming = {(pod, metric, step): pod for pod in range(6) for metric in range(2) for step in range(3)}
    original_write, row_counts = Store.write, [0]

    def write(self: Store, work: Any, prepared: Any = None) -> Any:
        if len(row_counts) > killed:
            raise KeyboardInterrupt
        done = original_write(self, work, prepared)
        row_counts.append(len(stored(self)))
        return done

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Store, "write", write)
        put(store, "usage", *batch, watermark=NOON)
    assert row_counts == [0, 10, 20, 30][: killed + 1]
    assert select(store, "FROM watermarks") == []
    rows = len(batch) - row_counts[-1]
    assert put(store, "usage", *batch, watermark=NOON) == IngestResult(rows=rows, duplicates=row_counts[-1])
    assert stored(store) == expected(incoming)
    assert len(select(store, "FROM watermarks")) == 1


def test_samples_are_stored_in_time_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Storing samples in time order keeps the range that each transaction scans small."""
    monkeypatch.setattr(upserts, "SAMPLES_PER_TRANSACTION", 4)
    store = Store(tmp_path / "s.duckdb")
    put(store, "usage", *(sample(pod, 0, step, 1.0) for pod in range(4) for step in (2, 0, 1)))
    assert select(store, 'SELECT "at" FROM usage') == [
        (NOON + minutes(5 * step),) for step in (0, 1, 2) for _ in range(4)
    ]
