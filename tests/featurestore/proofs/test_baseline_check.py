"""A later scan tells a fix from an idle aggressor, and the measurements tell waiting from other contention."""

from datetime import timedelta
from unittest.mock import patch

import pandas as pd
import pyarrow as pa
import pytest
from featurestore.proofs.course import Course
from featurestore.proofs.retest import find_settings_change
from msgspec.structs import replace

from featurestore.proofs.measurements import History
from featurestore.records.causes import IncidentCause
from featurestore.records.finding_parts import FindingOutcome
from featurestore.records.findings import (
    Findings,
    NoisyNeighbour,
)
from featurestore.records.incidents import HarmKind, Incident, IncidentVictim, SharedResource
from rules.remedies.model.cluster import Cluster
from tests.support.assessments import complete_findings, measure
from tests.support.history import BEGIN
from tests.support.pod_windows import CART, REPORT, SLOWDOWN, simulate_windows

FINDING = NoisyNeighbour(rank=1, victim=CART, aggressor=REPORT, slowdown=SLOWDOWN, resource="cpu")
FINDINGS = Findings(findings=[FINDING], since=BEGIN, until=BEGIN + timedelta(hours=6))
BEFORE = measure(FINDINGS, simulate_windows(6))


def check(rows: pd.DataFrame, is_kept_apart: bool | None = None) -> FindingOutcome:
    windows = pa.Table.from_pandas(rows, preserve_index=False)
    with patch.object(Cluster, "is_kept_apart", return_value=is_kept_apart):
        return complete_findings(BEFORE, windows, baseline=BEFORE).baseline.outcomes[0]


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


@pytest.mark.parametrize(("is_kept_apart", "verdict"), [(True, "fixed"), (False, "too_early"), (None, "fixed")])
def test_running_apart_by_chance_is_no_fix(is_kept_apart: bool | None, verdict: str) -> None:
    assert check(later(SLOWDOWN, report_node=3), is_kept_apart).verdict == verdict


def test_new_findings_are_those_that_the_baseline_lacks() -> None:
    after = Findings(findings=[FINDING, NoisyNeighbour(rank=2, victim=REPORT, aggressor=CART, slowdown=1)])
    assert complete_findings(after, simulate_windows(1, day=1), baseline=BEFORE).baseline.new_findings == [2]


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
    [finding] = measure(FINDINGS, pa.Table.from_pandas(rows, preserve_index=False)).findings
    assert finding.reference.latency_s == pytest.approx(0.03, rel=0.05)


@pytest.mark.parametrize(("slowdown", "verdict"), [(0.0, "fixed"), (SLOWDOWN, "still_there")])
def test_a_finding_from_pressure_is_checked_by_its_waiting(slowdown: float, verdict: str) -> None:
    def to_pressure(rows: pd.DataFrame) -> pa.Table:
        rows = rows.eval("cpu_pressure = cpu_cores * (latency_sum_s / requests / 0.015 - 1)")
        return pa.Table.from_pandas(rows.drop(columns=["requests", "latency_sum_s"]))

    findings = replace(FINDINGS, findings=[replace(FINDING, signal="cpu_pressure")])
    before = measure(findings, to_pressure(simulate_windows(2).to_pandas()))
    [outcome] = complete_findings(before, to_pressure(later(slowdown)), baseline=before).baseline.outcomes
    assert (outcome.verdict, outcome.signal) == (verdict, "cpu_pressure")


def test_nodes_without_pressure_or_size_are_named() -> None:
    rows = simulate_windows(1).to_pandas()
    rows["cpu_pressure"] = rows["node"].map({"n0": 0.1, "n1": 0.0})
    without_pressure, without_size = measure(Findings(), pa.Table.from_pandas(rows)).notes
    assert "on n1, n2," in without_pressure
    assert "of n0 is unknown" in without_size


@pytest.mark.parametrize(("limit", "expected"), [(float("nan"), 0.0), (4.0, 4.0)])
def test_one_pod_with_a_tight_limit_does_not_limit_its_workload(limit: float, expected: float) -> None:
    rows = later(0.0).query("workload == @REPORT").assign(cpu_request_cores=0.01, cpu_limit_cores=limit)
    decoy = rows.assign(pod="decoy", cpu_request_cores=0.02, cpu_limit_cores=0.02)
    history = History(pa.Table.from_pandas(pd.concat([rows, decoy]), preserve_index=False), [REPORT])
    finding = replace(FINDING, settings={"aggressor_request": 1.0})
    change = find_settings_change(finding, Course(last_clear_harm=BEGIN), history)
    assert change.settings["aggressor_limit"] == expected


def test_the_latency_before_a_fix_includes_its_incidents() -> None:
    # So many requests outweigh those of the windows.
    injury = IncidentVictim(workload=CART, harm=[HarmKind.LATENCY], latency_s=(0.02, 0.5), slow_requests=1e12)
    start = BEGIN + timedelta(hours=1)
    times = {"start": start, "end": start, "last_seen": start}
    incident = Incident(
        node="n1", resource=SharedResource.CPU, cause=IncidentCause.NEIGHBOUR, reason="", victims=[injury], **times
    )
    findings = replace(FINDINGS, findings=[replace(FINDING, incidents=[incident.id])], incidents=[incident])
    before = measure(findings, simulate_windows(6))
    windows = pa.Table.from_pandas(later(0.0), preserve_index=False)
    [outcome] = complete_findings(before, windows, baseline=before).baseline.outcomes
    assert outcome.receipt.before.latency_s == pytest.approx(0.5, rel=1e-3)
