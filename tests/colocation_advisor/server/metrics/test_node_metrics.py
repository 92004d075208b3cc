"""Tests for the node metrics."""

from datetime import UTC, datetime

from colocation_advisor.server.metrics.cluster import node_metrics
from testbed.fakes.snapshots import snapshot
from tests.support.metrics import key, samples

AT = datetime(2026, 3, 1, 12, tzinfo=UTC)


def test_nodes_are_counted_by_type_and_state() -> None:
    rows = [("n1", "t1", True, True), ("n2", "t1", True, True), ("n3", "t1", True, False), ("n4", "t2", False, True),
            ("n5", "t2", False, False)]  # fmt: skip
    current = snapshot(
        AT,
        {
            "nodes": [
                {"cluster": "c1", "node": node, "node_type": kind, "ready": ready, "schedulable": schedulable}
                for node, kind, ready, schedulable in rows
            ],
        },
    )
    values = samples(node_metrics(current))
    assert values[key("nodes", cluster="c1", node_type="t1", state="ready")] == 2
    assert values[key("nodes", cluster="c1", node_type="t1", state="unschedulable")] == 1
    assert values[key("nodes", cluster="c1", node_type="t2", state="not_ready")] == 2
