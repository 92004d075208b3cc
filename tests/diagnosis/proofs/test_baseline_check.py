"""A later scan tells a fix from an idle aggressor, and the measurements tell waiting from other contention."""

from datetime import timedelta

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from msgspec.structs import replace

from diagnosis.findings.ranking import Evidence
from featurestore.records.baseline import FindingOutcome
from featurestore.records.findings import (
    Findings,
    NoisyNeighbour,
)
from pipeline.records import Period
from tests.support.functions.history import BEGIN
from tests.support.services.assessments import complete_findings, measure
from tests.support.services.pod_windows import CART, REPORT, SLOWDOWN, simulate_windows

FINDING = NoisyNeighbour(rank=1, victim=CART, aggressor=REPORT, slowdown=SLOWDOWN, resource="cpu")
FINDINGS = Findings(findings=[FINDING], since=BEGIN, until=BEGIN + timedelta(hours=6))


def scan(findings: Findings, windows: pa.Table) -> Findings:
    windows = pa.Table.from_pandas(windows.to_pandas().assign(cpu_request_cores=0.1))
    return complete_findings(findings, windows, evidence=Evidence(period=Period(findings.since, findings.until)))


BEFORE = scan(replace(FINDINGS, findings=[replace(FINDING, last_met=FINDINGS.until)]), simulate_windows(6))


def check(rows: pd.DataFrame, before: Findings = BEFORE, request: float = 1.0) -> FindingOutcome:
    """Scan a later day, before which the victim has got a new CPU request."""
    rows = rows.assign(cpu_request_cores=np.where(rows["workload"] == CART, request, 0.1))
    period = Period(rows["time"].min().to_pydatetime(), rows["time"].max().to_pydatetime())
    windows = pa.Table.from_pandas(rows, preserve_index=False)
    findings = replace(before, since=period.since, until=period.until)
    result = complete_findings(findings, windows, evidence=Evidence(period=period), baseline=before)
    return result.baseline.outcomes[0]


def later(slowdown: float, report_node: int = 0) -> pd.DataFrame:
    return simulate_windows(6, 2, day=1, slowdown=slowdown, report_node=report_node).to_pandas()


def test_fix_is_measured_with_its_interval() -> None:
    outcome = check(later(0.0))
    assert outcome.verdict == "fixed"
    assert outcome.low < 1 / (1 + SLOWDOWN) - 1 < outcome.high < outcome.low + 0.05


def test_lower_latency_on_all_nodes_is_no_fix() -> None:
    assert check(later(SLOWDOWN)).verdict == "still_there"
    assert check(later(SLOWDOWN).eval("latency_sum_s = latency_sum_s / 1.5")).verdict == "still_there"


def test_idle_aggressor_and_low_load_are_no_fix() -> None:
    rows = later(0.0)
    assert (
        check(rows.assign(cpu_cores=rows["cpu_cores"].mask(rows["workload"] == REPORT, 0.0))).verdict == "too_early"
    )
    assert (
        check(rows.assign(requests=rows["requests"] / 3, latency_sum_s=rows["latency_sum_s"] / 3)).verdict
        == "too_early"
    )


def test_harm_that_ends_without_a_change_is_no_fix() -> None:
    assert check(later(0.0), request=0.1).verdict == "too_early"
    assert check(later(SLOWDOWN), request=0.1).verdict == "still_there"


def test_running_apart_by_chance_is_no_fix() -> None:
    assert check(later(SLOWDOWN, report_node=3), request=0.1).verdict == "too_early"


def test_half_of_the_slowdown_is_partly_fixed() -> None:
    assert check(later(SLOWDOWN / 2)).verdict == "partly_fixed"


def test_new_findings_are_those_that_the_baseline_lacks() -> None:
    after = Findings(findings=[FINDING, NoisyNeighbour(rank=2, victim=REPORT, aggressor=CART, slowdown=1)])
    result = complete_findings(after, simulate_windows(1, day=1), baseline=BEFORE)
    assert [each.victim for each in result.findings if each.rank in result.baseline.new_findings] == [REPORT]


@pytest.mark.parametrize(
    ("node_cores", "cpu_follows_latency", "kind"),
    [(3.5, False, "cpu_wait"), (3.5, True, "other"), (32.0, False, "other"), (float("nan"), False, "unknown")],
)
def test_contention_follows_from_node_load_and_cpu_time(
    node_cores: float, cpu_follows_latency: bool, kind: str
) -> None:
    rows = simulate_windows(6).to_pandas().assign(node_cpu_cores=node_cores)
    if cpu_follows_latency:
        rows["cpu_cores"] = (rows["latency_sum_s"] / 40).fillna(rows["cpu_cores"])
    [finding] = measure(FINDINGS, pa.Table.from_pandas(rows, preserve_index=False)).findings
    assert (finding.contention.kind, finding.contention.nodes) == (kind, ["n0"])


def test_absurd_latency_does_not_enter_the_baseline() -> None:
    rows = simulate_windows(6).to_pandas()
    rows.loc[::50, ["requests", "latency_sum_s"]] = 1e-300, 1e300
    [finding] = scan(FINDINGS, pa.Table.from_pandas(rows, preserve_index=False)).findings
    assert finding.before.levels[0].value == pytest.approx(0.03, rel=0.05)


@pytest.mark.parametrize(("slowdown", "verdict"), [(0.0, "fixed"), (SLOWDOWN, "still_there")])
def test_a_finding_from_pressure_is_checked_by_its_waiting(slowdown: float, verdict: str) -> None:
    def to_pressure(rows: pd.DataFrame) -> pa.Table:
        rows = rows.eval("cpu_pressure = cpu_cores * (latency_sum_s / requests / 0.015 - 1)")
        return pa.Table.from_pandas(rows.drop(columns=["requests", "latency_sum_s"]))

    findings = replace(FINDINGS, findings=[replace(FINDING, signal="cpu_pressure", last_met=FINDINGS.until)])
    before = scan(findings, to_pressure(simulate_windows(6).to_pandas()))
    outcome = check(to_pressure(later(slowdown)).to_pandas(), before)
    assert (outcome.verdict, outcome.signal) == (verdict, "cpu_pressure")


def test_nodes_without_pressure_or_size_are_named() -> None:
    rows = simulate_windows(1).to_pandas()
    rows["cpu_pressure"] = rows["node"].map({"n0": 0.1, "n1": 0.0})
    without_pressure, without_size = measure(Findings(), pa.Table.from_pandas(rows)).notes
    assert "on n1, n2," in without_pressure
    assert "of n0 is unknown" in without_size
