"""Tests of the supervisor's watches against a real API server."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from jobs.config import ClusterSettings, KubernetesSettings, Settings, StoreSettings
from jobs.scheduler.status_writer import StatusWriter
from jobs.watches.placement_recorder import HistoryWatches
from testbed.programs.cluster import PODS, Cluster
from testbed.programs.waiting import wait_until

pytestmark = pytest.mark.cluster


def test_supervisor_records_short_lived_pod_and_node_change(
    kubeconfig: Path, cluster: Cluster, tmp_path: Path
) -> None:
    settings = Settings(
        store=StoreSettings(path=tmp_path / "s.duckdb"),
        clusters=[
            ClusterSettings(
                name="c1", kubernetes=KubernetesSettings(kubeconfig=kubeconfig, function_namespaces=("*",))
            )
        ],
    )
    store = Store(settings.store.path)
    ever = datetime(2000, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)

    def placement(pod: str) -> dict[str, Any]:
        rows = store.read(lambda con: queries.read_placements(con, "c1", *ever)).to_pylist()
        return next((row for row in rows if row["pod"] == pod), {})

    def specs(node: str) -> list[tuple[bool, bool]]:
        query = "SELECT ready, valid_to IS NULL FROM node_specs WHERE node = ? ORDER BY valid_from"
        return store.read(lambda con: con.execute(query, [node]).fetchall())

    watches = HistoryWatches(
        settings.clusters, settings.store, StatusWriter(tmp_path / "status.json", ()), interval=0.1
    )
    watches.start()
    try:
        node = cluster.node("watched")
        wait_until(lambda: bool(specs(node)))
        pod = cluster.pod("brief", {"nodeSelector": {"kubernetes.io/hostname": node}})
        assert cluster.wait_bound(pod) == node
        wait_until(lambda: placement(pod).get("node") == node)
        path = f"{PODS}/{pod}"
        labels = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
        cluster.call("PATCH", path, {"metadata": {"labels": labels}}, "application/merge-patch+json")
        wait_until(lambda: placement(pod)["function"] == "guest/hello")
        cluster.call("DELETE", f"{path}?gracePeriodSeconds=0")
        wait_until(lambda: placement(pod)["ended"] is not None)
        cluster.ready(node, False)
        wait_until(lambda: specs(node)[-1] == (False, True))
    finally:
        watches.close()
    seen = placement(pod)
    assert seen["started"] <= seen["function_from"] <= seen["ended"]
