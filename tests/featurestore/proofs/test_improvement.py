"""The measured gain of a plan, for a service that takes 100 ms until noon and 200 ms afterwards."""

from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from colocation_advisor.report.problems import describe_result
from featurestore.proofs.improvement import measure_improvement
from featurestore.proofs.measurements import measure_latencies
from featurestore.records.finding_parts import ChangeKind, KnownChange
from featurestore.records.findings import Findings, NoisyNeighbour
from tests.support.plan_clusters import HOG, WEB

CHANGED = datetime(2026, 1, 2, tzinfo=UTC)
CHANGE = KnownChange(kind=ChangeKind.SEPARATION, at=CHANGED, description="", is_remedy=True)
REMEDIED = Findings(findings=[NoisyNeighbour(victim=WEB, aggressor=HOG, change=CHANGE)])


def record(first_hour: int, last_hour: int, factor: float) -> pa.Table:
    """From hour 0 on, the latency is multiplied by the factor."""
    rows = []
    for minute in range(60 * first_hour, 60 * last_hour, 5):
        time = CHANGED + timedelta(minutes=minute)
        latency_s = 0.1 if time.hour < 12 else 0.2
        latency_s *= factor if minute >= 0 else 1.0
        rows.append(
            {"workload": WEB, "time": time, "seconds": 300.0, "requests": 1e3, "latency_sum_s": 1e3 * latency_s}
        )
    return pa.Table.from_pylist(rows)


def test_the_headline_states_the_gain_since_a_remedy():
    won = measure_improvement(REMEDIED, record(-24, 12, 0.8), [WEB], None)
    assert won.latency_gain == pytest.approx(0.2)
    assert "20 % lower" in describe_result(Findings(improvement=won), [])


def test_a_quiet_morning_is_no_gain():
    assert measure_improvement(REMEDIED, record(-24, 12, 1.0), [WEB], None) is None


def test_a_baseline_supplies_the_time_that_the_scan_lacks():
    baseline = Findings(until=CHANGED, latencies=measure_latencies(record(-24, 0, 1.0)))
    won = measure_improvement(Findings(), record(0, 24, 0.4), [WEB], baseline)
    assert won.latency_gain == pytest.approx(0.6)
