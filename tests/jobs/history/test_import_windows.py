"""Importing windows and pod placements."""

import datetime as dt

import pandas as pd
import pyarrow.csv
import pyarrow.parquet
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.reads import imported_pods, training_data
from featurestore.store.tables import queries
from jobs.config import Settings, StoreSettings
from jobs.history import importing, learn
from jobs.history.housekeeping import apply_retention
from jobs.history.parquet_export import export_parquet
from pipeline.errors import BadInput
from pipeline.importers.windows import read_windows
from pipeline.records import Period
from tests.support.functions import traces
from tests.support.functions.stores import select

NOW = dt.datetime(2026, 12, 1, tzinfo=dt.UTC)
START = dt.datetime(2026, 1, 5, tzinfo=dt.UTC)
START_MS = 1_767_571_200_000
HEADER = "time,workload,pod,node,requests,latency_sum_s,cpu_cores\n"


@pytest.fixture
def settings(tmp_path):
    return Settings(store=StoreSettings(path=tmp_path / "history.duckdb"))


@pytest.fixture
def store(settings):
    return Store(settings.store.path)


@pytest.fixture
def run_import(settings, tmp_path):
    def call(kind, *texts, now=NOW):
        files = [tmp_path / f"{number}.csv" for number in range(len(texts))]
        for file, text in zip(files, texts, strict=True):
            file.write_text(text)
        return importing.import_files(settings, kind, files, cluster="c1", now=lambda: now)

    return call


def ms(seconds):
    return START_MS + 1000 * seconds


def windows(pod, *seconds):
    return "".join(f"{ms(second)},shop/deployment/cart,{pod},n1,10,0.5,0.2\n" for second in seconds)


def test_window_length_is_the_smallest_spacing_within_a_pod(run_import, store):
    text = HEADER + windows("gaps", 90, 0, 30, 30, 120, 150, 180) + windows("single", 7) + windows("sparse", 0, 600)
    text += windows("dense", *range(0, 600, 30)) + windows("coarse", *range(0, 3300, 300))
    result = run_import("windows", text)
    assert (result.rows, result.duplicates, result.notes) == (40, 1, ())
    lengths = dict(select(store, "SELECT DISTINCT pod, seconds FROM windows"))
    assert lengths == {"gaps": 30, "single": 30, "sparse": 30, "dense": 30, "coarse": 300}


@pytest.mark.slow
def test_parquet_gives_the_same_rows_as_csv(run_import, settings, tmp_path):
    run_import("windows", HEADER + windows("a", 0, 60))
    pyarrow.parquet.write_table(pyarrow.csv.read_csv(tmp_path / "0.csv"), tmp_path / "w.parquet")
    again = importing.import_files(settings, "windows", [tmp_path / "w.parquet"], cluster="c1", now=lambda: NOW)
    assert (again.rows, again.duplicates) == (0, 2)


@pytest.mark.slow
def test_exported_windows_can_be_imported(run_import, settings, store, tmp_path):
    run_import("windows", HEADER + windows("a", 0, 15) + f"{ms(86_400)},w,b,n2,,,0.7\n")
    export_parquet(store, tmp_path / "export")
    files = sorted((tmp_path / "export" / "windows").rglob("*.parquet"))
    importing.import_files(settings, "windows", files, cluster="copy", now=lambda: NOW)
    query = "SELECT * EXCLUDE (cluster, arrived) FROM windows WHERE cluster = '{}' ORDER BY ALL"
    assert len(files) == 2
    assert select(store, query.format("copy")) == select(store, query.format("c1"))


def test_nan_and_counter_resets_are_missing_values(run_import, store):
    rows = ("NaN,nan,0.1", "-4,0.5,0.2", "3,0.3,-1", "NA,,+Inf")
    result = run_import("windows", HEADER + "".join(f"{ms(60 * i)},w,p,n1,{row}\n" for i, row in enumerate(rows)))
    assert select(store, 'SELECT requests, latency_sum_s, cpu_cores FROM windows ORDER BY "time"') == [
        (None, None, 0.1),
        (None, None, 0.2),
        (3, 0.3, None),
        (None, None, None),
    ]
    [note] = result.notes
    assert note.endswith("1 in requests, 2 in cpu_cores")


def test_files_of_latency_and_of_usage_complete_each_other(run_import, store):
    latency = f"time,workload,pod,node,requests,latency_sum_s\n{ms(0)},w,p,n1,4,2\n{ms(15)},w,p,n1,5,3\n"
    run_import("windows", latency, f"time,workload,pod,node,cpu_cores\n{ms(0)},w,p,n1,0.5\n")
    assert select(store, 'SELECT seconds, requests, cpu_cores FROM windows ORDER BY "time"') == [
        (15, 4, 0.5),
        (15, 5, None),
    ]


@pytest.mark.parametrize(
    ("kind", "text", "message"),
    [
        ("windows", "time,workload,pod,cpu_cores\n0,w,p,1\n", "missing column node"),
        ("windows", "time,workload,pod,node\n0,w,p,n\n", "no measurement column"),
        ("windows", HEADER + "0,w,p,n,1,1,1\n0,w,p,n,many,1,1\n", "line 3: requests 'many': is not a number"),
        ("windows", HEADER + "0,w,,n,1,1,1\n", "line 2: pod: missing"),
        ("placements", "pod,node,workload,start,end\np,n,w,5,4\n", "line 2: end '4': is before the start"),
    ],
)
def test_an_invalid_file_is_rejected_before_anything_is_stored(run_import, store, kind, text, message):
    with pytest.raises(BadInput, match=message):
        run_import(kind, text)
    assert not store.path.exists()


PLACEMENTS = (
    "pod,node,workload,start,end,node_type\n"
    f"f-1,n1,ns/f,{ms(0)},{ms(100)},small\nf-2,n2,ns/f,{ms(100)},,large\ndb-0,n1,ns/statefulset/db,{ms(0)},{ms(9)},\n"
)
ACTIVATIONS = f"activation_id,function,start,end\na,ns/f,{ms(10)},{ms(11)}\nb,ns/f,{ms(110)},{ms(112)}\n"


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_a_pod_belongs_to_the_function_that_its_workload_names(run_import, store, order):
    for kind, text in (("placements", PLACEMENTS), ("activations", ACTIVATIONS))[::order]:
        run_import(kind, text)
    assert run_import("placements", PLACEMENTS).rows == 0
    store.write(lambda con: queries.apply_retention(con, NOW, queries.Retention()))
    assert dict(select(store, "SELECT pod, function FROM placements")) == {"f-1": "ns/f", "f-2": "ns/f", "db-0": None}


@pytest.mark.slow
def test_windows_of_function_pods_are_usage_samples(run_import, store):
    run_import("placements", PLACEMENTS)
    run_import("activations", ACTIVATIONS)
    run_import("windows", HEADER + windows("f-1", 0, 20) + windows("db-0", 0))
    usage = training_data.read_period(store, "c1", Period(START, NOW))["usage"].to_pylist()
    assert [(row["name"], row["metric"], (row["at"] - START).seconds, row["value"]) for row in usage] == [
        ("f-1", "cpu_cores", 20, 0.2),
        ("f-1", "cpu_cores", 40, 0.2),
    ]
    assert store.read(lambda con: imported_pods.read_usage_step(con, "c1")) == dt.timedelta(seconds=20)


@pytest.mark.extended
def test_placements_imported_after_training_give_activations_a_node_and_its_type(run_import, settings, store):
    run_import("activations", ACTIVATIONS)
    learn.run_training(settings, "c1", now=lambda: NOW)
    run_import("placements", PLACEMENTS, now=NOW + dt.timedelta(minutes=1))
    report = learn.run_training(settings, "c1", now=lambda: NOW + dt.timedelta(minutes=2))
    assert report.attribution["exact"] == 2
    assert select(store, "SELECT node FROM activation_usage ORDER BY activation_id") == [("n1",), ("n2",)]
    types = select(store, f"SELECT node, node_type FROM latencies WHERE node <> '' AND model = '{report.model}'")
    assert dict(types) == {"n1": "small", "n2": "large"}


@pytest.mark.parametrize(
    ("column", "mistake", "advice"),
    [
        ("requests", lambda rows: rows.groupby("pod")["requests"].cumsum(), "cumulative counters"),
        ("cpu_cores", lambda rows: rows.groupby("pod")["cpu_cores"].cumsum(), "cumulative counters"),
        ("cpu_cores", lambda rows: 1000 * rows["cpu_cores"], "millicores"),
        ("memory_bytes", lambda rows: 512.0, "MiB"),
        ("latency_sum_s", lambda rows: rows["latency_sum_s"] / rows["requests"], "mean latency"),
        ("latency_sum_s", lambda rows: 1000 * rows["latency_sum_s"], "milliseconds"),
    ],
)
def test_warns_of_counters_and_wrong_units(column, mistake, advice, repository, tmp_path):
    original = repository / "examples/findings/windows.csv"
    rows = pd.read_csv(original)
    rows.assign(**{column: mistake(rows)}).to_csv(tmp_path / "wrong.csv", index=False)
    assert read_windows(original).notes == ()
    assert any(column in note and advice in note for note in read_windows(tmp_path / "wrong.csv").notes)


@pytest.mark.slow
def test_an_import_warns_of_rows_that_are_about_to_expire(run_import):
    text = HEADER + windows("a", 0, 60)
    assert run_import("windows", text).notes == ()
    assert run_import("windows", text, now=NOW + dt.timedelta(days=20)).notes == ()
    [note] = run_import("windows", text + windows("b", 0, 60), now=NOW + dt.timedelta(days=29)).notes
    assert "2 rows" in note and "store.retention" in note


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "text", "days"),
    [
        ("activations", traces.request(traces.resource(), traces.span(1)), 29),
        ("activations", f"activation_id,function,start,end\na,guest/a,{START_MS},{START_MS + 1}\n", 29),
        ("placements", f"pod,node,workload,start,end\np,n1,a,{START_MS},{START_MS + 1}\n", 89),
    ],
    ids=["traces", "activations", "placements"],
)
def test_other_imports_warn_of_expiring_rows_too(run_import, settings, store, kind, text, days):
    run_import(kind, text)
    later = NOW + dt.timedelta(days=days)
    is_warned = any("store.retention" in note for note in run_import(kind, text, now=later).notes)
    deleted = apply_retention(settings, store, later + dt.timedelta(days=2))
    assert is_warned == bool(deleted[kind])
    assert is_warned or kind == "placements"  # An import renews a placement.


@pytest.mark.slow
def test_every_spelling_of_a_kind_is_one_workload_but_a_package_stays(run_import, store):
    kinds = ["deploy", "Deployments", "deployment.apps", "deployments.v1.apps", "DEPLOYMENT"]
    names = [*(f"shop/{kind}/cart" for kind in kinds), "db/sts/pg", "guest/jobs/send"]
    run_import(
        "placements",
        "pod,node,workload,start\n" + "".join(f"p{i},n1,{name},{ms(0)}\n" for i, name in enumerate(names)),
    )
    run_import("activations", f"activation_id,function,start,end\na,guest/jobs/send,{ms(0)},{ms(1)}\n")
    stored = dict(select(store, "SELECT DISTINCT workload, function FROM placements"))
    assert stored == {"shop/deployment/cart": None, "db/statefulset/pg": None, "guest/jobs/send": "guest/jobs/send"}
