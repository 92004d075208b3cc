"""Ask why a service was slow from 03:00 to 03:30, in six hours of windows. Nothing is fitted."""

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from diagnosis.findings.harm import add_harm
from diagnosis.findings.ranking import Evidence, build_findings
from diagnosis.harm.loss_rows import cut_loss, select_certain
from diagnosis.place.dependencies import link_dependencies
from diagnosis.place.service_rows import measure_services
from diagnosis.problems.breakdown import explain_range
from diagnosis.problems.grouping import add_problems, join_findings
from diagnosis.problems.range_details import RangeHistory, read_range_history
from featurestore.arrow_conversion import from_frame
from featurestore.records.actions import Action
from featurestore.records.breakdown import Breakdown
from featurestore.records.findings import Findings, NoisyNeighbour, Unexplained
from featurestore.records.hourly_loss import HOUR, to_loss_table
from featurestore.store.engine.database import Store
from pipeline.records import Period
from pipeline.schemas import CALLS, WINDOWS

FRONT = "shop/deployment/front"
API = "shop/deployment/api"
HOG = "lab/deployment/solver"
START = datetime(2026, 1, 1, tzinfo=UTC)
TIMES = pd.date_range(START, periods=360, freq="min")
RANGE = Period(START + 3 * HOUR, START + 3.5 * HOUR)
WHOLE = Period(START, START + 6 * HOUR)
IS_SLOW = (np.arange(360) >= 180) & (np.arange(360) < 210)


def step(usual: float, slow: float) -> np.ndarray:
    return np.where(IS_SLOW, slow, usual)


def pod(workload: str, latency_ms: np.ndarray, name: str = "a", requests=600.0, **columns: object) -> pd.DataFrame:
    rows = pd.DataFrame({"time": TIMES, "seconds": 60.0, "workload": workload, "pod": workload + name, "node": name})
    rows = rows.assign(node_type="", zone="")
    return rows.assign(requests=requests, latency_sum_s=requests * latency_ms / 1000, **columns)


def call(caller: str, callee: str, each_ms, per_request=1) -> pd.DataFrame:
    rows = pd.DataFrame({"time": TIMES, "seconds": 60.0, "caller": caller, "callee": callee, "address": "host"})
    return rows.assign(calls=600.0 * per_request, duration_s=0.6 * per_request * each_ms, is_confirmed=True)


def build_history(pods: Sequence[pd.DataFrame], calls: Sequence[pd.DataFrame] = ()) -> RangeHistory:
    windows = from_frame(pd.concat(pods, ignore_index=True).reindex(columns=WINDOWS.names), WINDOWS)
    return RangeHistory(windows, from_frame(pd.concat(calls), CALLS) if calls else CALLS.empty_table())


def record_loss(history: RangeHistory, *known: dict) -> pa.Table:
    loss = to_loss_table(pd.DataFrame(list(known)))
    return pa.concat_tables([loss, measure_services(history.windows, loss, START, calls=history.calls)])


def list_findings(history: RangeHistory) -> Findings:
    evidence = Evidence(loss=select_certain(record_loss(history)), period=WHOLE)
    return add_problems(join_findings(link_dependencies(build_findings(evidence)), []))


def ask(workload: str, history: RangeHistory, findings: Findings | None = None, *known: dict) -> Breakdown:
    loss = record_loss(history, *known)
    return explain_range(findings or list_findings(history), history, workload, RANGE, loss, WHOLE.until).breakdown


def read_steps(answer: Breakdown) -> list[tuple]:
    return [
        (each.kind, each.workload, each.depth, round(1000 * each.usual_s, 3), round(1000 * each.actual_s, 3))
        for each in answer.steps
    ]


def test_a_rise_that_the_callee_measured_is_not_blamed_on_a_busy_caller() -> None:
    front = pod(FRONT, step(25, 205), node_busy_ratio=step(0.5, 0.95), node_cpu_cores=4.0, cpu_cores=0.1)
    answer = ask(FRONT, build_history([front, pod(API, step(20, 200), "b")], [call(FRONT, API, step(20, 200))]))
    assert answer.place == API


@pytest.mark.parametrize(("slow_ms", "main_cause"), [(24, None), (86, "neighbours")])
def test_background_is_no_main_cause_of_a_range_that_was_not_slower(slow_ms: float, main_cause: str | None) -> None:
    """One slow minute adds 0.7 % or 11 % to the range."""
    is_slow = np.arange(360) == 190
    history = build_history([pod(API, np.where(is_slow, slow_ms, 20.0))])
    estimate = {"hour": RANGE.since, "source": "windows", "cause": "neighbour", "victim": API, "aggressor": HOG}
    estimate |= {"request_s": 0.6 * (slow_ms - 20), "minutes": bytes(10 * [0] + [255] + 49 * [0])}
    answer = ask(API, history, Findings(findings=[NoisyNeighbour(victim=API, aggressor=HOG, slowdown=0.2)]), estimate)
    assert answer.main_cause == main_cause


def neighbour_row(victim: str, aggressor: str, request_s: float, source: str = "incidents") -> dict:
    """Return a row whose delay is spread evenly over `RANGE`."""
    row = {"hour": RANGE.since, "last_seen": RANGE.until, "source": source, "cause": "neighbour", "resource": "cpu"}
    return row | {
        "victim": victim,
        "aggressor": aggressor,
        "request_s": request_s,
        "minutes": bytes(30 * [255] + 30 * [0]),
    }


@pytest.mark.parametrize(("first_s", "word"), [(180, "partly"), (270, "mainly")])
def test_one_of_two_equal_causes_is_not_the_main_one(first_s: float, word: str) -> None:
    """The 18,000 requests of the range lost 20 ms each, or 360 s."""
    delays = {HOG: first_s, "lab/deployment/other": 360 - first_s}
    findings = Findings(findings=[NoisyNeighbour(victim=API, aggressor=name, slowdown=0.5) for name in delays])
    rows = [neighbour_row(API, *each) for each in delays.items()]
    assert f"{word} because of lab/" in ask(API, build_history([pod(API, step(20, 40))]), findings, *rows).summary


def test_a_rise_below_a_steady_cost_is_not_called_the_main_share() -> None:
    """One neighbour always adds 30 ms, or 540 s in the range. Another adds 20 ms only then, or 360 s."""
    steady = "lab/deployment/steady"
    rows = [neighbour_row(API, HOG, 360)]
    for hour in (START + number * HOUR for number in range(6)):
        whole_hour = {"hour": hour, "last_seen": hour + HOUR, "minutes": bytes(60 * [255])}
        rows.append(neighbour_row(API, steady, 1080, "windows") | whole_hour)
    findings = Findings(findings=[NoisyNeighbour(victim=API, aggressor=name, slowdown=0.5) for name in (HOG, steady)])
    answer = ask(API, build_history([pod(API, step(50, 70))]), findings, *rows)
    assert [share.lost_s for share in answer.shares] == pytest.approx([540, 360])
    assert "partly because of lab/solver; 60 % of the delay came from lab/steady" in answer.summary


def test_a_culprit_of_caller_and_callee_is_counted_once() -> None:
    """The caller lost 360 s, all in its calls. Its own incident has counted 300 s of them."""
    pods = [pod(FRONT, step(25, 45)), pod(API, step(20, 40), "b")]
    history = build_history(pods, [call(FRONT, API, step(20, 40))])
    loss = record_loss(history, neighbour_row(FRONT, HOG, 300), neighbour_row(API, HOG, 360)).to_pandas()
    assert loss.loc[loss["victim"] == FRONT, "request_s"].sum() == pytest.approx(360)


def test_delay_that_an_incident_lacks_stays_in_its_own_minutes() -> None:
    """Four minutes of 36 ms come just before the incident, which explains all of its own time."""
    latency_ms = np.where((np.arange(360) >= 176) & (np.arange(360) < 180), 36, step(20, 32))
    loss = record_loss(build_history([pod(API, latency_ms)]), neighbour_row(API, HOG, 216))
    before = cut_loss(loss, Period(RANGE.since - HOUR, RANGE.since))
    assert before.to_pandas()["request_s"].sum() == pytest.approx(4 * 600 * 0.016, rel=0.05)


def test_a_function_has_no_steady_cost_in_its_usual_latency() -> None:
    """A run takes 20 ms alone. A neighbour always adds 10 ms, and 20 ms in the range."""
    rows = []
    for number in range(6):
        added_s = 0.6 * (step(10, 20)[60 * number : 60 * number + 60])
        row = {"hour": START + number * HOUR, "source": "activations", "victim": API, "requests": 36_000.0}
        row |= {"latency_s": 720 + added_s.sum()}
        rows.append(row | {"cause": "traffic", "usual_latency_s": 720.0, "minutes": bytes(60 * [255])})
        weights = np.rint(255 * added_s / added_s.max()).astype(np.uint8).tobytes()
        rows.append(row | {"cause": "neighbour", "aggressor": HOG, "request_s": added_s.sum(), "minutes": weights})
    loss = to_loss_table(pd.DataFrame(rows))
    findings = Findings(findings=[NoisyNeighbour(victim=API, aggressor=HOG, slowdown=1.0)])
    answer = explain_range(findings, build_history([pod(API, step(30, 40))]), API, RANGE, loss, WHOLE.until).breakdown
    assert (answer.usual_latency_s, answer.steady_costs) == (pytest.approx(0.02), [])


def test_a_gap_in_the_calls_is_not_the_callers_own_time() -> None:
    """Calls were recorded in a third of the range. The time of the other minutes stays in the rest."""
    calls = call(FRONT, API, step(10, 50)).drop(range(190, 210))
    answer = ask(FRONT, build_history([pod(FRONT, step(15, 55))], [calls]))
    assert read_steps(answer) == [("itself", FRONT, 0, 11.667, 38.333), ("calls", API, 0, 3.333, 16.667)]
    assert answer.place is None
    assert "No calls were recorded in some minutes" in answer.notes[0]


def test_a_service_that_only_its_callers_measure_passes_on_the_delay_of_its_calls() -> None:
    pods = [pod(FRONT, step(25, 65)), pod(API, step(0, 0), "b", np.nan)]
    history = build_history(pods, [call(FRONT, API, step(20, 60)), call(API, "db.example", step(15, 55))])
    assert [ask(name, history).place for name in (FRONT, API)] == ["db.example", "db.example"]


def test_an_outage_keeps_the_minutes_without_a_successful_request() -> None:
    failed = np.where((np.arange(360) >= 185) & (np.arange(360) < 205), 600.0, 0.0)
    answer = ask(API, build_history([pod(API, step(20, 20), requests=600 - failed, failed_requests=failed)]))
    assert "had 12,000 errors (67 % of its requests) for an unknown reason" in answer.summary


def test_failures_are_a_problem_only_above_their_usual_share() -> None:
    def list_titles(requests: float, failed: np.ndarray) -> list[str]:
        pods = [pod(API, step(20, 20), requests=requests - failed, failed_requests=failed)]
        return [problem.title for problem in list_findings(build_history(pods)).problems]

    assert list_titles(10.0, np.random.default_rng(0).binomial(10, 0.02, 360).astype(float)) == []
    assert list_titles(600.0, step(60, 114)) == ["Requests of shop/api failed for an unknown reason: 1,620 errors."]


def test_a_replica_that_is_nearly_always_idle_is_not_slow_from_its_load() -> None:
    answer = ask(API, build_history([pod(API, step(1, 3), requests=step(4, 12))]))
    assert answer.main_cause == "unexplained"


def test_a_lagging_autoscaler_leaves_too_much_load_on_each_replica() -> None:
    """The traffic triples, and the four further replicas come only when the range ends."""
    pods = [pod(API, step(20, 70), name, step(600, 1800)) for name in "ab"]
    pods += [pod(API, step(20, 20), name).iloc[210:240] for name in "cdef"]
    history = build_history(pods)
    answer = ask(API, history)
    assert (answer.place, answer.main_cause) == (API, "own_load")
    assert [fact.text for fact in answer.facts] == ["requests a second for each replica 10 → 30"]
    assert [problem.cause for problem in list_findings(history).problems] == ["own_load"]


def test_a_scale_down_is_own_load() -> None:
    pods = [pod(API, step(20, 70), name, step(600, 2000)) for name in "abc"]
    pods += [pod(API, step(20, 20), name)[~IS_SLOW] for name in "defghij"]
    answer = ask(API, build_history(pods))
    assert (answer.main_cause, answer.facts[0].text) == ("own_load", "replicas 10 → 3")


def test_a_lock_is_not_blamed_on_a_load_that_the_service_has_often_carried() -> None:
    is_peak = (np.arange(360) >= 120) & (np.arange(360) < 240)
    answer = ask(API, build_history([pod(API, step(20, 70), requests=np.where(is_peak, 1200.0, 600.0))]))
    assert answer.main_cause == "unexplained"


def test_the_throttled_sidecar_of_a_callee_delays_calls_that_the_callee_does_not_measure() -> None:
    """The pod's throttling is that of both containers. The application's timer begins behind the sidecar."""
    history = build_history(
        [pod(FRONT, step(25, 65)), pod(API, step(15, 15), "b", throttled_ratio=step(0.0, 0.45))],
        [call(FRONT, API, step(20, 60))],
    )
    answer = ask(FRONT, history)
    assert read_steps(answer) == [
        ("itself", FRONT, 0, 5, 5),
        ("calls", API, 0, 20, 60),
        ("itself", API, 1, 15, 15),
        ("not_measured", API, 1, 5, 45),
    ]
    assert (answer.place, [fact.kind for fact in answer.facts]) == (API, ["throttling"])
    assert "shop/api, which was slowed down by its own CPU limit" in answer.summary
    [problem] = list_findings(history).problems
    assert (problem.cause, problem.victims) == ("cpu_limit", [FRONT])


def test_retries_belong_to_the_caller() -> None:
    answer = ask(API, build_history([pod(API, step(20, 60))], [call(API, "db.example", 10, step(1, 5))]))
    assert read_steps(answer) == [
        ("itself", API, 0, 10, 10),
        ("calls", "db.example", 0, 10, 10),
        ("more_calls", "db.example", 0, 0, 40),
    ]
    assert (answer.place, [fact.text for fact in answer.facts]) == (API, ["calls for each request 1 → 5"])


@pytest.mark.parametrize(
    ("each_ms", "per_request", "place", "note"),
    [(step(10, 50), 8, "db.example", "parallel"), (step(20_000, 30_000), 0.005, API, "long polls")],
)
def test_the_table_says_why_it_does_not_add_up(each_ms, per_request: float, place: str, note: str) -> None:
    answer = ask(API, build_history([pod(API, step(20, 60))], [call(API, "db.example", each_ms, per_request)]))
    assert answer.place == place
    assert any(note in each for each in answer.notes)


def test_a_circle_of_calls_has_no_place() -> None:
    calls = [call(FRONT, API, step(10, 50)), call(API, FRONT, step(10, 50))]
    assert ask(FRONT, build_history([pod(FRONT, step(25, 65)), pod(API, step(20, 60), "b")], calls)).place is None


def test_two_calls_a_minute_are_too_noisy_for_a_place() -> None:
    each_ms = 10 * np.random.default_rng(1).lognormal(0, 1, (360, 2)).mean(axis=1) * step(1, 1.2)
    history = build_history([pod(API, each_ms + 2, requests=2.0)], [call(API, "db.example", each_ms, 2 / 600)])
    answer = ask(API, history)
    assert answer.mean_latency_s > 1.1 * answer.usual_latency_s
    assert answer.place is None


def test_slow_replicas_are_told_apart_by_their_kernel() -> None:
    pods = [pod(API, step(20, 80 if name in "abc" else 20), name) for name in "abcdef"]
    kernels = {name: "6.12" if name in "abc" else "6.6" for name in "abcdef"}
    [fact] = ask(API, RangeHistory(build_history(pods).windows, kernels=kernels)).facts
    assert fact.text == "only 3 of 6 replicas slow (20 → 80 ms, on a, b, c), with the kernel 6.12 instead of 6.6"


@pytest.mark.parametrize(("cores", "main_cause"), [(step(2, 2), "unexplained"), (step(0, 2), "neighbours")])
def test_a_neighbour_that_did_not_rise_explains_no_rise(cores: np.ndarray, main_cause: str) -> None:
    """A fit has charged the neighbour with all of the 720 s."""
    history = build_history([pod(API, step(20, 60)), pod(HOG, step(0, 0), requests=np.nan, cpu_cores=cores)])
    row = {"hour": RANGE.since, "source": "windows", "cause": "neighbour", "victim": API, "aggressor": HOG}
    row |= {"resource": "cpu", "request_s": 720.0, "last_seen": RANGE.until, "minutes": bytes(30 * [255] + 30 * [0])}
    pair = NoisyNeighbour(victim=API, aggressor=HOG, resource="cpu", slowdown=0.5)
    findings = Findings(findings=[pair], other_causes=[Unexplained(victim=API)])
    assert ask(API, history, findings, row).main_cause == main_cause


@pytest.mark.parametrize(("failed", "is_listed"), [(12.0, True), (3.0, False)])
def test_failures_without_a_cause_are_listed_from_a_hundredth_of_an_hour(failed: float, is_listed: bool) -> None:
    failures = np.where((np.arange(360) >= 150) & (np.arange(360) < 240), failed, 0.0)
    problems = list_findings(build_history([pod(API, step(20, 20), failed_requests=failures)])).problems
    assert [problem.cause for problem in problems] == is_listed * ["unexplained"]


@pytest.mark.parametrize(("factor", "is_listed"), [(1.4, False), (3.0, True)])
def test_only_a_large_daily_cycle_is_a_problem(factor: float, is_listed: bool) -> None:
    is_busy = (np.arange(360) >= 200) & (np.arange(360) < 340)
    busy = pod(API, np.where(is_busy, 20 * factor, 20), requests=np.where(is_busy, 1800.0, 600.0))
    assert bool(list_findings(build_history([busy])).problems) is is_listed


def test_a_team_sees_nothing_behind_a_call_to_another_namespace(tmp_path: Path) -> None:
    foreign = "data/deployment/secret"
    pods = [pod(FRONT, step(25, 65)), pod(foreign, step(20, 60), "b", throttled_ratio=step(0.0, 0.45))]
    history = build_history(pods, [call(FRONT, foreign, step(20, 60)), call(foreign, "vault.example", 5)])
    store = Store(tmp_path / "history.duckdb")

    def insert(con, name: str, rows: pa.Table, columns: str = "*") -> None:
        con.register("new_rows", rows)
        con.execute(f"INSERT INTO {name} BY NAME SELECT 'c' AS cluster, {columns} FROM new_rows")

    store.write(lambda con: insert(con, "windows", history.windows, "*, now() AS collected"))
    store.write(lambda con: insert(con, "calls", history.calls))
    visible = store.read(
        lambda con: read_range_history(con, "c", FRONT, WHOLE, Findings(), lambda name: name.startswith("shop/"))
    )
    answer = ask(FRONT, visible)
    assert (answer.place, answer.facts) == ("host", None)
    assert not any(word in json.dumps(msgspec.to_builtins(answer)) for word in ("secret", "vault", "throttl"))


def test_an_answer_leaves_out_a_listed_problem_that_hardly_harmed_the_range() -> None:
    """The neighbour made the pods wait for a second in the range, in which the requests were as fast as usual."""
    history = build_history([pod(API, step(20, 20))])
    row = {"hour": RANGE.since, "source": "windows", "cause": "neighbour", "victim": API, "aggressor": HOG}
    row |= {"resource": "cpu", "wait_s": 1.0, "last_seen": RANGE.until}
    pair = NoisyNeighbour(victim=API, aggressor=HOG, resource="cpu", slowdown=0.1, stays_listed=True)
    step_of_pair = Action(rank=1, kind="separate", title="", reason="", victims=[API], finding_ids=[pair.id])
    findings = add_problems(Findings(findings=[pair], plan=[step_of_pair]))
    answer = explain_range(findings, history, API, RANGE, to_loss_table(pd.DataFrame([row])), WHOLE.until)
    assert (answer.problems, answer.plan) == ([], [])


def test_an_answer_has_no_step_that_helps_only_another_victim_of_the_culprit() -> None:
    history = build_history([pod(API, step(20, 60))])
    row = {"hour": RANGE.since, "source": "windows", "cause": "neighbour", "victim": API, "aggressor": HOG}
    row |= {"resource": "cpu", "errors": 100.0, "last_seen": RANGE.until}
    other, own = (NoisyNeighbour(victim=name, aggressor=HOG, resource="cpu", slowdown=2.0) for name in (FRONT, API))
    plan = [
        Action(rank=rank, kind="separate", title=pair.victim, reason="", victims=[pair.victim], finding_ids=[pair.id])
        for rank, pair in enumerate((other, own), 1)
    ]
    findings = add_problems(Findings(findings=[other, own], plan=plan))
    assert findings.problems[0].action == 0
    answer = explain_range(findings, history, API, RANGE, to_loss_table(pd.DataFrame([row])), WHOLE.until)
    assert [action.title for action in answer.plan] == [API]


def test_an_answer_says_that_only_the_mix_of_requests_changed() -> None:
    history = build_history([pod(API, step(20, 20), unadjusted_latency_sum_s=step(np.nan, 600 * 0.06))])
    answer = ask(API, history)
    assert not list_findings(history).problems
    assert (answer.mean_latency_s, answer.main_cause) == (pytest.approx(0.02), None)
    assert "mix of requests changed, so the mean of all requests rose from 20 ms to 60 ms" in answer.summary


def test_a_short_rise_is_background_with_its_delay() -> None:
    """For four minutes, 600 requests a minute each take 20 ms more."""
    history = build_history([pod(API, np.where((np.arange(360) >= 190) & (np.arange(360) < 194), 40.0, 20.0))])
    listed = add_problems(add_harm(list_findings(history), record_loss(history), WHOLE))
    [rise] = listed.other_causes
    assert (listed.problems, rise.is_background, rise.request_s) == ([], True, pytest.approx(48))
    assert [share.lost_s for share in ask(API, history, listed).shares] == pytest.approx([48])


def test_a_range_whose_windows_have_expired_is_answered_from_the_record() -> None:
    history = build_history([pod(API, step(20, 60))])
    expired = RangeHistory(history.windows[:0])
    answer = explain_range(list_findings(history), expired, API, RANGE, record_loss(history), WHOLE.until).breakdown
    assert (answer.usual_latency_s, answer.mean_latency_s) == pytest.approx((0.02, 0.04))
    assert answer.lost_s["unexplained"] == pytest.approx(30 * 600 * 0.04)
    assert "means of whole hours" in " ".join(answer.notes)


@pytest.mark.parametrize("rise_minute", [5, 45])
def test_a_function_has_one_usual_latency_on_its_card_and_in_the_answer(rise_minute: int) -> None:
    """A run takes 20 ms. A neighbour adds 20 ms in the range, and one minute of that hour lost 120 s more."""
    row = {"hour": RANGE.since, "source": "activations", "victim": API, "requests": 36_000.0, "latency_s": 1200.0}
    traffic = row | {"cause": "traffic", "usual_latency_s": 840.0, "minutes": bytes(60 * [255])}
    rise = {"hour": RANGE.since, "source": "rises", "victim": API, "cause": "unexplained", "request_s": 120.0}
    rise["minutes"] = bytes(255 * (minute == rise_minute) for minute in range(60))
    loss = to_loss_table(pd.DataFrame([traffic, rise, row | neighbour_row(API, HOG, 360.0, "activations")]))
    findings = Findings(findings=[NoisyNeighbour(victim=API, aggressor=HOG, slowdown=1.0)])
    answer = explain_range(findings, build_history([pod(API, step(20, 40))]), API, RANGE, loss, WHOLE.until)
    assert answer.breakdown.usual_latency_s == pytest.approx(0.02)
    assert answer.findings[0].worst_times.latency_s == pytest.approx((0.02, 0.04))
