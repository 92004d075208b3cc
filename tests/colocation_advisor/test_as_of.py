"""A read with ``as_of`` gives what a plain read gave at that time, whatever has happened to the store since."""

import json
import re
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial

import numpy as np
import pandas as pd
import pytest

from colocation_advisor import BadInput, FeatureStore, datasets
from colocation_advisor.cli import main
from featurestore.store.engine import time_ranges
from featurestore.store.engine.database import Store
from featurestore.store.reads import imported_pods
from featurestore.store.tables import queries
from featurestore.store.tables.arrivals import TRACKED_TABLES
from featurestore.store.views.analyst_views import HISTORIES, SOURCES
from featurestore.store.writes import action_pods
from featurestore.store.writes.ingest import IMPORT_SOURCE, ingest
from pipeline.records import Batch
from tests.support.functions.features import (
    draw_runs,
    draw_spans,
    import_spans,
    infer_nodes,
    learn_profiles,
    make_run,
    put_load,
    write_request,
)
from tests.support.functions.stores import NOON, NOON_MS, minutes, put, rows, select

NODES = ("n1", "n2")
TRACED_VIEWS = ("activations", "activation_features", "activation_overlaps")
ACTION_POD = "openwhisk/wskow-invoker-00-1-guest-alpha"
QUESTIONS = pd.DataFrame(
    [(NOON + minutes(minute), "abc"[minute % 3], NODES[minute % 2]) for minute in range(0, 200, 7)],
    columns=["time", "function", "node"],
)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time_ranges, "ROWS_PER_READ", 30)  # Late rows then move the borders of the parts.
    return Store(tmp_path / "colocation.duckdb")


def make_window(minute, pod="shop/cart-1", workload="shop/deployment/cart", **values):
    return {"time": NOON + minutes(minute), "seconds": 60, "pod": pod, "workload": workload, "node": "n1", **values}


class History:
    """Random changes to ten minutes of history. Keys repeat often, so many of them are corrections."""

    def __init__(self, store, seed):
        self.store = store
        self.rng = np.random.default_rng(seed)
        self.runs = draw_runs(self.rng, 60, (*NODES, None))
        self.runs[0]["function"] = "guest/Pkg/alpha"  # Imported windows have it in lower case.
        self.trainings = 0
        self.spans = draw_spans(self.rng)

    def draw_minutes(self):
        return self.rng.choice(10, 4, replace=False).tolist()

    def draw_range(self):
        times = [NOON + minutes(minute) for minute in sorted(self.rng.uniform(1, 10, 2))]
        return {name: time for name, time in zip(("since", "until"), times, strict=True) if self.rng.random() < 0.5}

    def draw_runs(self):
        return [run for run in self.runs if self.rng.random() < 0.4]

    def collect_runs(self):
        put(self.store, "activations", *self.draw_runs())

    def import_runs(self):
        runs = [run | {"node": run["node"] or "n2", "pod": "p"} for run in [*self.draw_runs(), self.runs[0]]]
        ingest(
            self.store, "east", Batch("activations", rows("activations", *runs)), collected=NOON, source=IMPORT_SOURCE
        )
        self.store.write(partial(imported_pods.link_functions, cluster="east"))

    def collect_traces(self):
        """Any span may arrive after the others of its request, or twice."""
        import_spans(self.store, [line for line in self.spans if self.rng.random() < 0.5])

    def collect_windows(self):
        windows = [
            make_window(minute, pod, workload, cpu_cores=self.rng.random())
            for pod, workload in (("guest/p", "guest/pkg/alpha"), (ACTION_POD, "guest/beta"))
            for minute in self.draw_minutes()
        ]
        put(self.store, "windows", *windows)

    def identify_pods(self):
        self.store.write(lambda con: action_pods.reconcile(con, "east", NOON, ["openwhisk"], ("ns", "action")))

    def collect_calls(self):
        call = {
            "seconds": 60,
            "caller": "a",
            "callee": self.rng.choice(["b", "c"]),
            "address": "",
            "is_confirmed": True,
        }
        calls = [
            call | {"time": NOON + minutes(minute), "calls": self.rng.random()} for minute in self.draw_minutes()
        ]
        put(self.store, "calls", *calls)

    def collect_usage(self):
        samples = [{"name": node, "at": NOON + minutes(minute)} for node in NODES for minute in self.draw_minutes()]
        put_load(self.store, *(sample | {"value": self.rng.random()} for sample in samples))

    def collect_nodes(self):
        node = dict.fromkeys(("uid", "node_type", "gpu_model", "disk_type"), "")
        node |= dict.fromkeys(("labels", "taints", "addresses", "conditions", "capacity", "allocatable"), "{}")
        node |= {
            "ready": True,
            "schedulable": True,
            "gpu_count": 0,
            "at": NOON + minutes(self.rng.integers(10).item()),
        }
        names = NODES[: self.rng.integers(1, 3)]
        put(self.store, "nodes", *(node | {"node": name, "cpu_cores": self.rng.integers(1, 4)} for name in names))

    def collect_regions(self):
        spans = [
            {"kind": "drain", "seq": minute, "started": NOON_MS + 60_000 * minute, "milliseconds": 5}
            for minute in self.draw_minutes()
        ]
        region = dict.fromkeys(("namespace", "name", "stream_job", "trigger", "state", "members"), "x")
        numbers = ("region", "current_seq_id", "last_completed_seq_id", "reset_attempts", "max_reset_attempts", "pes")
        numbers += ("average_drain_ms", "average_reset_ms", "last_completed_drain", "last_completed_reset")
        region |= dict.fromkeys(numbers, 1) | {"healthy": True, "spans": json.dumps(spans)}
        put(self.store, "regions", region, at=NOON + minutes(10))

    def train(self):
        runs = self.draw_runs()
        infer_nodes(self.store, runs, self.rng.choice([*NODES, None], len(runs)))
        self.trainings += 1
        cores = {name: self.rng.random() for name in "abc" if self.rng.random() < 0.7}
        learn_profiles(self.store, cores, NOON + minutes(2 * self.trainings))

    def expire(self):
        expire(self.store, NOON + minutes(self.rng.uniform(1, 7)))

    def draw_steps(self):
        """Return each kind of change twice and one expiry, in a random order."""
        collections = [getattr(self, name) for name in dir(self) if name.startswith("collect_")]
        steps = [*(2 * [*collections, self.import_runs, self.identify_pods, self.train]), self.expire]
        return [self.collect_runs, *self.rng.permutation(steps)]


def expire(store, cutoff):
    store.write(lambda con: queries.apply_retention(con, cutoff, queries.Retention(*[timedelta(0)] * 4)))


def read(features, view, since=None, **times):
    if view != "add_features":
        return features.read(view, since=since, **times)
    return features.add_features(select_since(QUESTIONS, since), **times)


def select_since(frame, since):
    return frame if since is None else frame[frame["time"] >= pd.Timestamp(since)].reset_index(drop=True)


def check_repeated_read(features, view, expected, outcomes, **times):
    """Assert that a read gives the expected rows, or else those from the time that its error names."""
    try:
        frame = read(features, view, **times)
    except BadInput as error:
        assert "have expired" in str(error)
        outcomes["expired"] += 1
        since = re.search("since='(.*)'", str(error))
        if since is None:
            assert view in ("nodes", "add_features")
            return
        if pd.Timestamp(since[1]) > times.get("until", pd.Timestamp(since[1])):
            return
        # Without its missing values, a column of whole numbers gets another type.
        frame = read(features, view, **times | {"since": since[1]})
        pd.testing.assert_frame_equal(frame, select_since(expected, since[1]), check_exact=True, check_dtype=False)
    else:
        outcomes["rows"] += len(frame)
        pd.testing.assert_frame_equal(frame, expected, check_exact=True)


def check_history(store, seed):
    history = History(store, seed)
    answers = []
    for step in history.draw_steps():
        step()
        features = FeatureStore()
        views = history.rng.choice([*SOURCES, "add_features"], 3, replace=False)
        for view in [*views, *(TRACED_VIEWS if step == history.collect_traces else ())]:
            limit = history.draw_range() if view in HISTORIES else {}
            answers.append((view, read(features, view, **limit), limit | {"as_of": datetime.now(UTC)}))
        if step == history.expire:
            check_repeated_read(features, *answers[-1][:2], without_errors := Counter(), **answers[-1][2])
            assert not without_errors["expired"], "what expired before as_of was not known then"
    outcomes = Counter()
    for view, expected, times in answers:
        check_repeated_read(features, view, expected, outcomes, **times)
    return outcomes


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_any_order_of_changes_leaves_earlier_reads_alone(store, seed):
    assert check_history(store, seed)["rows"]


@pytest.mark.parametrize(
    ("view", "first", "correction"),
    [
        ("windows", "collect_windows", "collect_windows"),
        ("windows", "collect_windows", "import_runs"),
        ("windows", "collect_windows", "identify_pods"),
        ("calls", "collect_calls", "collect_calls"),
        ("node_usage", "collect_usage", "collect_usage"),
        ("activations", "collect_runs", "import_runs"),
    ],
)
def test_a_correction_keeps_the_old_values(store, view, first, correction):
    history = History(store, 0)
    put(store, "activations", make_run("r", 1, 2))
    for _ in range(2):
        getattr(history, first)()
    before = FeatureStore().read(view)
    then = datetime.now(UTC)
    getattr(history, correction)()
    assert len(before.merge(FeatureStore().read(view))) < len(before), "a row has changed"
    pd.testing.assert_frame_equal(FeatureStore().read(view, as_of=then), before)


@pytest.mark.parametrize("view", TRACED_VIEWS[1:])
def test_a_late_span_leaves_the_neighbours_of_an_earlier_read_alone(store, view):
    sidecar, container = write_request(2, 0, 9, 10)
    put(store, "activations", make_run("neighbour", 5, 6))
    import_spans(store, [sidecar])
    since = NOON + timedelta(seconds=4)
    before = FeatureStore().read(view, since=since)
    then = datetime.now(UTC)
    import_spans(store, [container])
    assert not FeatureStore().read(view, since=since).equals(before)
    pd.testing.assert_frame_equal(FeatureStore().read(view, since=since, as_of=then), before)


def test_old_versions_have_all_columns(store):
    for name, table in TRACKED_TABLES.items():
        if table.old_versions and name != "activation_usage":
            current, old = (select(store, f"DESCRIBE {each}") for each in (name, table.old_versions))
            assert {row[:2] for row in current} < {row[:2] for row in old}


def test_expired_rows_name_the_start_of_the_rest(store):
    put(store, "activations", make_run("old", 10, 70), make_run("overlapped", 65, 80), make_run("new", 90, 95))
    then = datetime.now(UTC)
    expire(store, NOON + minutes(1))
    features = FeatureStore()
    with pytest.raises(BadInput, match="since='2025-06-01T12:01:11Z'"):
        features.read("activation_features", as_of=then)
    rest = features.read("activation_features", as_of=then, since="2025-06-01T12:01:11Z")
    assert list(rest["activation_id"]) == ["new"]
    assert features.read("activation_features", as_of=then, until=NOON).empty
    assert features.read("windows", as_of=then).empty
    assert len(features.read("activation_features", as_of=datetime.now(UTC))) == 2


def test_rows_of_an_earlier_version_are_known_from_their_collection(store):
    for hour in (1, 2):
        put(store, "activations", make_run(f"r{hour}", 1, 2), at=NOON + minutes(60 * hour))
    store.write(lambda con: con.execute("UPDATE activations SET arrived = NULL; DELETE FROM first_arrivals"))
    assert list(FeatureStore().read("activations", as_of=NOON + minutes(90))["activation_id"]) == ["r1"]


@pytest.mark.slow
def test_commands_leave_earlier_reads_alone(store):
    runs = datasets.make_activations().sort_values("start")[:600]
    early = runs[runs["function"] == "guest/resize"]
    answers = []
    for part in (early.drop(columns="node"), None, runs, None):
        if part is not None:
            part.to_parquet("runs.parquet")
        assert main(["learn"] if part is None else ["import", "activations", "runs.parquet", "--cluster", "c"]) == 0
        answers.append((datetime.now(UTC), {view: FeatureStore().read(view) for view in SOURCES}))
    for then, frames in answers:
        for view, frame in frames.items():
            pd.testing.assert_frame_equal(FeatureStore().read(view, as_of=then), frame, check_exact=True)
    assert [len(frames["activations"]) for _, frames in answers] == [len(early), len(early), 600, 600]
