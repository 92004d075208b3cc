"""Tests for the interference pair metrics."""

from datetime import UTC, datetime

from colocation_advisor.server.metrics.model import pair_metrics
from testbed.fakes.snapshots import snapshot
from tests.support.metrics import key, samples

AT = datetime(2026, 3, 1, 12, tzinfo=UTC)


def test_a_pair_has_its_interval_probability_and_overlaps() -> None:
    row = {"cluster": "c1", "victim": "v", "aggressor": "a", "node_type": "", "status": "observed", "slowdown": 0.5,
           "low": 0.25, "high": 0.75, "probability": 0.99, "effective_overlaps": 41.5}  # fmt: skip
    weak = row | {"aggressor": "b", "slowdown": 0.01}
    values = samples(pair_metrics(snapshot(AT, {"pairs": [weak, row]}), 1))
    labels = {
        "cluster": "c1",
        "victim": "v",
        "aggressor": "a",
        "victim_name": "v",
        "aggressor_name": "a",
        "node_type": "",
        "status": "observed",
        "verdict": "found",
    }
    assert values == {
        key("pair_slowdown_ratio", **labels): 0.5,
        key("pair_slowdown_low_ratio", **labels): 0.25,
        key("pair_slowdown_high_ratio", **labels): 0.75,
        key("pair_effective_overlaps", **labels): 41.5,
        key("pairs", cluster="c1", status="observed"): 2,
    }
