"""Tests of which sources are collected and scheduled."""

import tomllib
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from colocation_advisor.demo.example_inputs import DISK_STATE
from colocation_advisor.demo.served_cluster import serve_cluster
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from interference.registry.snapshot_builder import publish_snapshot
from interference.registry.snapshot_file import load_snapshot
from jobs.config import Settings
from jobs.disks.inputs import inventory_from_snapshot, read_state_directory
from jobs.history import collect
from jobs.history.sources import configured_sources
from jobs.runtime.status_files import latest_health
from jobs.scheduler.schedule import plan_jobs

ALL = {"nodes", "workflows", "placements", "workloads", "disks", "regions"}


@pytest.mark.parametrize(
    ("off", "disabled"),
    [({}, set()), ({"disks": {"collect": False}}, {"disks"}), ({"streams": {"collect": False}}, {"regions"})],
)
def test_disabled_source_is_not_collected_or_scheduled(
    off: dict[str, object], disabled: set[str], tmp_path: Path
) -> None:
    settings = Settings.model_validate({"clusters": [{"name": "c1", "kubernetes": {}}], **off})
    store = Store(tmp_path / "s.duckdb")
    assert {source.name for source in configured_sources(settings, settings.clusters[0], store)} == ALL - disabled
    scheduled = {job.name for job in plan_jobs(settings, None)}
    assert scheduled == ALL - disabled - {"regions"} | {"learn"}  # the supervisor watches regions instead


def test_cluster_without_drives_skips_drive_usage_in_one_step(tmp_path: Path) -> None:
    prometheus = {"url": "http://127.0.0.1:9"}
    settings = Settings.model_validate(
        {
            "clusters": [{"name": "c1", "prometheus": prometheus}],
            "store": {"path": tmp_path / "s.duckdb"},
        }
    )
    now, writes = datetime(2026, 11, 29, tzinfo=UTC), []

    class Counting(Store):
        def write(self, work, prepared=None):  # type: ignore[no-untyped-def]
            writes.append(work)
            return super().write(work, prepared)

    store = Counting(tmp_path / "s.duckdb")
    store.write(lambda con: queries.advance_watermark(con, "c1", "usage", "drive", now - timedelta(days=30)))
    writes.clear()
    results = collect.run(settings, now=lambda: now, only=["usage"], store=store)
    assert [(result.scope, result.outcome) for result in results] == [
        ("node", "failed"),
        ("drive", "ok"),
    ]
    assert results[-1].message == "skipped: no drives have been collected for this cluster"
    assert all("not asked" not in result.message for result in results[:-1])
    assert store.read(lambda con: queries.read_watermark(con, "c1", "usage", "drive")) == now
    assert len(writes) == 3, "one for the watermark, one for the job run, and one for the gap"


@pytest.mark.slow
def test_a_collection_publishes_a_failed_drive_and_a_repaired_source(tmp_path: Path) -> None:
    now = datetime(2026, 11, 29, tzinfo=UTC)
    store = Store(tmp_path / "s.duckdb")
    objects = list(read_state_directory(DISK_STATE))
    drive = next(item for item in objects if item["kind"] == "Drive")

    def collect_drives(cluster_settings: str, minute: int) -> tuple[str, set[str]]:
        settings = Settings.model_validate(tomllib.loads(cluster_settings) | {"store": {"path": store.path}})
        if not settings.store.snapshot.exists():
            publish_snapshot(store, settings.store.snapshot, now)
        collect.run(settings, now=lambda: now + timedelta(minutes=minute), only=["disks"])
        snapshot = load_snapshot(settings.store.snapshot)
        assert snapshot.created == now
        [source] = latest_health(snapshot, None)
        drives = inventory_from_snapshot(snapshot, "c1").objects.drives
        return source.outcome, {each.health for each in drives if each.uuid == drive["spec"]["UUID"]}

    with serve_cluster("c1", objects, tmp_path) as text:
        assert collect_drives(text, 1) == ("ok", {"GOOD"})
        kubeconfig = tmp_path / "c1/kubeconfig.json"
        kubeconfig.rename(tmp_path / "moved")
        assert collect_drives(text, 2) == ("failed", {"GOOD"})
        (tmp_path / "moved").rename(kubeconfig)
        assert collect_drives(text, 3) == ("ok", {"GOOD"})
    drive["spec"]["Health"] = "BAD"
    with serve_cluster("c1", objects, tmp_path) as text:
        assert collect_drives(text, 4) == ("ok", {"BAD"})
