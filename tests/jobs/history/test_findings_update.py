"""Test the service's assessment after a failure, and when it reads only the newest windows."""

from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pandas as pd
import pytest

from diagnosis.problems.published import NO_PLAN_NOTE, read_findings
from featurestore.records.findings import Findings, SlowRollout
from featurestore.store.engine.database import Store
from interference.registry.snapshot_file import load_snapshot
from jobs.config import Settings, client_factories
from jobs.history import collect
from jobs.history.findings_update import assess_and_publish
from jobs.history.learn import run_training
from pipeline.importers.frames import convert_windows
from testbed.fakes import kube_server
from testbed.fakes.plan_clusters import build_nodes, list_by_path, workload
from tests.support.functions.history import BEGIN, ingest_rows
from tests.support.services import slow_afternoon
from tests.support.services.pod_windows import CART, REPORT, simulate_windows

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


@pytest.mark.extended
@pytest.mark.parametrize(("mode", "is_restarted"), [("prefer", True), ("observe", False)])
def test_plan_restarts_a_victim_only_if_the_webhook_would_place_it(tmp_path, mode, is_restarted):
    hog = "shop/deployment/hog"
    windows = simulate_windows(hours=8).to_pandas().replace({REPORT: hog})
    windows.loc[windows["workload"] == hog, "cpu_cores"] /= 10  # The harm must not follow the load.
    windows["disk_bytes_per_s"] = (windows["workload"] == hog) * windows["cpu_cores"] * 1e9
    objects = workload(CART, ["n0", "n1"]) + workload(hog, ["n0"]) + build_nodes({"n0": "16", "n1": "16", "n2": "16"})
    path = tmp_path / "history.duckdb"
    ingest_rows(Store(path), "windows", convert_windows(windows)[0], BEGIN)
    with kube_server.serving(list_by_path(objects)) as api:
        cluster = {"name": "c1", "kubernetes": {"kubeconfig": api.kubeconfig(tmp_path)}}
        settings = Settings(store={"path": path}, clusters=[cluster], advice={"mode": mode})
        collect.run(settings, now=lambda: BEGIN + timedelta(hours=8))
        commands = [change.command for action in train(settings).plan for change in action.changes]
    assert any(command.endswith("rollout restart deployment/cart") for command in commands) == is_restarted


@pytest.mark.extended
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


@pytest.mark.extended
def test_collections_extend_a_slow_revision_for_a_day_and_remember_it_afterwards(tmp_path: Path) -> None:
    """The revision began at minute 302. After 48 hours, its rollout is older than the windows that are read."""
    stored = slow_afternoon.train(tmp_path)
    settings = Settings(store=stored, clusters=[{"name": "c1", "kubernetes": {}}])
    store = Store(stored.path)
    rows = slow_afternoon.build_windows()
    last = rows[rows["time"] == rows["time"].max()]
    durations = []
    for first, stop in pairwise([360, 600, 2880, 2890]):
        since, until = (slow_afternoon.START.to_pydatetime() + timedelta(minutes=each) for each in (first, stop))
        added = pd.concat(last.assign(time=at) for at in pd.date_range(since, until, freq="min", inclusive="left"))
        ingest_rows(store, "windows", convert_windows(added)[0], until)
        findings = read_findings(assess_and_publish(settings, store, "c1", Mock(return_value=until), since), "c1")
        [[revision]] = [each.revisions for each in findings.other_causes if isinstance(each, SlowRollout)]
        durations.append((revision.end - revision.start) / timedelta(minutes=1))
    assert durations == [600 - 302, 1440, 1440]
