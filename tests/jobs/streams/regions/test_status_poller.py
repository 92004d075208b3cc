"""Polled regions reach the store, the metrics and the API."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from colocation_advisor.server.metrics.exposition import MetricsExporter
from featurestore.store.engine.database import Store
from featurestore.store.tables import regions as stored
from featurestore.store.tables.queries import read_source_health
from jobs.config import ClusterSettings, KubernetesSettings, Settings, StoreSettings
from jobs.runtime import request_counters
from jobs.runtime.status_files import REGIONS_FILE, read_latest_regions
from jobs.streams.regions.status_poller import RegionPoller
from pipeline.clients import api_paths
from testbed.fakes.kube_api import KubeApi, serving
from testbed.fakes.region_jobs import wait_for
from testbed.fakes.snapshots import snapshot, table
from tests.pipeline.collectors.test_regions_collector import STATUS, resource
from tests.support.service import AT, FakeBackend, serve_app

ROW = {
    "cluster": "c1", "namespace": "streams", "stream_job": "j", "region": 3, "trigger": "periodic",
    "state": "RESETTING", "healthy": True, "current_seq_id": 8, "last_completed_seq_id": 7, "reset_attempts": 2,
    "max_reset_attempts": 5, "average_drain_ms": 1200, "average_reset_ms": 300,
    "last_consistent_at": datetime(2026, 3, 1, tzinfo=UTC), "last_completed_drain": 7, "last_completed_reset": 6,
    "pes": 2, "seen": datetime(2026, 3, 1, tzinfo=UTC),
}  # fmt: skip


@pytest.fixture
def api() -> Iterator[KubeApi]:
    with serving() as api:
        yield api


@pytest.mark.slow
def test_polled_regions_are_written_to_store_and_file(api: KubeApi, tmp_path: Path) -> None:
    settings = Settings(
        store=StoreSettings(path=tmp_path / "s.duckdb"),
        clusters=[ClusterSettings(name="c1", kubernetes=KubernetesSettings(kubeconfig=api.kubeconfig(tmp_path)))],
    )
    api.put(api_paths.REGIONS.path("streams"), resource(0, STATUS))
    empty = table("regions", ())
    work = RegionPoller(settings.clusters, settings.store, tmp_path, interval=0.05)
    work.start()
    try:
        wait_for(lambda: read_latest_regions(tmp_path, empty).num_rows == 1)
        api.put(api_paths.REGIONS.path("streams"), resource(0, STATUS | {"state": "UNHEALTHY"}))
        wait_for(lambda: read_latest_regions(tmp_path, empty).to_pylist()[0]["state"] == "UNHEALTHY")
        store = Store(settings.store.path)
        wait_for(lambda: store.read(stored.read_regions).to_pylist()[0]["state"] == "UNHEALTHY")
    finally:
        work.close()
    [row] = read_latest_regions(tmp_path, empty).to_pylist()
    assert (row["cluster"], row["namespace"], row["stream_job"], row["average_drain_ms"]) == (
        "c1",
        "streams",
        "j",
        1200,
    )


@pytest.mark.slow
def test_a_failing_api_and_its_recovery_show_in_the_health(api: KubeApi, tmp_path: Path) -> None:
    cluster = ClusterSettings(name="c1", kubernetes=KubernetesSettings(kubeconfig=api.kubeconfig(tmp_path)))
    store = Store(tmp_path / "s.duckdb")
    work = RegionPoller([cluster], StoreSettings(path=store.path), tmp_path, interval=0.05)
    work.start()
    try:
        for status, reason in ((None, ""), (401, "status_401"), (None, "")):
            api.fault = lambda method, path, status=status: status
            wait_for(lambda reason=reason: store.read(read_source_health)["reason"].to_pylist() == [reason])
    finally:
        work.close()
    assert store.read(read_source_health)["errors_total"].to_pylist() == [1]


def test_snapshot_is_fallback_without_a_valid_file(tmp_path: Path) -> None:
    stored_regions = table("regions", [ROW])
    assert read_latest_regions(None, stored_regions) is stored_regions
    assert read_latest_regions(tmp_path, stored_regions) is stored_regions
    (tmp_path / REGIONS_FILE).write_bytes(b"no arrow")
    assert read_latest_regions(tmp_path, stored_regions) is stored_regions


def test_metrics_include_all_region_gauges(tmp_path: Path) -> None:
    metrics = MetricsExporter(request_counters.ServerCounters(), tmp_path, 10)
    metrics.update_snapshot(snapshot(AT, {"regions": [ROW]}))
    values = {
        sample.name: sample.value
        for family in text_string_to_metric_families(metrics.render().decode())
        for sample in family.samples
        if sample.labels == {"cluster": "c1", "namespace": "streams", "stream_job": "j", "region": "3"}
    }
    assert values == {
        "colocation_region_healthy": 1,
        "colocation_region_average_drain_time_seconds": 1.2,
        "colocation_region_average_reset_time_seconds": 0.3,
        "colocation_region_last_consistent_state_timestamp_seconds": 1772323200,
        "colocation_region_last_reset_timestamp_seconds": 0,
        "colocation_region_last_completed_drain_seq_id": 7,
        "colocation_region_last_completed_reset_seq_id": 6,
        "colocation_region_state": 4,
        "colocation_region_n_current_reset_attempts": 2,
        "colocation_region_last_completed_seq_id": 7,
    }


def test_regions_are_served_by_the_api() -> None:
    stored_regions = snapshot(AT, {"regions": [ROW, ROW | {"region": 4, "state": "PROCESSING"}]})
    with serve_app(FakeBackend(stored_regions).app()) as url, httpx.Client(base_url=url) as client:
        items = client.get("/v1/regions").json()["items"]
        assert [(item["stream_job"], item["region"], item["state"]) for item in items] == [
            ("j", 3, "RESETTING"), ("j", 4, "PROCESSING"),
        ]  # fmt: skip
        assert [row["region"] for row in client.get("/v1/regions?state=PROCESSING").json()["items"]] == [4]
        assert client.get("/v1/regions?format=csv").text.splitlines()[0].startswith("stream_job,region,trigger,state")
