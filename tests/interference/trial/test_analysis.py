"""`analyze_trial` on small stores, with scores that are computed by hand."""

import json
import random
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from math import log
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest
from duckdb import DuckDBPyConnection

from featurestore.records.trials import Trial, TrialResult
from featurestore.store.engine.database import Store
from interference.trial.analysis import CUT_SHORT, FUTURE_DATA, WAITING, analyze_trial, find_harmed_namespaces
from interference.trial.design import choose_design
from interference.trial.scoring import NO_REFERENCE, NO_SIGNAL, NOT_STARTED
from tests.support.functions.stores import select

pytestmark = pytest.mark.slow

START = datetime(2026, 3, 2, tzinfo=UTC)
HOLDOUT = Trial(id="t", cluster="c", holdout_share=0.2, started=START, follow_up_s=600)
WEB = "shop/deployment/web"


def at(minute: float) -> datetime:
    return START + timedelta(minutes=minute)


@dataclass
class History:
    """Rows that are written to a store just before each analysis. Times are minutes since the trial's start."""

    store: Store
    tables: dict[str, list[Mapping[str, object]]] = field(default_factory=dict)

    def add(self, table: str, **row: object) -> None:
        self.tables.setdefault(table, []).append({"cluster": "c"} | row)

    def enrol(self, pod: str, minute: float, arm: str = "advised", workload: str = WEB, share: float = 0.2) -> None:
        identity = {"trial": "t", "enrolment": f"id-{pod}", "namespace": "shop", "workload": workload}
        self.add("trial_enrolments", **identity, at=at(minute), arm=arm, holdout_share=share)

    def decide(self, decision: str, name: str, minute: float) -> None:
        texts = dict.fromkeys(("function", "mode", "snapshot", "outcome", "document"), "")
        self.add("decisions", decision=decision, at=at(minute), namespace="shop", pod=name, satisfiable=True, **texts)

    def place_imported(self, pod: str, minute: float, decision: str | None = None) -> None:
        self.place(pod, minute, uid=f"import:{pod}", namespace="", labels="{}", decision=decision)

    def place(self, pod: str, minute: float, version: str = "v1", **changes: object) -> None:
        labels = {"example.org/trial-enrolment": f"id-{pod}", "pod-template-hash": version}
        row = {"uid": pod, "namespace": "shop", "pod": pod, "node": f"node-{pod}", "workload": WEB, "function": None}
        times = {"started": at(minute), "ended": None, "last_seen": at(9999)}
        self.add("placements", **(row | times | {"phase": "Running", "labels": json.dumps(labels)} | changes))

    def measure(
        self, pod: str, minute: float, latencies: Sequence[float | None], prefix: str = "shop/", **changes: object
    ) -> None:
        """Add consecutive five-minute windows."""
        for index, latency in enumerate(latencies):
            row = {"pod": prefix + pod, "workload": WEB, "node": "n", "node_type": "", "collected": START}
            totals = {"requests": latency and 10.0, "latency_sum_s": latency and 10.0 * latency, "cpu_pressure": 0.1}
            self.add("windows", time=at(minute + 5 * index), seconds=300.0, **(row | totals | changes))

    def activate(self, minute: float, duration_ms: float | None, **changes: object) -> None:
        row = {"function": "ns/f", "version": "1", "kind": "", "caused_by": "", "composite": False, "status_code": 0}
        place = {"node": None, "pod": None, "end": None, "init_ms": None, "collected": START}
        name = f"a{len(self.tables.get('activations', ()))}"
        self.add(
            "activations", activation_id=name, start=at(minute), duration_ms=duration_ms, **(row | place | changes)
        )

    def collect_until(self, source: str, minute: float) -> None:
        self.store.write(lambda con: con.execute("DELETE FROM watermarks WHERE source = ?", [source]))
        self.add("watermarks", source=source, scope="", at=at(minute))

    def analyze(self, minute: float, trial: Trial = HOLDOUT) -> TrialResult:
        def insert(con: DuckDBPyConnection) -> None:
            for table, rows in self.tables.items():
                con.register("new_rows", pa.Table.from_pylist(rows))
                con.execute(f"INSERT INTO {table} BY NAME FROM new_rows")

        self.store.write(insert)
        self.tables.clear()
        return analyze_trial(self.store, trial, at(minute), label_prefix="example.org")

    def scores(self, column: str = "score") -> dict[str, Any]:
        rows = select(self.store, f"SELECT unit, {column} FROM trial_scores WHERE {column} IS NOT NULL")
        return {unit.removeprefix("id-"): pytest.approx(score, abs=1e-5) for unit, score in rows}


@pytest.fixture
def history(tmp_path: Path) -> History:
    return History(Store(tmp_path / "store.duckdb"))


def test_scores_pods_against_their_version_and_names_why_others_have_no_score(history: History) -> None:
    for pod, version, latencies in (("a", "v2", [2, 4, 99]), ("b", "v2", [1, 1, 1]), ("old", "v1", [3, 3, 3])):
        history.place(pod, 0, version)
        history.measure(pod, 0, latencies)
    history.enrol("a", -0.5, "held-out")
    history.enrol("never", 0)
    history.enrol("recent", 10)
    for pod, latency in (("pressure", None), ("alone", 1.0)):
        history.enrol(pod, 0, workload=pod)
        history.place(pod, 0, workload=pod)
        history.measure(pod, 0, [latency] * 3, workload=pod)
    history.place("copy", 1, labels=json.dumps({"example.org/trial-enrolment": "id-a"}))
    history.collect_until("placements", 14)

    result = history.analyze(60)

    assert history.scores() == {"a": (log(2) + log(4)) / 2}
    assert result.unscored == {NOT_STARTED: 1, NO_SIGNAL: 1, NO_REFERENCE: 1, WAITING: 1}
    assert msgspec.structs.astuple(result.held_out) == (1, 1, 0, 30.0, 1)
    assert msgspec.structs.astuple(result.advised) == (4, 0, 1, 0.0, 2)
    assert (result.verdict, result.samples, result.gain) == ("none", 1, None)


def test_waits_for_the_watermark_and_keeps_scores_after_retention(history: History) -> None:
    history.enrol("a", 0)
    history.place("a", 0)
    history.measure("a", 0, [2, 2, 2])
    history.place("b", 0)
    history.measure("b", 0, [1, 1, 1])
    history.collect_until("windows", 9)
    assert history.analyze(60).unscored == {WAITING: 1}

    history.collect_until("windows", 11)
    halted = msgspec.structs.replace(HOLDOUT, state="halted", ended=at(9))
    assert history.analyze(60, halted).unscored == {CUT_SHORT: 1}

    history.collect_until("placements", 11)
    before = history.analyze(61)
    history.store.write(lambda con: con.execute("DELETE FROM windows; DELETE FROM placements"))

    assert history.analyze(61) == before
    assert history.scores() == {"a": log(2)}


def test_finds_imported_pods_by_name_and_scores_data_that_is_imported_later(history: History) -> None:
    for pod in ("a", "b"):
        history.enrol(pod, 0)
        history.decide(f"id-{pod}", pod, 0)
    history.place_imported("a", 1)
    assert history.analyze(60).unscored == {NO_SIGNAL: 1, NOT_STARTED: 1}

    history.measure("a", 1, [3, 3], prefix="", collected=at(70))  # the windows of two pods need not be aligned
    history.measure("b", 0, [1, 1], prefix="", collected=at(70))

    advised = history.analyze(80).advised
    assert (advised.median_time_to_schedule_s, advised.pending) == (60, 0)  # b has no placement, but it has run
    assert history.scores() == {"a": log(3), "b": -log(3)}


def test_matches_imported_placements_only_if_the_pod_is_certain(history: History) -> None:
    for enrolment, name, pod, minute in (
        ("reinvoked", "reinvoked", "reinvoked", 1),
        ("rounded", "rounded", "rounded", -1),
        ("past", "past", "past", -600),
        ("alone", "alone-", "alone-x7k2p", 1),
        ("burst-1", "burst-", "burst-aaaaa", 1),
        ("burst-2", "burst-", "burst-bbbbb", 1),
        ("stated", "stated-", "any-name", 1),
        ("stuck", "stuck-", None, 0),
    ):
        history.enrol(enrolment, 0)
        history.decide(f"id-{enrolment}", name, 0)
        if pod is not None:
            history.place_imported(pod, minute, "id-stated" if enrolment == "stated" else None)
    history.decide("reinvocation", "reinvoked", 0.01)
    history.collect_until("placements", 60)

    result = history.analyze(60)

    assert dict(select(history.store, "SELECT enrolment, pod FROM trial_pods")) == {
        "id-reinvoked": "reinvoked",
        "id-rounded": "rounded",
        "id-alone": "alone-x7k2p",
        "id-stated": "any-name",
    }
    assert result.advised.pending == 1
    for words, count in (("before the pod's admission", 1), ("trial_enrolment", 2), (NOT_STARTED, 1)):
        assert [pods for cause, pods in result.unscored.items() if words in cause] == [count]


def test_says_that_data_from_the_future_is_not_used(history: History) -> None:
    history.enrol("a", 0)
    history.measure("a", 0, [1, 1, 1])
    assert history.analyze(1).unscored == {FUTURE_DATA: 1}


def test_short_follow_up_also_limits_the_time_to_start(history: History) -> None:
    history.enrol("a", 0)
    history.collect_until("placements", 2)
    assert history.analyze(2).advised.pending == 0
    assert history.analyze(2, msgspec.structs.replace(HOLDOUT, follow_up_s=60)).advised.pending == 1


def test_scores_functions_from_activations_that_belong_to_one_pod(history: History) -> None:
    for pod, node in (("a", "n1"), ("b", "n2"), ("c", "n2")):
        history.enrol(pod, 0, workload="ns/f")
        history.place(pod, 0, function="ns/f", node=node)
    for duration in range(1, 22):  # the 95th percentile of 1 to 21 is 20
        history.activate(1, duration + 500.0, node="n1", init_ms=500.0)
        history.activate(1, None, pod="b", end=at(1) + timedelta(milliseconds=10))
    history.activate(1, 999.0, node="n2")
    history.activate(1, 999.0)
    history.activate(1, 999.0, pod="b", status_code=1)
    history.collect_until("activations", 10)

    assert history.analyze(11).unscored == {NO_SIGNAL: 1}
    difference = sum(map(log, range(1, 22))) / 21 - log(10)
    assert history.scores() == {"a": difference, "b": -difference}
    assert history.scores("p95_score") == {"a": log(2), "b": -log(2)}


def test_pending_needs_collected_placements_and_a_difference_between_the_arms(history: History) -> None:
    for index in range(30):
        history.enrol(f"p{index}", index, "advised" if index % 5 else "held-out")
    assert history.analyze(600).advised.pending == 0

    history.collect_until("placements", 600)
    rejected = history.analyze(600)
    assert (rejected.verdict, rejected.advised.pending, rejected.held_out.pending) == ("none", 24, 6)

    for index in range(0, 30, 5):
        history.place(f"p{index}", index)
    assert history.analyze(600).verdict == "pending"


@pytest.mark.parametrize(
    ("windows", "phase", "verdict"), [(2, "Running", "faster"), (1, "Succeeded", "faster"), (1, "Failed", "none")]
)
def test_advised_pods_that_crash_are_no_gain(history: History, windows: int, phase: str, verdict: str) -> None:
    for index in range(80):
        is_advised, pod = index % 2 == 1, f"p{index}"
        history.enrol(pod, 0, "advised" if is_advised else "held-out", share=0.5)
        history.place(pod, 0, phase=phase if is_advised else "Running")
        latency = 1 + index / 1000
        history.measure(pod, 0, [latency / 2] * windows if is_advised else [latency] * 2)

    result = history.analyze(60)

    assert (result.samples, result.verdict, "crash" in result.reason) == (80, verdict, verdict == "none")


def test_switchback_scores_the_second_half_of_periods_in_its_namespace(history: History) -> None:
    trial = msgspec.structs.replace(HOLDOUT, design="switchback", period_s=600, namespace="shop")
    history.measure("unenrolled", 0, [9, 1, 9, 2, 9, 4, 9])
    history.measure("other", 0, [1, 1, 1, 3, 3, 3, 3], workload="other/deployment/web")
    for period, arm in enumerate(("advised", "held-out", "advised", "advised")):
        history.enrol(f"p{period}", 10 * period, arm)
        history.place(f"p{period}", 10 * period)
    history.collect_until("placements", 40)

    result = history.analyze(40, trial)

    assert history.scores() == {"1": log(2), "2": log(4) - log(2) / 2}
    assert result.unscored == {NO_REFERENCE: 1, WAITING: 1}
    assert (result.samples, result.advised.nodes_used, result.held_out.nodes_used) == (2, (1 + 3) / 2, 2)
    assert "100% of the pods live longer than half a period" in result.reason


@pytest.mark.extended
@pytest.mark.parametrize(
    ("enrolled", "slow", "expected"),
    [
        (["evil", "shop"], ["evil"], ["evil"]),
        (["evil", "shop"], ["evil", "shop"], None),
        (["shop", "bank"], ["evil"], []),
        (["shop"], ["evil"], []),
        (["shop"], ["bank", "mail"], ["shop"]),
    ],
)
def test_switchback_attributes_harm_to_the_namespaces_that_are_slower(
    history: History, enrolled: list[str], slow: list[str], expected: list[str] | None
) -> None:
    trial = msgspec.structs.replace(HOLDOUT, design="switchback", period_s=600)
    rng = random.Random(0)
    for period in range(40):
        arm = rng.choice(("advised", "held-out"))
        for namespace in dict.fromkeys(enrolled + slow):
            workload = f"{namespace}/deployment/web"
            enrolment = {"trial": "t", "enrolment": f"{namespace}{period}", "namespace": namespace, "arm": arm}
            if namespace in enrolled:
                history.add("trial_enrolments", **enrolment, workload=workload, at=at(10 * period), holdout_share=0.5)
            latency = rng.uniform(1, 1.02) * (2 if arm == "advised" and namespace in slow else 1)
            history.measure(namespace, 10 * period + 5, [latency], workload=workload)

    assert history.analyze(400, trial).verdict == "slower"
    harmed = find_harmed_namespaces(history.store, trial, at(400), confirmed_only=False)
    assert (None if harmed is None else list(harmed)) == expected


def run_beside_culprit(
    history: History, shares: Sequence[float], *, moves: bool = False, has_placements: bool = True
) -> TrialResult:
    """Run 80 earlier, advised and held-out pods each, of which `shares` are twice as slow beside a culprit."""
    rng = random.Random(0)
    for batch in range(-4, 4):
        minute = 10 * batch
        nodes = rng.sample("abcd", 4) if moves else list("abcd")
        for node in nodes[:2] if has_placements else ():
            history.place(f"culprit{batch}{node}", minute, node=node, ended=at(minute + 10), workload="ci/job/build")
        arms = {"": shares[0]} if batch < 0 else {"advised": shares[1], "held-out": shares[2]}
        for arm, share in arms.items():
            for index in range(20):
                pod = f"p{batch}{arm}{index}"
                is_beside = index < 20 * share
                node = nodes[index % 2 + 2 * (not is_beside)]
                history.measure(pod, minute, [rng.uniform(1, 1.05) * (1 + is_beside)] * 2, node=node)
                if has_placements:
                    history.place(pod, minute, node=node, ended=at(minute + 10))
                if arm:
                    history.enrol(pod, minute, arm, share=0.5)
                    history.decide(f"id-{pod}", pod, minute)
    return history.analyze(40)


@pytest.mark.parametrize("options", [{}, {"moves": True}, {"has_placements": False}])
def test_pods_that_only_swap_places_are_no_gain(history: History, options: dict[str, bool]) -> None:
    result = run_beside_culprit(history, (0.5, 0.1, 0.9), **options)

    assert result.gain is not None
    assert (result.verdict, result.gain.low, result.seconds_to_verdict) == ("none", 0, None)
    assert result.displacement == pytest.approx(0.5, abs=0.05)
    assert result.gain.estimate < 0.05
    assert all(point.gain.low <= 0 for point in result.history)


@pytest.mark.parametrize("earlier", [0.5, 0.7])
def test_gain_stands_if_held_out_pods_run_where_pods_always_did(history: History, earlier: float) -> None:
    result = run_beside_culprit(history, (earlier, 0.0, earlier))

    assert result.gain is not None
    assert (result.verdict, result.displacement) == ("faster", None)
    assert result.gain.estimate == pytest.approx(1 - 2**-earlier, abs=0.02)


def test_partial_displacement_leaves_what_both_arms_have_won(history: History) -> None:
    result = run_beside_culprit(history, (0.5, 0.0, 0.7))

    assert result.gain is not None
    assert result.verdict == "faster"
    # 35 % of the trial's pods run beside the culprit instead of 50 %. Advising all pods would double that.
    assert 0 < result.gain.low < 1 - 2**-0.15
    assert result.gain.estimate == pytest.approx(1 - 2**-0.3, abs=0.03)


def test_displacement_hides_no_harm(history: History) -> None:
    assert run_beside_culprit(history, (0.5, 0.9, 0.1)).verdict == "slower"


@pytest.mark.parametrize(
    ("lifetime", "starts_every", "other", "period_s"),
    [
        (3, 1, "", 1200),  # four windows of five minutes
        (10, 2, "", 1200),
        (10, 2, "without latency", 1200),
        (10, 2, "long-lived", 0),
        (10, 120, "", 0),
        (25, 2, "", 0),
        (None, 60, "", 0),
    ],
)
def test_short_lived_pods_get_a_switchback(
    history: History, lifetime: int | None, starts_every: int, other: str, period_s: int
) -> None:
    slow_holdout = msgspec.structs.replace(HOLDOUT, follow_up_s=3 * 3600)
    for minute in range(-600, 0, starts_every):
        history.place(f"p{minute}", minute, ended=lifetime and at(minute + lifetime))
    history.measure("p", -10, [1])
    for index in range(3 if other else 0):
        history.place(f"db{index}", -600, workload="shop/statefulset/db")
        history.measure(f"db{index}", -10, [1 if other == "long-lived" else None], workload="shop/statefulset/db")
    history.analyze(0)

    trial = history.store.read(lambda con: choose_design(con, slow_holdout))

    assert (trial.design, trial.period_s) == ("switchback" if period_s else "holdout", period_s)


def test_does_not_import_numba() -> None:
    code = "import sys, interference.trial.analysis; sys.exit('numba' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
