"""The share of prewarmed pods, and what they save."""

from datetime import timedelta

import pandas as pd
import pyarrow as pa
import pytest

from featurestore.records.finding_parts import PodStarts
from featurestore.store.engine.database import Store
from featurestore.store.reads.pod_starts import read_prewarmed_sizes, summarize_pods
from tests.support.functions.history import BEGIN, collected_placements, ingest_rows, simulate_history


def test_half_a_day_with_one_prewarmed_start_that_saved_three_seconds():
    rows = [
        (128, "wsk0-1-a-f", 500, 1, 4.0, 0, 10),
        (256, "wsk0-2-a-f", 25, 1, 4.0, 20, 30),
        (256, "wsk0-3-prewarm-nodejs20", 50, 1, 1.0, 40, 50),
        (256, "", 25, 0, None, 60, 43_200),
    ]
    pods = pd.DataFrame(rows, columns=["memory_mb", "pod", "activations", "starts", "start_s", "first", "last"])
    expected = PodStarts(
        own_share=0.25, prewarmed_share=0.5, memory_mb=256, unshared_memory_mb=288, saved_s_per_day=6
    )
    assert summarize_pods(pods.assign(function="a/f", kind="nodejs:20"), {272}) == {"a/f": expected}


@pytest.mark.slow
def test_only_recent_pods_next_to_functions_count_as_prewarmed(tmp_path):
    simulated = collected_placements(simulate_history(functions=3, nodes=2))
    action_pod = simulated.to_pylist()[0]
    rows = [action_pod]
    for namespace, size, hours in [("openwhisk", 256, 3), ("openwhisk", 272, 1), ("batch", 288, 3)]:
        ended = BEGIN + timedelta(hours=hours)
        identity = {"uid": str(size), "namespace": namespace, "pod": f"wsk0-{size}-prewarm", "function": None}
        rows.append(action_pod | identity | {"memory_limit_bytes": size * 2**20, "ended": ended, "at": ended})
    store = Store(tmp_path / "history.duckdb")
    ingest_rows(store, "placements", pa.Table.from_pylist(rows, simulated.schema), BEGIN)
    assert store.read(lambda con: read_prewarmed_sizes(con, "c1", BEGIN + timedelta(hours=2))) == {256}
