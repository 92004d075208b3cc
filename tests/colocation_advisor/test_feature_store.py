"""The feature views through `FeatureStore`: their values, and what was known at a past time."""

import subprocess
import sys
from dataclasses import replace
from datetime import timedelta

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
from featurestore.schemas import RESOURCE_USAGE
from featurestore.store import queries, time_ranges, training_data
from featurestore.store.activation_staging import write_resource_usage
from featurestore.store.analyst_views import VIEW_NAMES
from featurestore.store.database import Store
from featurestore.store.export_queries import FEATURE_VIEWS
from featurestore.store.profile_history import record_profiles
from interference.functions.features.design_matrix import compute_exposure
from interference.training.engines.base import TrainingData, TrainingOptions
from interference.training.engines.slice_fit import prepare_data
from pipeline.records import Period
from tests.support.stores import NOON, NOON_MS, minutes, put

HOUR = timedelta(hours=1)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time_ranges, "ROWS_PER_READ", 40)  # Overlaps then cross the borders of the parts.
    return Store(tmp_path / "colocation.duckdb")


def make_run(name, start_s, end_s, function="a", node="n1", **columns):
    defaults = {"version": "", "kind": "", "caused_by": "", "status_code": 0, "composite": False}
    times = {"start": NOON + timedelta(seconds=start_s), "end": end_s and NOON + timedelta(seconds=end_s)}
    return {"activation_id": name, "function": function, "node": node, **times, **defaults, **columns}


def draw_runs(rng, count=120, nodes=("n1", "n2")):
    """Draw ten minutes of runs in whole seconds, so that many touch or have no length. A few have no end."""
    runs = []
    for index, start in enumerate(rng.integers(1, 600, count).tolist()):
        end = None if rng.random() < 0.05 else start + int(rng.choice([0, 3, 20, 100], p=[0.1, 0.5, 0.35, 0.05]))
        function = "abc"[rng.integers(3)]
        runs.append(make_run(f"r{index}", start, end, function, nodes[rng.integers(len(nodes))], timeout_ms=30_000))
    return runs


def put_load(store, *samples):
    rows = [{"scope": "node", "namespace": "", "metric": "cpu_cores"} | sample for sample in samples]
    put(store, "usage", *rows)


def infer_nodes(store, runs, nodes, at):
    rows = [run | {"node": node, "method": "only_pod"} for run, node in zip(runs, nodes, strict=True)]
    table = pa.Table.from_pylist(rows, RESOURCE_USAGE)
    store.write(lambda con: write_resource_usage(con, "east", table, lambda: at))


def learn_profiles(store, cores, at):
    """Make the active model hold a profile for each function in `cores`, as a training at that time does."""

    def save(con):
        con.execute("DELETE FROM models; DELETE FROM function_profiles")
        con.execute("INSERT INTO models VALUES ('m', 'east', now(), NULL, NULL, '', '', true, '{}', 1, false)")
        for function, amount in cores.items():
            con.execute(
                """
                INSERT INTO function_profiles BY NAME SELECT 'm' AS model, 'east' AS cluster, ? AS function,
                    '' AS node_type, '' AS dominant, '' AS cpu, '' AS memory, '' AS network, '' AS disk,
                    'measured' AS source, ? AS cpu_cores, 1 AS activations
                """,
                [function, amount],
            )
        record_profiles(con, "east", at)

    store.write(save)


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
    values = features[["duration_ms", "is_cold", "co_runners", "node_cpu_cores"]].to_numpy(float)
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


@pytest.mark.parametrize("seed", range(3))
def test_rows_as_of_a_time_never_change(store, seed):
    """Collect and train in steps. Each step adds what has ended, and infers all nodes and profiles again."""
    rng = np.random.default_rng(seed)
    runs = draw_runs(rng, 80, ("n1", None))
    questions = pd.DataFrame({"function": ["a", "b", "c"], "node": ["n1", "n2", "n3"]})

    def read_all(at):
        features = FeatureStore()
        views = [features.read(view, as_of=at) for view in FEATURE_VIEWS]
        return [*views, features.add_features(questions.assign(time=at))]

    answers = {}
    for step in range(1, 5):
        now = NOON + minutes(3.5 * step)
        collected = [run for run in runs if (run["end"] or run["start"]) <= now]
        put(store, "activations", *collected, at=now)
        put_load(store, *({"name": node, "at": now, "value": rng.random()} for node in ("n1", "n2")))
        infer_nodes(store, collected, rng.choice(["n1", "n2", None], len(collected)), now)
        learn_profiles(store, {name: rng.random() for name in "abc" if rng.random() < 0.7}, now)
        for at in (now - minutes(3.5 * rng.random()), now):
            answers[at] = read_all(at)

    for at, frames in answers.items():
        for before, after in zip(frames, read_all(at), strict=True):
            pd.testing.assert_frame_equal(before, after)
    pd.testing.assert_frame_equal(answers[now][0], FeatureStore().read("activation_features"))
    assert len({len(frames[0]) for frames in answers.values()}) > 4


def test_an_inferred_node_is_known_from_its_training(store):
    runs = [make_run("r", 1, 2, node=None)]
    put(store, "activations", *runs)
    infer_nodes(store, runs, ["n1"], NOON + HOUR)
    infer_nodes(store, runs, ["n2"], NOON + 2 * HOUR)
    times = [NOON + timedelta(seconds=1.5), NOON + minutes(59), NOON + HOUR, NOON + 2 * HOUR]
    nodes = [list(FeatureStore().read("activation_features", as_of=at)["node"].fillna("?")) for at in times]
    assert nodes == [[], ["?"], ["n1"], ["n2"]]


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
    np.testing.assert_equal(result[["function_cpu_cores", "node_cpu_cores"]].values, rows[["cores", "load"]].values)
    assert list(FeatureStore().add_features(rows[:0], time="at")) == list(result)


def test_histories_expire_but_keep_the_profile_that_is_still_valid(store):
    runs = [make_run("r", 1, 2, node=None)]
    put(store, "activations", *runs)
    for hour in range(3):
        infer_nodes(store, runs, [f"n{hour}"], NOON + hour * HOUR)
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
    insert = "INSERT INTO region_spans VALUES ('east', 'ns', 'job', 0, ?, 1, ?, ?)"
    spans = [["drain", NOON, NOON + minutes(1)], ["reset", NOON, NOON + minutes(2)]]
    store.write(lambda con: con.executemany(insert, spans))
    history = FeatureStore().read("region_history")
    assert history[["kind", "duration_ms"]].values.tolist() == [["checkpoint", 60_000], ["reset", 120_000]]
    assert len(FeatureStore().read("region_history", as_of=NOON + minutes(1.5))) == 1


def test_an_empty_range_has_all_columns(store):
    put(store, "activations", make_run("r", 1, 2))
    features = FeatureStore()
    for view in VIEW_NAMES:
        assert "cluster" in features.read(view)
    for times in ({"since": NOON, "until": NOON}, {"until": "0001-01-02T00:00Z"}, {"as_of": "1960-01-01T00:00Z"}):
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
        (lambda: FeatureStore().read("activations", as_of=NOON), "activation_features"),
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


@pytest.mark.slow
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
