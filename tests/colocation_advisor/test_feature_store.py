"""The feature views through `FeatureStore`: their values, and what was known at a past time."""

import subprocess
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from colocation_advisor import (
    BadInput,
    ColocationError,
    FeatureStore,
    FunctionInterferenceModel,
    NoisyNeighbourModel,
    datasets,
)
from colocation_advisor.cli import main
from featurestore.features.exposure import to_matrix
from featurestore.store.engine import time_ranges
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.tables import queries
from featurestore.store.views.analyst_views import VIEW_NAMES
from interference.functions.features.design_matrix import compute_exposure
from interference.training.engines.base import TrainingData, TrainingOptions
from interference.training.engines.slice_fit import prepare_data
from pipeline.records import Period
from tests.support.functions.features import draw_runs, infer_nodes, learn_profiles, make_run, put_load
from tests.support.functions.stores import NOON, NOON_MS, minutes, put, select

HOUR = timedelta(hours=1)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time_ranges, "ROWS_PER_READ", 40)  # Overlaps then cross the borders of the parts.
    return Store(tmp_path / "colocation.duckdb")


def test_features_of_a_worked_case(store):
    put(
        store,
        "activations",
        make_run("cold", 10, 20, init_ms=300.0),
        make_run("half", 15, 30, "b", duration_ms=14_000.0),
        make_run("elsewhere", 10, 20, node="n2"),
        make_run("unplaced", 11, 20, node=None),
        make_run("sequence", 12, 20, "s", composite=True),
    )
    put_load(
        store, {"name": "n1", "at": NOON, "value": 1.0}, {"name": "n1", "at": NOON + minutes(0.25), "value": 3.0}
    )
    features = FeatureStore().read("activation_features").set_index("activation_id")

    expected = {
        "cold": [10_000, True, 0.5, 1.0],
        "elsewhere": [10_000, False, 0.0, np.nan],
        "unplaced": [9_000, False, np.nan, np.nan],
        "sequence": [8_000, False, np.nan, 1.0],
        "half": [14_000, False, 1 / 3, 3.0],
    }
    assert list(features.index) == list(expected)
    values = features[["duration_ms", "is_cold", "co_runners", "node_cpu_used_cores"]].to_numpy(float)
    np.testing.assert_allclose(values, list(expected.values()))
    records = FeatureStore().read("activations").set_index("activation_id")
    pd.testing.assert_frame_equal(records, features[records.columns])


def compute_by_brute_force(runs):
    def find_end(run):
        return run["end"] or run["start"] + timedelta(milliseconds=run["timeout_ms"])

    overlaps = {}
    for run in (run for run in runs if run["end"]):
        for other in (other for other in runs if other is not run and other["node"] == run["node"]):
            if run["end"] == run["start"]:
                share = float(other["start"] <= run["start"] < find_end(other))
            else:
                shared = min(run["end"], find_end(other)) - max(run["start"], other["start"])
                share = shared / (run["end"] - run["start"])
            if share > 0:
                key = run["activation_id"], other["function"]
                overlaps[key] = overlaps.get(key, 0.0) + share
    return overlaps


def read_overlaps(**times):
    overlaps = FeatureStore().read("activation_overlaps", **times)
    return overlaps.set_index(["activation_id", "neighbour"])["overlap"].to_dict()


@pytest.mark.parametrize("seed", range(3))
def test_overlaps_equal_brute_force_in_any_range(store, seed):
    runs = draw_runs(np.random.default_rng(seed))
    put(store, "activations", *runs)
    expected = compute_by_brute_force(runs)
    assert read_overlaps() == pytest.approx(expected, rel=1e-12)

    since = NOON + timedelta(seconds=200)
    until = NOON + timedelta(seconds=330)
    in_range = {run["activation_id"] for run in runs if since <= run["start"] < until}
    expected_in_range = {key: value for key, value in expected.items() if key[0] in in_range}
    assert read_overlaps(since=since, until=until) == pytest.approx(expected_in_range, rel=1e-12)

    for run in FeatureStore().read("activation_features").dropna(subset="end").itertuples():
        assert run.co_runners == pytest.approx(sum(expected.get((run.activation_id, name), 0) for name in "abc"))


def test_overlaps_equal_those_of_the_training(store):
    put(store, "activations", *draw_runs(np.random.default_rng(7)))
    tables = training_data.read_period(store, "east", Period(NOON, NOON + HOUR))
    data = TrainingData(**tables, since=NOON_MS * 1000, until=(NOON_MS + 3_600_000) * 1000)
    activations = prepare_data(data, TrainingOptions()).activations
    matrix = to_matrix(compute_exposure(activations), (len(activations), 3)).real.toarray()
    records = tables["activations"].to_pylist()
    expected = {
        (records[row]["activation_id"], "abc"[column]): matrix[row, column]
        for row, column in zip(*matrix.nonzero(), strict=True)
        if records[row]["end"]
    }
    assert read_overlaps() == expected != {}


def test_an_inferred_node_is_known_from_its_training(store):
    runs = [make_run("r", 1, 2, node=None)]
    put(store, "activations", *runs)
    times = [datetime.now(UTC)]
    for node in ("n1", "n2"):
        infer_nodes(store, runs, [node])
        times.append(datetime.now(UTC))
    for view in ("activations", "activation_features"):
        nodes = [list(FeatureStore().read(view, as_of=at)["node"].fillna("?")) for at in times]
        assert nodes == [["?"], ["n1"], ["n2"]]


def test_late_rows_count_for_until_and_for_a_join_but_not_as_of_an_earlier_time(store):
    put(store, "activations", make_run("first", 10, 20))
    then = datetime.now(UTC)
    put(store, "activations", make_run("late", 15, 30, "b"))
    put_load(store, {"name": "n1", "at": NOON, "value": 3.0})
    features = FeatureStore()
    assert list(features.read("activation_features", as_of=then)["co_runners"]) == [0]
    assert list(features.read("activation_features", until=NOON + timedelta(seconds=11))["co_runners"]) == [0.5]
    rows = pd.DataFrame({"node": ["n1"], "time": [NOON]})
    assert list(features.add_features(rows)["node_cpu_used_cores"]) == [3.0]
    assert features.add_features(rows, as_of=then)["node_cpu_used_cores"].isna().all()


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York"])
def test_times_in_the_repeated_hour_are_told_apart(store, zone):
    first = {"Europe/Berlin": "2025-10-26T00:30Z", "America/New_York": "2025-11-02T05:30Z"}[zone]
    times = pd.Series(pd.date_range(first, periods=2, freq="h")).dt.tz_convert(zone)
    assert times.dt.hour.nunique() == 1
    put(store, "activations", make_run("r", 1, 2))
    put_load(store, *({"name": "n1", "at": time, "value": value} for value, time in enumerate(times)))
    features = FeatureStore()
    for convert in (pd.Timestamp, pd.Timestamp.to_pydatetime):
        assert [len(features.read("node_usage", since=convert(time))) for time in times] == [2, 1]
    several_zones = pd.Series([times[0].tz_convert("Asia/Tokyo"), times[1].to_pydatetime()], dtype=object)
    for column in (times, times.astype(pd.ArrowDtype(pa.timestamp("ns", zone))), several_zones):
        rows = features.add_features(pd.DataFrame({"time": column, "node": "n1"}))
        assert list(rows["node_cpu_used_cores"]) == [0, 1]


def test_features_overwrite_no_column(store):
    put(store, "activations", make_run("r", 1, 2))
    put_load(store, {"name": "n1", "at": NOON, "value": 3.0})
    rows = pd.DataFrame({"time": [NOON], "node": "n1", "function": "a", "node_cpu_cores": 8.0})
    result = FeatureStore().add_features(rows)
    assert result[["node_cpu_cores", "node_cpu_used_cores"]].values.tolist() == [[8.0, 3.0]]
    for name in ("node_memory_bytes", "function_cpu"):
        with pytest.raises(BadInput, match=f"already has {name},"):
            FeatureStore().add_features(rows.assign(**{name: 1}))


def test_a_partial_import_of_profiles_keeps_the_other_columns(store, tmp_path):
    for text in (
        "cpu_cores,memory_bytes\na,1,100",
        "interference_class\na,noisy",
        "cpu_cores,disk_bytes_per_s\na,2,5",
    ):
        (tmp_path / "profiles.csv").write_text(f"function,{text}\n")
        assert main(["import", "profiles", "profiles.csv", "--cluster", "east"]) == 0
    columns = "cpu_cores, memory_bytes, network_bytes_per_s, disk_bytes_per_s, interference_class"
    assert select(store, f"SELECT {columns} FROM declared_profiles") == [(2, 100, None, 5, "noisy")]


def test_rows_get_the_features_of_their_time(store):
    put(store, "activations", make_run("r", 1, 2))
    put_load(store, {"name": "n1", "at": NOON, "value": 1.0}, {"name": "n1", "at": NOON + HOUR, "value": 2.0})
    learn_profiles(store, {"a": 0.1}, NOON)
    learn_profiles(store, {"a": 0.2}, NOON + HOUR)
    learn_profiles(store, {"b": 0.3}, NOON + 4 * HOUR)
    cases = [
        ("a", "n1", NOON + HOUR, 0.2, 2.0),
        ("a", "n1", pd.Timestamp(NOON + HOUR) - pd.Timedelta(1, "ns"), 0.1, 1.0),
        ("a", "n1", NOON - minutes(1), None, None),
        ("a", "n1", NOON + 3 * HOUR, 0.2, None),
        ("a", None, NOON + 4 * HOUR, None, None),
        ("unknown", "unknown", NOON + HOUR, None, None),
        ("a", "n1", None, None, None),
    ]
    rows = pd.DataFrame(cases, columns=["function", "node", "at", "cores", "load"], index=[5] * len(cases))
    rows["at"] = pd.to_datetime(rows["at"], utc=True).dt.tz_convert("Asia/Tokyo")
    result = FeatureStore().add_features(rows, time="at")
    pd.testing.assert_frame_equal(result[rows.columns], rows)
    np.testing.assert_equal(
        result[["function_cpu_cores", "node_cpu_used_cores"]].values, rows[["cores", "load"]].values
    )
    assert list(FeatureStore().add_features(rows[:0], time="at")) == list(result)


def test_histories_expire_but_keep_the_profile_that_is_still_valid(store):
    runs = [make_run("r", 1, 2, node=None)]
    put(store, "activations", *runs)
    for hour in range(3):
        infer_nodes(store, runs, [f"n{hour}"])
        learn_profiles(store, {"a": hour}, NOON + hour * HOUR)
    learn_profiles(store, {"a": 2}, NOON + 3 * HOUR)
    features = FeatureStore()
    assert list(features.read("profile_history")["cpu_cores"]) == [0, 1, 2]

    retention = replace(queries.Retention(), activations=HOUR)
    deleted = store.write(lambda con: queries.apply_retention(con, NOON + 2.5 * HOUR, retention))
    assert deleted["superseded_usage"] == 2
    assert list(features.read("profile_history")["cpu_cores"]) == [1, 2]


def test_region_history_has_checkpoints_and_resets(store):
    put(store, "activations", make_run("r", 1, 2))
    insert = "INSERT INTO region_spans VALUES ('east', 'ns', 'job', 0, ?, 1, ?, ?, now())"
    spans = [["drain", NOON, NOON + minutes(1)], ["reset", NOON, NOON + minutes(2)]]
    store.write(lambda con: con.executemany(insert, spans))
    history = FeatureStore().read("region_history")
    assert history[["kind", "duration_ms"]].values.tolist() == [["checkpoint", 60_000], ["reset", 120_000]]
    assert len(FeatureStore().read("region_history", until=NOON + minutes(1.5))) == 1


def test_an_empty_range_has_all_columns(store):
    put(store, "activations", make_run("r", 1, 2))
    features = FeatureStore()
    for view in VIEW_NAMES:
        assert "cluster" in features.read(view)
    for times in ({"since": NOON, "until": NOON}, {"until": "0001-01-02T00:00Z"}):
        empty = features.read("activation_features", **times)
        assert (len(empty), list(empty)) == (0, list(features.read("activation_features")))


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda: FeatureStore(cluster="west"), "available clusters: east"),
        (lambda: FeatureStore("missing.toml"), "missing.toml"),
        (lambda: FeatureStore().read("models"), "the views are"),
        (lambda: FeatureStore().read("windows", since="2026-05-01"), "since: .* zone"),
        (lambda: FeatureStore().read("windows", as_of=pd.NaT), "as_of: .* zone"),
        (lambda: FeatureStore().read("windows", since=NOON + HOUR, until=NOON), "until: "),
        (lambda: FeatureStore().read("profiles", as_of=NOON), "profile_history"),
        (lambda: FeatureStore().read("decisions", as_of=NOON), "does not apply"),
        (lambda: FeatureStore().read("nodes", since=NOON), "only the latest state"),
        (lambda: FeatureStore().read("activations", as_of=NOON + HOUR), "first data .* until"),
        (lambda: FeatureStore().add_features(pd.DataFrame({"time": [NOON]})), "function or node"),
        (lambda: FeatureStore().add_features(pd.DataFrame({"time": [pd.Timestamp(0)], "node": "n"})), "zone"),
    ],
)
def test_bad_input(store, call, expected):
    put(store, "activations", make_run("r", 1, 2))
    with pytest.raises(BadInput, match=expected):
        call()


def test_a_store_that_stays_locked_gives_an_error_and_is_read_afterwards(store, monkeypatch):
    put(store, "activations", make_run("r", 1, 2))
    features = FeatureStore()
    monkeypatch.setattr(features._store, "deadline", timedelta(seconds=1))
    script = "import duckdb; con = duckdb.connect('colocation.duckdb'); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        with pytest.raises(ColocationError, match="locked by another process"):
            features.read("activation_features")
        writer.communicate(b"\n")
    assert len(features.read("activation_features")) == 1


def test_a_missing_store_is_not_created(store):
    with pytest.raises(BadInput, match="no history yet"):
        FeatureStore()
    assert not store.path.exists()


@pytest.mark.extended
def test_estimators_fit_the_frames_and_the_exports_have_the_same_rows(store, monkeypatch):
    monkeypatch.setattr(time_ranges, "ROWS_PER_READ", 1000)
    for kind, frame in (("activations", datasets.make_activations()), ("windows", datasets.make_windows())):
        frame.to_parquet("input.parquet")
        assert main(["import", kind, "input.parquet", "--cluster", kind]) == 0
    with pytest.raises(BadInput, match="choose one of activations, windows"):
        FeatureStore()
    functions = FeatureStore(cluster="activations")
    for model, frame in (
        (FunctionInterferenceModel(), functions.read("activation_features")),
        (NoisyNeighbourModel(), FeatureStore(cluster="windows").read("windows")),
    ):
        found = model.fit(frame).pairs_.query("verdict == 'found'")
        assert list(found["slowdown"]) == pytest.approx([0.5], abs=0.05)

    assert main(["export", "parquet", "tables"]) == 0
    for view in ("activation_features", "activation_overlaps"):
        expected = functions.read(view).drop(columns="cluster")
        pd.testing.assert_frame_equal(pd.read_parquet(f"tables/{view}")[expected.columns], expected)
