"""Tests of which sources are collected and scheduled."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from featurestore.store import queries
from featurestore.store.database import Store
from jobs.config import Settings
from jobs.history import collect
from jobs.history.sources import configured_sources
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
    store = Store(tmp_path / "s.duckdb", timedelta(seconds=1))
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

    store = Counting(tmp_path / "s.duckdb", timedelta(seconds=1))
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
