"""Tests of repeatedly writing the resource usage of activations."""

from datetime import timedelta
from pathlib import Path

import pyarrow as pa
import pytest

from featurestore.schemas import RESOURCE_USAGE
from featurestore.store.engine.database import Store
from featurestore.store.writes import activation_staging
from tests.support.functions.stores import NOON, select


def usage_rows(*numbers: int, cpu: float = 1.0) -> pa.Table:
    """Build one row per number, which is the activation ID. Each group of ten numbers shares a start time."""
    rows = [
        {
            "activation_id": str(number),
            "start": NOON + timedelta(seconds=number // 10),
            "function": f"guest/f{number % 3}",
            "cpu_seconds": cpu,
        }
        for number in numbers
    ]
    return pa.Table.from_pylist([dict.fromkeys(RESOURCE_USAGE.names) | row for row in rows], schema=RESOURCE_USAGE)


@pytest.mark.extended
@pytest.mark.parametrize("part", [1, 7, 1000])
def test_inserts_new_rows_and_replaces_changed_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: int
) -> None:
    monkeypatch.setattr(activation_staging, "USAGE_ROWS_PER_TRANSACTION", part)
    store = Store(tmp_path / "s.duckdb")

    def write(rows: pa.Table, cluster: str = "east") -> int:
        return sum(
            store.write(lambda con, chunk=chunk: activation_staging.write_resource_usage(con, cluster, chunk))
            for chunk in activation_staging.split_resource_usage(rows)
        )

    assert write(usage_rows()) == 0
    assert write(usage_rows(*range(40))) == 40
    assert write(usage_rows(*range(40))) == 0, "nothing new"
    assert write(usage_rows(*range(35, 50))) == 10, "five are already stored"
    assert write(usage_rows(3, 41, 60, cpu=2.0)) == 3, "two changed and one is new"
    assert write(usage_rows(3), "west") == 1, "of another cluster"
    stored = select(store, "SELECT cluster, activation_id::INT, cpu_seconds FROM activation_usage")
    changed = {3: 2.0, 41: 2.0, 60: 2.0}
    expected = [("east", number, changed.get(number, 1.0)) for number in [*range(50), 60]]
    assert sorted(stored) == sorted([*expected, ("west", 3, 1.0)])
