"""The time lost by aggressor and by victim, and the victims of a problem."""

import pytest

from colocation_advisor.server.metrics.findings import finding_metrics
from tests.support.metrics import samples
from tests.support.sample_findings import UNTIL, loss_row, pair, wait_row
from tests.support.snapshots import snapshot


def export(*loss):
    pairs = [pair(row["victim"], row["aggressor"], 0.4, 1.0) for row in loss]
    values = samples(finding_metrics(snapshot(UNTIL, {"pairs": pairs, "hourly_loss": loss}), limit=1))
    return {name.removeprefix("colocation_"): value for (name, _), value in values.items()}


def test_sums_cover_the_last_day_although_only_the_largest_are_exported():
    values = export(
        loss_row("shop/web", "ci/build", 50, slowdown=2.0),
        loss_row("shop/web", "data/etl", 30),
        loss_row("shop/cart", "data/etl", 40),
        loss_row("shop/cart", "ci/build", 900, slowdown=9.0, hours_ago=25),
        wait_row("shop/cache", "ci/build", 700),
        wait_row("shop/cache", "data/etl", 100),
    )
    expected = {
        "finding_time_lost_seconds": 50,
        "aggressor_time_lost_seconds": 70,
        "victim_time_lost_seconds": 80,
        "problem_victims": 3,
    }
    assert {name: values[name] for name in expected} == pytest.approx(expected)
