"""The staleness of the results follows the configured schedule."""

from datetime import timedelta

import pytest

from colocation_advisor.server.metrics.freshness import FreshnessSeries
from jobs.config import Settings
from jobs.runtime.status_files import SourceHealth
from testbed.fakes.snapshots import snapshot
from tests.support.metrics import key, samples
from tests.support.services.sample_findings import UNTIL, build_snapshot


@pytest.mark.parametrize(
    ("interval", "hours", "stale_source", "stale_findings"),
    [("15m", 1, None, 0), ("15m", 2, 1, 0), ("15m", 26, 1, 1), ("48h", 26, None, 0), ("48h", 50, 1, 1)],
)
def test_data_is_stale_an_hour_after_it_was_due(interval, hours, stale_source, stale_findings):
    """The findings are due once a day at most."""
    settings = Settings(schedule={"learn": interval}, advice={"stale_after": "96h"})
    training = SourceHealth("c1", "learn", UNTIL.timestamp(), UNTIL.timestamp(), "ok", "", 0, None, 0, 0)
    values = samples(FreshnessSeries(build_snapshot(), settings).collect([training], UNTIL + timedelta(hours=hours)))
    assert values.get(key("source_stale", cluster="c1", source="learn")) == stale_source
    assert values[key("findings_stale", cluster="c1")] == stale_findings
    assert values[key("snapshot_max_age_seconds")] == {"15m": 75 * 60, "48h": 49 * 3600}[interval]


def test_a_cluster_without_results_is_not_called_current():
    values = samples(FreshnessSeries(snapshot(UNTIL, {}), Settings()).collect([], UNTIL))
    assert key("findings_stale", cluster="c1") not in values
