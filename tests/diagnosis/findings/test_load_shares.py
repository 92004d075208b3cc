"""What a team sees of the workloads that only have a share of the load."""

from dataclasses import replace

from diagnosis.team_access.namespaces import Namespace, restrict_snapshot
from testbed.fakes.snapshots import table
from tests.support.services.sample_findings import CART, WEB, build_snapshot, hour_row


def test_only_its_own_contributors_are_named():
    rows = [hour_row(WEB, name, cause="crowding", request_s=1) for name in (CART, "bank/deployment/api")]
    snapshot = build_snapshot()
    snapshot = replace(snapshot, tables={**snapshot.tables, "hourly_loss": table("hourly_loss", rows)})
    visible = restrict_snapshot(snapshot, Namespace(snapshot, "c1", "shop", is_strict=True))
    assert visible["hourly_loss"]["aggressor"].to_pylist() == [CART, ""]
