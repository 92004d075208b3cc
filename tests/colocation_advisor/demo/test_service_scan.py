"""A scan of the recorded services agrees with the slowdowns that were measured directly."""

import gzip
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from colocation_advisor import scan
from colocation_advisor.demo import service_scan
from colocation_advisor.demo.service_scan import ServiceRecording
from colocation_advisor.report.render.terminal import render_summary
from colocation_advisor.scanner.result import ScanResult
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tools.service_recorder import prometheus_data

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def recording() -> ServiceRecording:
    return service_scan.load_service_recording()


@pytest.fixture(scope="module")
def result(recording: ServiceRecording) -> ScanResult:
    return service_scan.scan_recording(recording)


def test_finds_most_bursting_aggressors_and_no_false_pair(recording: ServiceRecording, result: ScanResult) -> None:
    flagged = {(finding.victim, finding.aggressor) for finding in result.findings.findings}
    harmful = {pair for pair, row in recording.measured.items() if row["low"] > 0.05}
    # Two replicas are too few to confirm a steady neighbour.
    bursting = {pair for pair in harmful if pair[1] != "batch/deployment/compactor"}

    assert flagged <= harmful
    assert len(flagged & bursting) >= 0.75 * len(bursting) > 0


def test_most_intervals_hold_the_measured_slowdown(recording: ServiceRecording, result: ScanResult) -> None:
    holds = [
        finding.low <= recording.measured[finding.victim, finding.aggressor]["slowdown"] <= finding.high
        for finding in result.findings.slowdowns
    ]

    assert sum(holds) >= 0.7 * len(holds) > 0


def test_plan_starts_with_higher_requests_for_the_victims(result: ScanResult) -> None:
    action = result.findings.plan[0]

    assert action.kind == "raise_request"
    assert [change.target for change in action.changes] == action.victims


@pytest.mark.parametrize(("columns", "omitted"), [("80", {"build"}), ("100", set())])
def test_summary_fits_50_lines(
    result: ScanResult, columns: str, omitted: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", columns)
    text = render_summary(result.findings)

    assert len(text.splitlines()) < 50
    aggressors = {finding.aggressor.rpartition("/")[2] for finding in result.findings.findings}
    assert {name for name in aggressors if name not in text} <= omitted
    assert "5 problems" in text


@pytest.mark.extended
@needs_prometheus
@pytest.mark.prometheus
def test_notebook_gets_the_same_findings_from_a_real_prometheus(
    recording: ServiceRecording, result: ScanResult, tmp_path: Path
) -> None:
    history = tmp_path / "history.openmetrics"
    history.write_bytes(gzip.decompress((recording.directory / prometheus_data.HISTORY_FILE).read_bytes()))
    with start_prometheus(history) as url:
        days = (recording.until - recording.since) / timedelta(days=1)
        first = scan(url, days=days, until=recording.until, cache_directory=tmp_path / "c")
        later = scan(url, days=1, until=recording.until + timedelta(hours=1), cache_directory=tmp_path / "d")

    direct = first.findings.set_index(["victim", "aggressor"])["slowdown"].dropna().to_dict()
    assert direct == pytest.approx({(row.victim, row.aggressor): row.slowdown for row in result.findings.slowdowns})
    assert later.findings["slow_request_increase"].notna().any()
    assert first.windows["node"].nunique() == 2
