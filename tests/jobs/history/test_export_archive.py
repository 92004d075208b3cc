"""A repeated Parquet export has the store's rows, and loses none that have only expired."""

import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.reads import imported_pods
from featurestore.store.tables import queries
from featurestore.store.views import export_queries
from jobs.config import Settings
from jobs.history.importing import import_files
from jobs.history.parquet_export import export_parquet
from pipeline.errors import BadInput
from tests.support.functions import traces
from tests.support.functions.features import (
    draw_spans,
    import_spans,
    infer_nodes,
    learn_profiles,
    make_run,
    write_request,
)
from tests.support.functions.stores import NOON, put, select

MIDNIGHT = datetime(2025, 6, 2, tzinfo=UTC)
SECOND = timedelta(seconds=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path / "store.duckdb")


def read(directory, table, columns="*"):
    """Read a table as an analyst does, without options that reconcile columns."""
    if not any((directory / table).rglob("*.parquet")):
        return []
    with duckdb.connect() as con:
        rows = con.sql(f"SELECT {columns} FROM read_parquet('{directory}/{table}/**/*.parquet') ORDER BY ALL")
        return [tuple(row.values()) for row in rows.to_arrow_table().to_pylist()]


def window(time, pod="web-0", **values):
    return {"time": time, "seconds": 60.0, "workload": "shop/deployment/web", "pod": pod, "node": "n0", **values}


def run(name, function, start, seconds):
    fields = {"start": start, "end": start + seconds * SECOND, "node": "n0", "status_code": 0, "composite": False}
    return {"activation_id": name, "function": function, "kind": "", "version": "", "caused_by": "", **fields}


def expire(store, before):
    store.write(partial(queries.apply_retention, now=before + DAY, retention=queries.Retention(DAY, DAY, DAY, DAY)))


def collect(store, at):
    """Store one row of each kind, and two activations that overlap."""
    name = at.isoformat()
    put(store, "windows", window(at, cpu_cores=1.0), at=at)
    put(store, "activations", run(f"a{name}", "guest/a", at, 10), run(f"b{name}", "guest/b", at + SECOND, 4), at=at)
    usage = {"scope": "node", "namespace": "", "name": "n0", "metric": "cpu_cores", "at": at - SECOND, "value": 2.0}
    put(store, "usage", usage, at=at)
    call = {"caller": "shop/deployment/web", "callee": "db", "address": "db", "calls": 1.0, "duration_s": 0.1}
    put(store, "calls", {"time": at, "seconds": 60.0, "is_confirmed": True, **call}, at=at)
    workload = {"workload": f"shop/job/{name}", "namespace": "shop", "kind": "job", "name": name, "at": at}
    put(store, "workloads", workload, at=at)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(2))
def test_no_order_of_collections_expiries_and_exports_loses_a_row(store, tmp_path, seed):
    rng = random.Random(seed)
    directory = tmp_path / "tables"
    times = [MIDNIGHT + hours * HOUR for hours in range(0, 72, 4)]
    rng.shuffle(times)
    collected = []
    exported = {table: set() for table in export_queries.MERGE_RULES}
    for _ in range(6):
        for _ in range(rng.randint(1, 3)):
            collected.append(times.pop())
            collect(store, collected[-1])
        if rng.random() < 0.7:  # This can separate an activation from its neighbour, or from its node's usage.
            expire(store, rng.choice(collected) + rng.choice([0, 1]) * SECOND)
        collected.append(collected[-1] + 60 * SECOND)
        collect(store, collected[-1])
        export_parquet(store, directory, since=rng.choice([None, None, MIDNIGHT + DAY]))
        for table, earlier in exported.items():
            rows = read(directory, table)
            assert len(set(rows)) == len(rows)
            assert earlier <= set(rows), table
            earlier.update(rows)
    export_parquet(store, directory)
    stored = store.read(lambda con: con.execute('SELECT epoch("time") FROM windows').fetchall())
    assert set(stored) <= set(read(directory, "windows", 'epoch("time")'))


@pytest.mark.slow
def test_overlaps_outlive_a_neighbour_of_the_day_before(store, tmp_path):
    put(store, "activations", run("a", "guest/a", MIDNIGHT - 5 * SECOND, 10), at=MIDNIGHT - SECOND)
    put(store, "activations", run("b", "guest/b", MIDNIGHT, 10), at=MIDNIGHT)
    export_parquet(store, tmp_path / "out")
    expire(store, MIDNIGHT)
    export_parquet(store, tmp_path / "out")
    assert read(tmp_path / "out", "activation_features", "activation_id, co_runners") == [("a", 0.5), ("b", 0.5)]
    assert read(tmp_path / "out", "activation_overlaps", "activation_id, overlap") == [("a", 0.5), ("b", 0.5)]


@pytest.mark.extended
def test_a_corrected_node_replaces_the_exported_overlaps(store, tmp_path):
    collect(store, MIDNIGHT)
    export_parquet(store, tmp_path / "out")
    store.write(lambda con: con.execute("UPDATE activations SET node = 'n1' WHERE function = 'guest/b'"))
    export_parquet(store, tmp_path / "out")
    assert read(tmp_path / "out", "activations", "function, node") == [("guest/a", "n0"), ("guest/b", "n1")]
    assert read(tmp_path / "out", "activation_overlaps") == []


@pytest.mark.slow
def test_a_new_store_adds_to_the_export_of_a_lost_one(store, tmp_path):
    put(store, "windows", window(MIDNIGHT, cpu_cores=1.0), window(MIDNIGHT + HOUR, cpu_cores=2.0, requests=5.0))
    export_parquet(store, tmp_path / "out")
    fresh = Store(tmp_path / "fresh.duckdb")
    put(fresh, "windows", window(MIDNIGHT + HOUR, cpu_cores=2.5), window(MIDNIGHT + 2 * HOUR, cpu_cores=3.0))
    export_parquet(fresh, tmp_path / "out")
    assert read(tmp_path / "out", "windows", "cpu_cores, requests") == [(1.0, None), (2.5, 5.0), (3.0, None)]


@pytest.mark.slow
def test_days_of_a_release_with_other_columns_stay_one_table(store, tmp_path):
    put(store, "windows", window(MIDNIGHT, cpu_cores=1.0), at=MIDNIGHT)
    export_parquet(store, tmp_path / "out")
    [file] = (tmp_path / "out/windows").rglob("*.parquet")
    old = pq.ParquetFile(file).read().drop_columns("failed_requests").append_column('a "b"', pa.array([7]))
    pq.write_table(old, file)
    put(store, "windows", window(MIDNIGHT + DAY, cpu_cores=2.0, failed_requests=3.0), at=MIDNIGHT + DAY)
    expire(store, MIDNIGHT + HOUR)
    export_parquet(store, tmp_path / "out")
    rows = read(tmp_path / "out", "windows", 'cpu_cores, node, failed_requests, "a ""b"""')
    assert rows == [(1.0, "n0", None, 7), (2.0, "n0", 3.0, None)]


@pytest.mark.slow
@pytest.mark.parametrize("node", ["n0", "n1"])
def test_a_damaged_file_is_named_and_its_day_is_kept(store, tmp_path, node):
    put(store, "windows", window(MIDNIGHT, cpu_cores=1.0), window(MIDNIGHT, "web-1", node="n1", cpu_cores=1.0))
    export_parquet(store, tmp_path / "out")
    [file] = (tmp_path / "out/windows").rglob(f"node={node}/*.parquet")
    file.write_bytes(b"damaged")
    with pytest.raises(BadInput, match=f"node={node}.*move it away"):
        export_parquet(store, tmp_path / "out")
    assert file.read_bytes() == b"damaged"


def assert_equals_store(store, directory, tables):
    for table in tables:
        days = export_queries.list_days(store, table, "east")
        parts = [part for day in days for part in export_queries.read_day(store, table, "east", day)]
        stored = [tuple(row.values()) for part in parts for row in part.to_pylist()]
        columns = ", ".join(f'"{name}"' for name in export_queries.read_schema(store, table).names)
        assert Counter(read(directory, table, columns)) == Counter(stored), table


RUN_TABLES = ("activations", "activation_features", "activation_overlaps")


@pytest.mark.slow
def test_any_order_of_imports_corrections_and_exports_gives_the_rows_of_the_store(store, tmp_path):
    rng = np.random.default_rng(0)
    spans = draw_spans(rng)
    runs = [make_run(f"r{number}", 40 * number, 40 * number + 90, node=None) for number in range(8)]

    def add_node_type():
        row = {"node": ["n1"], "node_type": ["large"], "started": [NOON - int(rng.integers(4)) * DAY]}
        store.write(lambda con: imported_pods.add_node_types(con, "east", pa.table(row), NOON))

    changes = [
        lambda: import_spans(store, [line for line in spans if rng.random() < 0.4]),
        lambda: infer_nodes(store, runs, rng.choice(["n1", "n2", None], len(runs))),
        lambda: put(store, "windows", window(NOON, node=f"n{rng.integers(3)}", cpu_cores=rng.random())),
        add_node_type,
    ]
    put(store, "activations", *runs)
    for _ in range(3):
        for change in rng.permutation(changes):
            change()
        export_parquet(store, tmp_path / "out")
        assert_equals_store(store, tmp_path / "out", [*RUN_TABLES, "windows", "nodes"])


@pytest.mark.extended
def test_a_run_that_is_replaced_by_one_of_the_next_day_leaves_the_archive(store, tmp_path):
    to_midnight = (MIDNIGHT - NOON).total_seconds()
    for line in write_request(1, to_midnight - 1, 2, to_midnight + 5):
        import_spans(store, [line])
        export_parquet(store, tmp_path / "out")
        assert len(read(tmp_path / "out", "activations")) == 1
    assert_equals_store(store, tmp_path / "out", RUN_TABLES)


@pytest.mark.extended
def test_a_late_neighbour_counts_on_the_day_after_an_expired_one(store, tmp_path):
    for at in (MIDNIGHT - HOUR, MIDNIGHT + HOUR):
        collect(store, at)
    export_parquet(store, tmp_path / "out")
    expire(store, MIDNIGHT)
    put(store, "activations", run("late", "guest/c", MIDNIGHT + HOUR, 10), at=MIDNIGHT + HOUR)
    export_parquet(store, tmp_path / "out")
    rows = read(tmp_path / "out", "activation_features", "time, function, co_runners")
    assert [co_runners for _, function, co_runners in rows if function == "guest/a"] == [0.4, 1.4]


@pytest.mark.extended
def test_an_import_after_a_purge_replaces_its_days_and_the_old_rows_are_set_aside(store, tmp_path):
    put(store, "windows", window(MIDNIGHT, "wrong"), window(MIDNIGHT, requests=5.0), window(MIDNIGHT + DAY, "other"))
    export_parquet(store, tmp_path / "out")
    queries.purge_cluster(store, "east")
    put(store, "windows", window(MIDNIGHT))
    export_parquet(store, tmp_path / "out")
    assert read(tmp_path / "out", "windows", "pod, requests") == [("other", None), ("web-0", None)]
    [purged] = (tmp_path / "out/.purged").iterdir()
    assert read(purged, "windows", "pod") == [("wrong",)]


@pytest.mark.slow
def test_a_renamed_workload_and_a_renamed_column_are_exported_once(store, tmp_path):
    collect(store, MIDNIGHT)
    put(store, "windows", window(MIDNIGHT + DAY), at=MIDNIGHT + DAY)
    learn_profiles(store, {"shop/deploy/cart": 1.0}, MIDNIGHT + DAY)
    export_parquet(store, tmp_path / "out")
    [file] = (tmp_path / "out/activation_features").rglob("*.parquet")
    pq.write_table(pq.ParquetFile(file).read().rename_columns({"node_cpu_used_cores": "node_cpu_cores"}), file)
    expire(store, MIDNIGHT + HOUR)
    store.write(lambda con: con.execute("UPDATE profile_history SET workload = 'shop/deployment/cart'"))
    export_parquet(store, tmp_path / "out")
    assert read(tmp_path / "out", "profile_history", "workload") == [("shop/deployment/cart",)]
    assert read(tmp_path / "out", "activation_features", "COLUMNS('node_cpu.*cores')") == [(2.0,), (2.0,)]


@pytest.mark.slow
def test_an_import_of_the_archive_restores_runs_their_pods_and_their_sampling(store, tmp_path):
    sampled = [traces.span(1, 1000 * n, 1000 * n + 50, trace=n, traceState="ot=th:c") for n in range(1, 40)]
    call = traces.span(2, 1010, 1030, parent=1, kind=traces.CLIENT, attributes={"server.address": "db"})
    import_spans(store, [traces.request(traces.resource("search"), *sampled, call), *write_request(99, 0, 1, 3)])
    put(store, "activations", make_run("r", 1, 2, node=None, wait_ms=3.0))
    placed = tmp_path / "placements.csv"
    placed.write_text("pod,node,workload,start\np,n1,a,2025-06-01T11:00:00Z\n")
    import_files(Settings(), "placements", [placed], cluster="east", now=lambda: NOON, store=store)
    export_parquet(store, tmp_path / "out")

    second = Store(tmp_path / "second.duckdb")
    for kind in ("activations", "placements", "activations"):
        files = list((tmp_path / "out" / kind).rglob("*.parquet"))
        result = import_files(Settings(), kind, files, cluster="east", now=lambda: NOON, store=second)
        assert not result.ignored
    for table in ("activations", "traced_pods", "placements"):
        query = f"SELECT COLUMNS(lambda name: name <> 'arrived') FROM {table} ORDER BY ALL"
        assert select(second, query) == select(store, query) != [], table
    assert select(second, "SELECT max(weight), max(call_ms) FROM activations") == [(4.0, 20.0)]
