"""The measurements and the check of a fix, on an hour without noise whose values can be calculated by hand."""

import math
from datetime import timedelta

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from msgspec.structs import replace

from diagnosis.facts.circumstances import estimate_mean
from diagnosis.findings.ranking import Evidence
from featurestore.records.baseline import BaselineCheck
from featurestore.records.findings import CpuLimit, Findings, MemoryLimit, NoisyNeighbour, OvercommittedNode, SlowNode
from featurestore.records.hourly_loss import HOUR
from featurestore.records.incidents import Disruption, HarmKind, IncidentVictim
from jobs.assessment import AssessmentOptions, assess
from pipeline.records import Period
from testbed.fakes.plan_clusters import build_cluster, workload
from tests.support.functions.history import BEGIN
from tests.support.services import assessments
from tests.support.services.sample_incidents import build_kill

WEB = "shop/deployment/web"
HOG = "batch/deployment/hog"
END = BEGIN + timedelta(hours=1)
MINUTES = np.arange(60)
#: Five bursts of four minutes.
BUSY = MINUTES % 12 // 4 == 1
BURSTS = [(BEGIN + timedelta(minutes=first), BEGIN + timedelta(minutes=first + 4)) for first in range(4, 60, 12)]
NEIGHBOUR = Findings(
    findings=[NoisyNeighbour(rank=1, victim=WEB, aggressor=HOG, slowdown=1.0, last_met=END)], until=END
)
LIMIT = Findings(other_causes=[CpuLimit(victim=WEB, slowdown=1.0, periods=BURSTS)], until=END)


def pod(name: str, **columns: object) -> pd.DataFrame:
    return pd.DataFrame({"minute": MINUTES, "workload": name, "pod": name, "node": "n1", **columns})


def web(slowdown: float = 1.0, load: float = 1.0, **columns: object) -> pd.DataFrame:
    """Return a service with 5 or 20 requests a second, whose latency is 1 ms for each of them."""
    rate = load * np.tile([5, 20], 30)
    latency = rate / 1000 * (1 + slowdown * BUSY)
    columns = {"cpu_cores": 1.0, "cpu_request_cores": 0.5, **columns}
    return pod(WEB, requests=60 * rate, latency_sum_s=60 * rate * latency, **columns)


def hog(cores: float = 14.0, busy: np.ndarray = BUSY, name: str = HOG) -> pd.DataFrame:
    return pod(name, cpu_cores=cores * busy, cpu_request_cores=2.0)


def table(*pods: pd.DataFrame, start=BEGIN, node_cores: float = 16.0) -> pa.Table:
    rows = pd.concat(pods).assign(seconds=60.0, node_cpu_cores=node_cores)
    rows["time"] = start + pd.to_timedelta(rows.pop("minute"), unit="min")
    return pa.Table.from_pandas(rows, preserve_index=False)


def scan(findings: Findings, *pods: pd.DataFrame) -> Findings:
    return assessments.complete_findings(findings, table(*pods), evidence=Evidence(period=Period(BEGIN, END)))


BEFORE = scan(NEIGHBOUR, web(), hog())
RAISED = {"cpu_request_cores": 2.0}


def compare(*pods: pd.DataFrame, before: Findings = BEFORE) -> BaselineCheck:
    options = AssessmentOptions(read_state=assessments.NO_API, baseline=before)
    return assess(Evidence(period=Period(END, END + HOUR)), table(*pods, start=END), options).baseline


def test_the_share_of_slow_requests_is_measured_only_if_they_are_counted() -> None:
    service = web()
    service["slow_requests"] = service["requests"] * np.where(BUSY, 0.3, 0.02)
    [finding] = assessments.measure(NEIGHBOUR, table(service, hog())).findings
    assert finding.slow_request_shares == pytest.approx((0.02, 0.3))
    assert BEFORE.findings[0].slow_request_shares is None


@pytest.mark.parametrize(
    ("minutes", "shares", "is_steady"),
    [
        pytest.param([0, 50], [0.4, 1], True, id="leak"),
        pytest.param([0, 10, 48, 50], [0.1, 0.6, 0.6, 1], False, id="warm-up and spike"),
    ],
)
def test_memory_grew_steadily_only_if_it_kept_rising(
    minutes: list[int], shares: list[float], is_steady: bool
) -> None:
    kill = Disruption(BEGIN + timedelta(minutes=50), HarmKind.OOM_KILL, WEB)
    incident = replace(build_kill(), victims=[IncidentVictim(workload=WEB, harm=[kill.harm], disruptions=[kill])])
    finding = MemoryLimit(victim=WEB, resource="memory", incidents=[incident.id])
    windows = table(web(memory_bytes=1e9 * np.interp(MINUTES, minutes, shares)))
    findings = assessments.measure(Findings(other_causes=[finding], incidents=[incident], until=END), windows)
    assert findings.other_causes[0].grew_steadily is is_steady


def test_usage_and_reference() -> None:
    aggressor, victim = BEFORE.cpu_usage
    assert (aggressor.mean_cores, aggressor.busy_cores, aggressor.run_s) == pytest.approx((14 / 3, 14, 240))
    assert (aggressor.pods, aggressor.request_cores, aggressor.other_cores) == (1, 2, {"n1": 1})
    assert victim.unrequested_cores == 16 - 2 - 0.5
    assert (victim.run_s, victim.limit_cores, victim.other_cores) == (None, None, {})
    [finding] = BEFORE.findings
    [level] = finding.before.levels
    # The mean of 5 requests of 5 ms and 20 of 20 ms is 17 ms.
    assert (finding.before.load, level.value, level.usual) == pytest.approx((14, 0.034, 0.017))
    assert finding.contention.requests_cores == (0.5, 2)
    assert "94 % busy" in finding.contention.evidence


def test_bursts_that_the_period_cuts_off_have_no_run_time() -> None:
    windows = table(web(), hog(busy=BUSY | np.isin(MINUTES, (0, 59))))
    assert assessments.measure(NEIGHBOUR, windows).cpu_usage[0].run_s == 240


def test_interval_of_a_mean_is_that_of_student() -> None:
    times, values, weights = np.arange(4), np.array([1.0, 2, 3, 4]), np.ones(4)
    assert estimate_mean(times, values, weights) == pytest.approx((2.5, 2.353 * math.sqrt(5 / 12)), rel=1e-3)
    assert estimate_mean(times[:3], values[:3], weights[:3]) is None


@pytest.mark.parametrize(
    ("idle", "columns", "kind", "share"),
    [
        (4, {}, "cpu_wait", 1),
        (5, {}, "unknown", 0),
        (19, {}, "unknown", 0),
        (40, {}, "other", 0),
        (19, {"node_steal_ratio": 0.25}, "cpu_wait", 1),
        (40, {"cpu_pressure": 0.01 + 0.3 * BUSY}, "cpu_wait", 1),
        (19, {"cpu_pressure": 0.01 + 0.3 * BUSY, "throttled_ratio": 0.5 * BUSY}, "unknown", 0),
        (4, {"cpu_pressure": 0.3}, "other", 0),
        (4, {"cpu_cores": 1 + 0.25 * BUSY}, "cpu_wait", 0.75),
        (4, {"cpu_cores": 1 + 0.75 * BUSY}, "other", 0),
    ],
)
def test_evidence_of_waiting_on_64_cpus(idle: int, columns, kind: str, share: float) -> None:
    [finding] = assessments.measure(NEIGHBOUR, table(web(**columns), hog(63.0 - idle), node_cores=64.0)).findings
    assert (finding.contention.kind, finding.contention.wait_share) == (kind, pytest.approx(share))


def test_times_next_to_another_aggressor_are_not_quiet() -> None:
    other = np.roll(BUSY, 4)
    windows = table(web(cpu_pressure=0.01 + 0.3 * BUSY + 0.9 * other), hog(), hog(busy=other, name="other"))
    assert "+0.30 s" in assessments.measure(NEIGHBOUR, windows).findings[0].contention.evidence


@pytest.mark.parametrize(("node_cores", "names"), [(16.0, [HOG]), (32.0, [])])
def test_requests_are_too_low_only_on_a_full_node(node_cores: float, names: list[str]) -> None:
    findings = Findings(other_causes=[OvercommittedNode(victim=WEB, node="n1", slowdown=1.0, periods=BURSTS)])
    assert (
        assessments.measure(findings, table(web(), hog(), node_cores=node_cores)).other_causes[0].underrequested
        == names
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slowdown", "load", "verdict"), [(0, 2, "fixed"), (1, 0.7, "still_there"), (0, 0.5, "too_early")]
)
def test_latency_is_compared_with_the_calm_times_at_the_same_load(slowdown: float, load: float, verdict: str) -> None:
    comparison = compare(web(slowdown, load, **RAISED), hog())
    [outcome] = comparison.outcomes
    assert outcome.verdict == verdict
    if verdict != "too_early":
        assert outcome.change == pytest.approx(load * (1 + slowdown) / 2 - 1, abs=1e-9)
    assert WEB not in [effect.workload for effect in comparison.side_effects]


def test_only_windows_after_the_last_change_count() -> None:
    rows = pd.concat([web()[:30], web(0, cpu_request_cores=2.0)[30:]])
    assert compare(rows, hog()).outcomes[0].change == pytest.approx(-0.5)


def test_time_before_the_change_does_not_hide_its_price() -> None:
    raised = pd.concat([web()[:30], web(0, cpu_request_cores=2.0)[30:]])
    cores, run = compare(raised, pd.concat([hog()[:30], hog(2.0)[30:]])).side_effects
    assert (cores.after, run.after) == (2, 240)


def test_price_of_a_change_is_reported() -> None:
    slower = web().eval("latency_sum_s = 2 * latency_sum_s")
    longer = hog(7.0, BUSY | np.roll(BUSY, 2))
    assert compare(slower, longer).side_effects == []
    cores, run, latency = compare(slower.assign(cpu_request_cores=3.0), longer).side_effects
    assert (cores.workload, cores.before, cores.after, "-50 %" in cores.description) == (HOG, 14, 7, True)
    assert (run.before, run.after, "+50 %" in run.description) == (240, 360, True)
    assert (latency.workload, "+100 %" in latency.description) == (WEB, True)


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "verdict"), [(2.0, "fixed"), (1.0, "too_early")])
def test_throttling_must_end_through_a_higher_limit(limit: float, verdict: str) -> None:
    before = scan(LIMIT, web(throttled_ratio=0.5 * BUSY, cpu_limit_cores=1.0))
    assert compare(web(0, throttled_ratio=0.0, cpu_limit_cores=limit), before=before).outcomes[0].verdict == verdict


@pytest.mark.parametrize(("kind", "verdict"), [("job", "fixed"), ("deployment", "too_early")])
def test_aggressor_of_an_unknown_kind_is_followed(kind: str, verdict: str) -> None:
    before = replace(BEFORE, findings=[replace(BEFORE.findings[0], aggressor="batch/controller/hog")])
    assert compare(web(0, **RAISED), hog(name=f"batch/{kind}/hog"), before=before).outcomes[0].verdict == verdict


SLOW = SlowNode(victim=WEB, node="n1", slowdown=1.0, periods=BURSTS)


@pytest.mark.parametrize(
    ("slowdown", "node", "nodes", "verdict"),
    [
        (1, "n1", ["n1"], "still_there"),
        (0, "n1", ["n1"], "too_early"),
        (0, "n2", ["n2"], "fixed"),
        (0, "n2", ["n1", "n2"], "too_early"),  # The next pod can return to n1.
    ],
)
def test_slow_node_is_fixed_only_when_it_is_empty(slowdown: float, node: str, nodes: list, verdict: str) -> None:
    before = scan(Findings(other_causes=[SLOW], until=END), web())
    findings = assessments.complete_findings(
        replace(before, until=END + HOUR),
        table(web(slowdown, node=node), start=END),
        lambda: build_cluster(dict.fromkeys(nodes, "4"), workload(WEB, [node])).state,
        evidence=Evidence(period=Period(END, END + HOUR)),
        baseline=before,
    )
    assert findings.baseline.outcomes[0].verdict == verdict
