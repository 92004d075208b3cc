"""No failure in reading the tenants' manifests holds back the findings."""

from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from diagnosis.problems.published import NO_PLAN_NOTE, read_findings
from featurestore.records.findings import Findings
from featurestore.registry.snapshot_file import load_snapshot
from featurestore.store.database import Store
from jobs.config import Settings, client_factories
from jobs.history.learn import run_training
from tests.support.history import BEGIN, ingest_rows
from tests.support.pod_windows import REPORT, simulate_windows

pytestmark = pytest.mark.slow


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    path = tmp_path / "history.duckdb"
    ingest_rows(Store(path), "windows", simulate_windows(hours=8), BEGIN)
    return Settings(store={"path": path}, clusters=[{"name": "c1", "kubernetes": {}}])


def train(settings: Settings) -> Findings:
    run_training(settings, "c1", now=lambda: BEGIN + timedelta(hours=8))
    return read_findings(load_snapshot(settings.store.snapshot), "c1")


def test_findings_are_published_after_an_error(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_factories, "connect_kubernetes", Mock(side_effect=RecursionError))
    findings = train(settings)
    assert [finding.aggressor for finding in findings.findings] == [REPORT]
    assert NO_PLAN_NOTE in findings.notes


def test_only_the_job_after_an_unfinished_one_omits_the_manifests(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_factories, "connect_kubernetes", Mock(side_effect=SystemExit))
    with pytest.raises(SystemExit):
        train(settings)

    findings = train(settings)
    assert [finding.aggressor for finding in findings.findings] == [REPORT]
    assert "schedule.job_limit" in findings.notes[0]

    with pytest.raises(SystemExit):
        train(settings)
