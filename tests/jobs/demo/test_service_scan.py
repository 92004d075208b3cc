"""A scan of the recorded services agrees with the slowdowns that were measured directly."""

import gzip
from datetime import timedelta
from pathlib import Path

import pytest

from jobs.demo import service_scan
from jobs.demo.service_scan import ServiceRecording
from jobs.scan import notebook
from jobs.scan.analysis import ScanResult
from tests.support.prometheus import needs_prometheus, start_prometheus
from tools.service_recorder import prometheus_data


@pytest.fixture(scope="module")
def recording() -> ServiceRecording:
    return service_scan.load_service_recording()


@pytest.fixture(scope="module")
def result(recording: ServiceRecording) -> ScanResult:
    return service_scan.scan_recording(recording)


def test_finds_the_harmful_pairs_and_no_harmless_one(recording: ServiceRecording, result: ScanResult) -> None:
    found, harmful, false_alarms, harmless = service_scan.count_scan_detections(recording, result.findings.findings)

    assert (harmful, harmless) == (6, 5)
    assert found >= 0.7 * harmful
    assert false_alarms == 0


def test_estimates_overlap_with_the_measured_intervals(recording: ServiceRecording, result: ScanResult) -> None:
    compared = [
        (finding, recording.measured[finding.victim, finding.aggressor])
        for finding in result.findings.findings
        if (finding.victim, finding.aggressor) in recording.measured
    ]

    assert compared
    for finding, measured in compared:
        assert finding.low < measured["high"], finding
        assert finding.high > measured["low"], finding


def test_does_not_blame_the_worker_that_only_sends_datagrams(result: ScanResult) -> None:
    assert "batch/deployment/log-shipper" not in {finding.aggressor for finding in result.findings.findings}


def test_plan_patches_the_victims_of_the_pinned_encoder(result: ScanResult) -> None:
    action = result.findings.plan[0]

    assert action.kind == "raise_request"
    assert {change.target for change in action.changes if change.patch} == set(action.victims)


@needs_prometheus
@pytest.mark.prometheus
def test_notebook_gets_the_same_findings_from_a_real_prometheus(
    recording: ServiceRecording, result: ScanResult, tmp_path: Path
) -> None:
    history = tmp_path / "history.openmetrics"
    history.write_bytes(gzip.decompress((recording.directory / prometheus_data.HISTORY_FILE).read_bytes()))
    with start_prometheus(history) as url:
        days = (recording.until - recording.since) / timedelta(days=1)
        findings, windows, _ = notebook.scan(url, days=days, until=recording.until, cache_directory=tmp_path / "c")

    direct = findings.query("cause == 'neighbour'").set_index(["victim", "aggressor"])["slowdown"].to_dict()
    assert direct == pytest.approx({(row.victim, row.aggressor): row.slowdown for row in result.findings.findings})
    assert windows["node"].nunique() == 2
