"""Tests of reading hold-out activations from the store."""

from datetime import UTC, datetime

import numpy as np
import pyarrow as pa
import pytest

from featurestore.arrow_conversion import TIME, to_micros
from featurestore.holdout_split import HOLDOUT_BLOCK_US, hash_nodes, is_holdout
from featurestore.store import training_windows
from featurestore.store.database import Store
from pipeline.records import Window

#: The window starts in the middle of a block, and some activations start before it.
SINCE, UNTIL = 480_000 * HOLDOUT_BLOCK_US + HOLDOUT_BLOCK_US // 2, 480_060 * HOLDOUT_BLOCK_US
START = np.arange(SINCE - HOLDOUT_BLOCK_US, UNTIL, HOLDOUT_BLOCK_US // 50) + 7
END = START + HOLDOUT_BLOCK_US // 5
NODES = [f"n{number % 7}" for number in range(len(START))]


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    def fill(con):
        ids = [str(number) for number in range(len(START))]
        times = {"start": pa.array(START).cast(TIME), "end": pa.array(END).cast(TIME)}
        con.register("fixture", pa.table({"activation_id": ids, "node": NODES, **times}))
        con.execute("INSERT INTO activation_use BY NAME SELECT 'c' AS cluster, 'f' AS function, * FROM fixture")
        con.execute(
            "INSERT INTO activations BY NAME"
            " SELECT 'c' AS cluster, 'f' AS function, '' AS version, '' AS kind, false AS composite,"
            " 0 AS status_code, '' AS caused_by, now() AS collected, * FROM fixture"
        )

    store_ = Store(tmp_path_factory.mktemp("heldout") / "history.duckdb")
    store_.write(fill)
    return store_


@pytest.mark.parametrize("max_rows", [1, 7, 8, 50, 170, 10_000])
def test_returns_newest_holdout_activations(store, max_rows):
    touching = {
        (int(at[row] // HOLDOUT_BLOCK_US), int(START[row]))
        for at in (START, END)
        for row in np.flatnonzero(
            is_holdout(hash_nodes(NODES), at) & (START >= SINCE) & (at < UNTIL + HOLDOUT_BLOCK_US)
        )
    }
    assert 170 < len(touching) < 10_000
    span = Window(*(datetime.fromtimestamp(at / 1e6, UTC) for at in (SINCE, UNTIL)))
    table = store.read(lambda con: training_windows.read_holdout(con, "c", span, max_rows))
    copied = zip(table["hour"].to_pylist(), to_micros(table["start"]).tolist(), strict=True)
    assert list(copied) == sorted(touching, reverse=True)[:max_rows]
