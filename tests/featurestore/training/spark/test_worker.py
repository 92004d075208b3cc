"""The parts of the Spark engine that run without Spark: routing, serialization and merging."""

import datetime as dt
import pickle
import zlib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from featurestore.array_types import OPEN_END
from featurestore.functions.features.concurrency import ClusterEvents, build_events
from featurestore.functions.features.design_matrix import compute_exposure, iter_designs
from featurestore.functions.features.exposure import Exposure
from featurestore.functions.features.saturation import Executions
from featurestore.schemas import EXPORT_TABLES
from featurestore.training.engines.time_partitions import DAY, HOUR
from featurestore.training.spark import parquet_reader, result_merging, serialization, worker
from tests.support.activation_arrays import NAMES, NODES, TYPES, make_activations


def random_intervals(seed):
    """Activations of up to three days within five days, and partition edges. The last partition is open-ended."""
    rng = np.random.default_rng(seed)
    start = rng.integers(0, 5 * DAY, 200)
    until = start + (rng.exponential(0.2, 200) * rng.choice([0.01, 1, 5], 200) * DAY).astype(np.int64)
    edges = np.array([DAY, int(1.5 * DAY), 2 * DAY, 3 * DAY, 3 * DAY + HOUR, OPEN_END])
    fitted = (
        (until >= DAY) & (until - start <= DAY) & (rng.random(200) < 0.5) & ~((until >= 2 * DAY) & (until < 3 * DAY))
    )
    return start, until, fitted, edges


def test_routes_activations_to_exactly_the_partitions_that_need_them():
    for seed in range(20):
        start, until, fitted, edges = random_intervals(seed)
        firsts = np.full(len(edges) - 1, OPEN_END)
        expected = set()
        for partition in range(len(edges) - 1):
            selected = fitted & (until >= edges[partition]) & (until < edges[partition + 1])
            if not selected.any():
                continue
            firsts[partition] = start[selected].min()
            for row in range(len(start)):
                before = start[row] - 1_000 < edges[partition + 1]  # the minimum duration is 1 ms
                if start[row] >= edges[partition] - DAY and before and until[row] >= firsts[partition]:
                    expected.add((row, partition))
        actual = list(
            zip(*(item.tolist() for item in worker.match_partitions(start, until, edges, firsts)), strict=True)
        )
        assert len(actual) == len(set(actual))
        assert set(actual) == expected
        assert expected
        assert firsts[2] == OPEN_END


def test_activations_and_exposure_round_trip_in_any_batch_order():
    source = make_activations(
        [10, 20, 20, 30, 40], [40, 25, 50, 60, 41], [3, 1, 3, 3, 1], [2, -1, 5, 2, 5], ("b", "a")
    )
    row = np.array([0, 0, 1, 2, 1], np.int32)
    exposure = Exposure(  # only activations with a known node, in arbitrary order
        np.array([3, 4, 0, 2], np.int32),
        np.array([0, 1, 1, 3, 4]),
        np.array([7, 8, 9, 6], np.int32),
        np.array([0.5, 1.0, 2.0, 3.0]),
        np.array([1, 0, 2, 3], np.uint16),
    )
    to = np.array([4, 4, 4, 4, -1])
    payloads = [
        body
        for selected in (source.node == 2, source.node != 2)  # as if two workers sent them
        for key, body in serialization.pack_activations(np.where(selected, to, -1), source, row, exposure)
        if key == 4
    ]
    assert len(payloads) == 2
    for bodies in (payloads, payloads[::-1]):
        runs, rank, restored = serialization.unpack_activations(bodies, NAMES, NODES, TYPES)
        assert runs.start.tolist() == [10, 20, 20, 30]
        assert list(zip(runs.function.tolist(), rank.tolist(), strict=True)) == [(3, 0), (1, 0), (3, 1), (3, 2)]
        assert runs.execution.tolist() == [0, 1 / 7, 2 / 7, 3 / 7]
        assert [runs.versions[code] for code in runs.version] == ["b", "a", "b", "a"]
        actual = {
            int(runs.start[at]): dict(
                zip(
                    restored.indices[low:high].tolist(),
                    zip(restored.values[low:high].tolist(), restored.end_counts[low:high].tolist(), strict=True),
                    strict=True,
                )
            )
            for at, low, high in zip(restored.rows, restored.indptr[:-1], restored.indptr[1:], strict=True)
        }
        assert actual == {
            10: {8: (1.0, 0), 9: (2.0, 2)},
            20: {6: (3.0, 3)},
            30: {7: (0.5, 1)},
        }  # the activation without a node has no exposure


def test_large_groups_are_split_into_batches(monkeypatch):
    monkeypatch.setattr(serialization, "MAX_BATCH_ROWS", 3)
    source = make_activations(np.arange(8), np.arange(8) + 5, [2] * 8, [0] * 8)
    row = np.arange(8, dtype=np.int32)
    packed = list(serialization.pack_activations(np.zeros(8, np.int64), source, row))
    assert [key for key, _ in packed] == [0, 0, 0]
    runs, rank, exposure = serialization.unpack_activations(
        [body for _, body in reversed(packed)], NAMES, NODES, TYPES
    )
    assert runs.start.tolist() == rank.tolist() == list(range(8))
    assert exposure is None


def test_optional_column_is_nan_where_missing_and_none_if_always_missing():
    early, late = make_activations([1, 2], [3, 4], [2, 2], [0, 0]), make_activations([5], [6], [3], [0])
    packed = [
        body
        for source in (replace(early, throttled=np.array([0.25, 0.5])), late)
        for n in [len(source)]
        for _, body in serialization.pack_activations(np.zeros(n, np.int64), source, np.arange(n, dtype=np.int32))
    ]
    runs, *_ = serialization.unpack_activations(packed, NAMES, NODES, TYPES)
    np.testing.assert_array_equal(runs.throttled, [0.25, 0.5, np.nan])
    assert runs.pressure is None


def test_records_are_packed_by_key(monkeypatch):
    monkeypatch.setattr(worker, "_RECORDS_PER_BATCH", 4)
    usage = pa.Table.from_pylist(
        [{"key": number % 3, "name": f"p{number}", "value": float(number)} for number in range(10)],
        schema=pa.schema([("key", pa.int32()), *EXPORT_TABLES["usage"]]),
    )
    packed = pa.Table.from_batches(list(worker.pack_table(iter(usage.to_batches(max_chunksize=2)), "usage")))
    for key in range(3):
        selected = packed.filter(pa.compute.equal(packed["key"], key))
        restored = serialization.unpack_records(
            serialization.iter_payloads(selected, "usage"), EXPORT_TABLES["usage"]
        )
        assert restored.schema == EXPORT_TABLES["usage"]
        assert restored["name"].to_pylist() == [f"p{number}" for number in range(10) if number % 3 == key]
    assert serialization.unpack_records([], EXPORT_TABLES["usage"]).num_rows == 0


def test_packing_activations_reports_names_and_drops_composites():
    source = [
        {
            "key": 1,
            "activation_id": str(number),
            "function": f"f{number % 3}",
            "node": None,
            "composite": number % 3 == 2,
        }
        for number in range(6)
    ]
    schema = pa.schema([("key", pa.int32()), *EXPORT_TABLES["activations"]])
    for subset, names in ((source, ["f0", "f1"]), (source[2:3], [])):
        table = pa.Table.from_pylist(subset, schema=schema)
        packed = pa.Table.from_batches(list(worker.pack_table(iter(table.to_batches()), "activations")))
        [summary] = [pickle.loads(body) for body in serialization.iter_payloads(packed, worker.SUMMARY_PART)]
        composites = sum(item["composite"] for item in subset)
        assert (summary["count"], summary["composites"]) == (len(subset), composites)
        assert summary["function"].to_pylist() == names
        assert summary["node"].to_pylist() == []
        restored = serialization.unpack_records(
            serialization.iter_payloads(packed, "activations"), EXPORT_TABLES["activations"]
        )
        assert restored["activation_id"].to_pylist() == [
            item["activation_id"] for item in subset if not item["composite"]
        ]


def test_activation_files_are_filtered_by_time_and_keyed_by_function(tmp_path: Path):
    names = ("guest/a", "guest/ä", "guest/b")
    source = [
        {
            "activation_id": f"{number:02}",
            "function": names[number % 3],
            "start": dt.datetime.fromtimestamp(number, dt.UTC),
            "composite": number == 4,
            "memory_mb": 256,
        }
        for number in range(12)
    ]
    subset = pa.schema(
        [field for field in EXPORT_TABLES["activations"] if field.name not in ("node", "pod")]
    )  # an older export schema
    pq.write_table(pa.Table.from_pylist(source[:8], schema=subset), tmp_path / "one")
    pq.write_table(pa.Table.from_pylist(source[8:], schema=subset), tmp_path / "two")
    rows_of = [
        {"node": node, "path": str(tmp_path / name), "content": (tmp_path / name).read_bytes()}
        for node, name in (("n1", "one"), (None, "two"))
    ]
    packed = pa.Table.from_batches(
        list(
            parquet_reader.pack_activation_files(
                iter(pa.Table.from_pylist(rows_of).to_batches()), 2_000_000, 11_000_000, 7
            )
        )
    )
    summary = [pickle.loads(body) for body in serialization.iter_payloads(packed, worker.SUMMARY_PART)]
    assert (sum(item["count"] for item in summary), sum(item["composites"] for item in summary)) == (9, 1)
    actual = set()
    for key in set(packed["key"].to_pylist()) - {-1}:
        selected = serialization.unpack_records(
            serialization.iter_payloads(packed.filter(pa.compute.equal(packed["key"], key)), "activations"),
            EXPORT_TABLES["activations"],
        )
        assert selected["pod"].null_count == len(selected)
        for item in selected.to_pylist():
            assert zlib.crc32(item["function"].encode()) % 7 == key
            actual.add((item["activation_id"], item["function"], item["node"], item["start"], item["memory_mb"]))
    assert actual == {
        (f"{number:02}", names[number % 3], "n1" if number < 8 else None, source[number]["start"], 256)
        for number in (2, 3, 5, 6, 7, 8, 9, 10)
    }


def test_invalid_parquet_error_names_the_file():
    row = {"node": "n1", "path": "file:/tables/one.parquet", "content": b"no table at all"}
    with pytest.raises(ValueError, match=r"^file:/tables/one\.parquet: "):
        list(parquet_reader.pack_activation_files(iter(pa.Table.from_pylist([row]).to_batches()), 0, 1, 7))


def test_victim_group_sees_the_concurrency_of_the_whole_cluster(tmp_path: Path):
    rng = np.random.default_rng(3)
    n = 300
    start = np.sort(rng.integers(0, 100_000_000, n))
    whole = make_activations(
        start, start + rng.integers(0, 9_000_000, n), rng.integers(0, 4, n), rng.integers(0, 2, n)
    )
    expected = {
        item.victim: item.concurrency
        for item, _ in iter_designs(whole, compute_exposure(whole), 0.1, include_empty=False)
    }

    order = np.argsort(whole.function, kind="stable")  # the driver orders activations by function
    counts = np.bincount(whole.function, minlength=len(NAMES))
    cluster_events = build_events(whole.function[order], whole.start[order], whole.end[order], len(NAMES))
    serialization.write_events(cluster_events, np.cumsum(counts) - counts, tmp_path / "file")
    restored, offsets = serialization.map_events(tmp_path / "file")
    assert restored.functions == cluster_events.functions
    for name in ClusterEvents._fields[1:]:
        assert np.array_equal(getattr(restored, name), getattr(cluster_events, name))

    row = np.empty(n, np.int64)
    row[order] = np.arange(n) - offsets[whole.function[order]]
    group_rows = np.flatnonzero(np.isin(whole.function, (1, 3)))
    exposure = compute_exposure(whole)
    subset = np.isin(exposure.rows, group_rows)
    widths = np.diff(exposure.indptr)
    entries = np.repeat(subset, widths)
    selected = Exposure(
        np.searchsorted(group_rows, exposure.rows[subset]).astype(np.int32),
        np.concatenate([[0], np.cumsum(widths[subset])]),
        exposure.indices[entries],
        exposure.values[entries],
        exposure.end_counts[entries],
    )
    some = whole.take(group_rows)
    actual = [
        item
        for item, _ in iter_designs(
            some, selected, 0.1, include_empty=False, cluster=(restored, offsets[some.function] + row[group_rows])
        )
    ]
    assert [item.victim for item in actual] == [1, 3]
    for item in actual:
        assert np.array_equal(item.concurrency.columns, expected[item.victim].columns)
        np.testing.assert_allclose(item.concurrency.total, expected[item.victim].total, rtol=1e-12)
        np.testing.assert_allclose(
            item.concurrency.per_function, expected[item.victim].per_function, rtol=1e-12, atol=1e-12
        )


def test_task_summaries_are_merged_in_function_order():
    def executions(function, start):
        function, start = np.array(function), np.array(start)
        return Executions(function, function, function, start, start + 10, start * 1.0, start > 0)

    summaries = [
        SimpleNamespace(
            executions=executions([2, 2, 0], [20, 21, 1]),
            hours=np.array([4, 6]), hourly_counts=np.array([2, 1]), hourly_first_start=np.array([20, 7]),
        ),
        SimpleNamespace(
            executions=executions([3], [40]),
            hours=np.array([6]), hourly_counts=np.array([5]), hourly_first_start=np.array([3]),
        ),
    ]  # fmt: skip
    merged = result_merging.merge_executions(summaries)
    assert merged.function.tolist() == [0, 2, 2, 3]
    assert merged.start.tolist() == [1, 20, 21, 40]
    assert merged.end.tolist() == [11, 30, 31, 50]
    assert [item.tolist() for item in result_merging.merge_hourly_counts(summaries)] == [[4, 6], [2, 6], [20, 3]]


def test_victim_groups_are_balanced():
    counts = np.array([90_000, 10, 40_000, 0, 50_000, 41_000, 49_000, 85_000])
    actual = result_merging.balance_groups(counts, 4)
    loads = np.bincount(actual, weights=counts, minlength=4)
    assert sorted(set(actual.tolist())) == [0, 1, 2, 3]
    assert loads.max() <= 95_000  # the largest function has 90,000 of the 355,010 rows


def test_wrong_column_type_error_names_the_file_and_column():
    sink = pa.BufferOutputStream()
    pq.write_table(pa.table({"function": ["a"], "start": ["noon"]}), sink)
    row = {"node": "n1", "path": "file:/tables/one.parquet", "content": sink.getvalue().to_pybytes()}
    with pytest.raises(ValueError, match=r"^file:/tables/one\.parquet, column start: "):
        list(parquet_reader.pack_activation_files(iter(pa.Table.from_pylist([row]).to_batches()), 0, 1, 7))
