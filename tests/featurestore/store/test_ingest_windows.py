"""Storing latency and usage windows, workloads and the calls between them."""

from datetime import timedelta

import msgspec
import pyarrow.parquet as pq
import pytest

from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.incidents import IncidentConsumer
from featurestore.store.engine import migrations
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.tables.incident_queries import read_incidents
from featurestore.store.views.analyst_views import VIEWS
from featurestore.store.writes import upserts
from jobs.history.parquet_export import export_parquet
from pipeline.objects.workloads import group_run_names
from pipeline.schemas import CALLS
from pipeline.workload_names import KIND_SPELLINGS
from tests.support.functions.stores import NOON, minutes, put, select


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path / "store.duckdb")


def window(minute, **values):
    pod = {"workload": "shop/deployment/cart", "pod": "shop/cart-1", "node": "n1", "node_type": ""}
    return {"time": NOON + minutes(minute), "seconds": 60.0, **pod, **values}


@pytest.mark.slow
def test_a_window_is_stored_once_and_missing_values_do_not_overwrite_it(store, monkeypatch):
    monkeypatch.setattr(upserts, "SAMPLES_PER_TRANSACTION", 4)
    batch = [window(2, cpu_cores=0.3), window(0, cpu_cores=0.1), window(1, cpu_cores=0.2), window(3, node=None)]
    first, again = put(store, "windows", *batch), put(store, "windows", *batch, at=NOON + minutes(5))
    assert (first.rows, first.rejected, again.rows, again.duplicates) == (3, 1, 0, 3)

    later = put(store, "windows", window(1, requests=7.0, cpu_cores=float("nan")), at=NOON + minutes(9))
    assert later.rows == 1
    assert select(store, 'SELECT requests, cpu_cores, minute(collected) FROM windows ORDER BY "time"') == [
        (None, 0.1, 0),
        (7.0, 0.2, 9),
        (None, 0.3, 0),
    ]


def test_a_known_selector_and_latency_source_are_kept(store):
    cart = {"workload": "shop/deployment/cart", "namespace": "shop", "kind": "Deployment", "name": "cart"}
    assert put(store, "workloads", {**cart, "selector": "{}", "latency_source": "", "at": NOON}).rows == 1
    assert put(store, "workloads", {**cart, "latency_source": "istio", "at": NOON + minutes(1)}).rows == 1
    assert put(store, "workloads", {**cart, "latency_source": "", "at": NOON + minutes(2)}).rows == 0
    assert select(store, 'SELECT selector, latency_source, minute("at") FROM workloads') == [("{}", "istio", 2)]


def test_the_usual_mix_is_kept_until_it_is_replaced_or_the_metric_changes(store):
    cart = {"workload": "shop/deployment/cart", "namespace": "shop", "kind": "Deployment", "name": "cart"}
    stored = []
    for metric, mix in (("http", "first"), ("", None), ("http", "second"), ("grpc", None)):
        put(store, "workloads", {**cart, "latency_source": metric, "request_mix": mix, "at": NOON})
        stored += select(store, "SELECT request_mix FROM workloads")
    assert stored == [("first",), ("first",), ("second",), (None,)]


def test_the_view_has_the_measured_latency_where_it_was_adjusted_to_the_usual_mix(store):
    put(store, "windows", window(0, latency_sum_s=2.0), window(1, latency_sum_s=2.0, unadjusted_latency_sum_s=6.0))
    assert select(store, f'SELECT latency_sum_s FROM ({VIEWS["windows"]}) ORDER BY "time"') == [(2.0,), (6.0,)]


def insert(store, table, row):
    """Store a row in an earlier schema, which may lack columns that `put` writes."""
    columns = ", ".join(f'? AS "{name}"' for name in row)
    query = f"INSERT INTO {table} BY NAME SELECT 'east' AS cluster, {columns}"
    store.write(lambda con: con.execute(query, list(row.values())))


def insert_window(store, **values):
    insert(store, "windows", window(0, zone="", collected=NOON, **values))


def call(minute, callee, **values):
    ends = {"caller": "shop/deployment/cart", "callee": callee, "address": "db", "is_confirmed": "/" in callee}
    return {"time": NOON + minutes(minute), "seconds": 60.0, **ends, **values}


def test_a_later_collection_replaces_the_calls_of_a_caller_in_its_windows(store):
    database = "shop/statefulset/db"
    first = [call(0, "db.shop", calls=4.0), call(1, "db.shop", calls=5.0)]
    assert [put(store, "calls", *first).rows for _ in range(2)] == [2, 0]
    assert store.read(lambda con: queries.read_workload_calls(con, "east")) == []

    later = [call(1, database, calls=5.0), call(2, database, calls=1.0)]
    assert put(store, "calls", *later).rows == 2
    assert put(store, "calls", call(2, database, calls=6.0, duration_s=0.5)).rows == 1
    assert select(store, 'SELECT callee, calls, duration_s FROM calls ORDER BY "time"') == [
        ("db.shop", 4.0, None),
        (database, 5.0, None),
        (database, 6.0, 0.5),
    ]
    assert store.read(lambda con: queries.read_workload_calls(con, "east")) == [("shop/deployment/cart", database)]
    second = store.read(lambda con: queries.read_calls(con, "east", NOON + minutes(1), NOON + minutes(2)))
    assert second.schema == CALLS
    assert second.to_pylist() == [{**later[0], "duration_s": None}]
    assert store.read(lambda con: queries.read_calls(con, "east")).num_rows == 3


def test_the_age_of_old_windows_counts_from_their_import(store):
    imported = NOON + timedelta(days=300)
    put(store, "windows", window(0), at=imported)

    def expire(days):
        now = imported + timedelta(days=days)
        return store.write(lambda con: queries.apply_retention(con, now, queries.Retention()))["windows"]

    assert (expire(29), expire(31)) == (0, 1)


@pytest.mark.slow
@pytest.mark.usefixtures("real_store_creation")
def test_an_upgrade_keeps_the_known_calls_and_exports_them(store, tmp_path, monkeypatch):
    earlier = tuple(script for script in migrations.load_scripts() if script[0] < 22)
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "load_scripts", lambda folder="": earlier)
        insert_window(store, seconds=30.0)
        store.write(lambda con: con.execute("INSERT INTO workload_calls VALUES ('east', 'a', 'b', ?)", [NOON]))
    export_parquet(Store(store.path), tmp_path / "export")
    [exported] = (tmp_path / "export/calls/cluster=east").glob("day=*/*.parquet")
    [row] = pq.ParquetFile(exported).read().to_pylist()
    assert list(row.values()) == [NOON - timedelta(seconds=30), 30.0, "a", "b", "", None, None, True]


@pytest.mark.slow
@pytest.mark.usefixtures("real_store_creation")
def test_an_upgrade_puts_kinds_in_lower_case_but_not_packages(store, monkeypatch):
    names = ["guest/Images/resize", "shop/Deployment/Search"]
    earlier = tuple(script for script in migrations.load_scripts() if script[0] < 27)
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "load_scripts", lambda folder="": earlier)
        for name in names:
            insert_window(store, seconds=30.0, workload=name, pod=name)
        fill = f"""
            INSERT INTO activations (cluster, activation_id, function, version, kind, "start", status_code, composite,
                caused_by, collected) VALUES ('east', 'a', '{names[0]}', '', '', now(), 0, false, '', now());
            INSERT INTO incidents VALUES ('east', 'i', now(), now(), 'neighbour', '', '{{"workload":"{names[1]}"}}')
        """
        store.write(lambda con: con.execute(fill))
    query = "SELECT workload FROM windows UNION ALL SELECT document FROM incidents ORDER BY 1"
    assert Store(store.path).read(lambda con: con.execute(query).fetchall()) == [
        ("guest/Images/resize",),
        ("shop/deployment/Search",),
        ('{"workload":"shop/deployment/Search"}',),
    ]


@pytest.mark.slow
@pytest.mark.usefixtures("real_store_creation")
def test_an_upgrade_adds_what_a_mesh_lost_by_rounding(store, monkeypatch):
    scripts = migrations.load_scripts()
    [number] = [number for number, script in scripts if "0.0005 * requests" in script]
    with monkeypatch.context() as patch:
        patch.setattr(
            migrations, "load_scripts", lambda folder="": tuple(each for each in scripts if each[0] < number)
        )
        for name, metric in (("a", "response_latency_ms"), ("b", "http_request_duration_seconds")):
            workload = {"workload": f"shop/deployment/{name}"}
            parts = {"namespace": "shop", "kind": "Deployment", "name": name}
            insert(store, "workloads", {**workload, **parts, "latency_source": metric, "at": NOON})
            insert_window(store, **workload, pod=f"shop/{name}", requests=1000.0, latency_sum_s=1.0)
    assert select(Store(store.path), "SELECT latency_sum_s FROM windows ORDER BY pod") == [(1.5,), (1.0,)]


@pytest.mark.slow
@pytest.mark.usefixtures("real_store_creation")
@pytest.mark.parametrize("kind", ["Deployment", "deploy", "deployments.v1.apps"])
def test_a_workload_that_an_upgrade_renames_keeps_its_finding(store, monkeypatch, kind):
    old = NoisyNeighbour(victim=f"shop/{kind}/cart", aggressor="batch/cj/report", first_seen=NOON)
    new = NoisyNeighbour(victim="shop/deployment/cart", aggressor="batch/cronjob/report", first_seen=NOON)
    earlier = tuple(script for script in migrations.load_scripts() if script[0] < 27)
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "load_scripts", lambda folder="": earlier)
        for name in (old.victim, old.aggressor):
            insert_window(store, seconds=30.0, workload=name, pod=name)
        fill = "INSERT INTO plans VALUES ('east', ?)", [msgspec.json.encode(Findings(findings=[old])).decode()]
        store.write(lambda con: con.execute(*fill))
        store.write(lambda con: con.execute("INSERT INTO proofs VALUES ('east', ?, '{}')", [old.id]))
        store.write(lambda con: con.execute("INSERT INTO alerts VALUES ('east', '', ?)", [old.problem_subject.id]))
    [(document,)] = select(store, "SELECT document FROM plans")
    assert msgspec.json.decode(document, type=Findings).findings == [new]
    assert select(store, "SELECT id FROM proofs") == [(new.id,)]
    assert select(store, "SELECT document FROM alerts") == [(new.problem_subject.id,)]
    assert select(store, "SELECT workload FROM windows ORDER BY 1") == [(new.aggressor,), (new.victim,)]


@pytest.mark.slow
@pytest.mark.usefixtures("real_store_creation")
def test_an_upgrade_respells_kinds_as_an_import_does(store, monkeypatch):
    names = [f"shop/{spelling}/{spelling}" for spelling in KIND_SPELLINGS]
    earlier = tuple(script for script in migrations.load_scripts() if script[0] < 34)
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "load_scripts", lambda folder="": earlier)
        insert_window(store, seconds=30.0)
        fill = "INSERT INTO windows SELECT * REPLACE (unnest(?) AS workload, 'copy' AS pod) FROM windows", [names]
        store.write(lambda con: con.execute(*fill))
    stored = select(store, "SELECT workload FROM windows WHERE pod = 'copy'")
    assert {name for (name,) in stored} == set(map(group_run_names, names))


@pytest.mark.slow
@pytest.mark.usefixtures("real_store_creation")
@pytest.mark.parametrize(
    ("version", "names"),
    [
        (33, ["ow/pods/(unidentified-actions)", "guest/jobs/resize"]),
        (36, ["ow/pod/(unidentified-actions)", "guest/job/resize"]),
    ],
)
def test_an_upgrade_takes_neither_unidentified_pods_nor_a_package_for_a_kind(store, monkeypatch, version, names):
    unidentified = "ow/pods/(unidentified-actions)"
    times = {"start": NOON, "last_seen": NOON}
    named = [IncidentConsumer(workload=names[0], share=1.0)]
    blame = {"cause": "neighbour", "culprits": named} if version == 36 else {"cause": "unknown", "suspects": named}
    incident = {"node": "n1", "resource": "cpu", "end": NOON, "reason": "", "victims": [], **times, **blame}
    earlier = tuple(script for script in migrations.load_scripts() if script[0] <= version)
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "load_scripts", lambda folder="": earlier)
        for number, name in enumerate(names):
            insert_window(store, seconds=30.0, workload=name, pod=f"ow/wsk{number}")
        pod = {"uid": "u", "namespace": "ow", "pod": "wsk1", "node": "n1", "function": "guest/jobs/resize"}
        insert(store, "placements", pod | {"started": NOON, "last_seen": NOON, "phase": "Running", "labels": "{}"})
        row = {"id": "i", "cause": blame["cause"], "worst_harm": "latency", **times}
        insert(store, "incidents", row | {"document": msgspec.json.encode(incident).decode()})
    assert select(store, "SELECT workload FROM windows ORDER BY pod") == [(unidentified,), ("guest/jobs/resize",)]
    [stored] = store.read(lambda con: read_incidents(con, "east", NOON))
    assert (stored.cause, stored.culprits) == ("unknown", [])
    assert [suspect.workload for suspect in stored.suspects] == [unidentified]
