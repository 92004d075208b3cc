"""The time lost by aggressor and by victim, and the victims of a problem."""

import pytest

from colocation_advisor.server.metrics.findings import finding_metrics
from testbed.fakes.snapshots import snapshot
from tests.support.metrics import samples
from tests.support.services.sample_findings import UNTIL, loss_row, pair, wait_row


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


def list_problems(tables, limit):
    """Return the namespace, the rank and the culprit of each exported problem."""
    pairs = [pair(row["victim"], row["aggressor"], 0.4, 1.0) for row in tables["hourly_loss"]]
    values = samples(finding_metrics(snapshot(UNTIL, {"pairs": pairs, **tables}), limit))
    ranks = [(dict(labels), rank) for (name, labels), rank in values.items() if name == "colocation_problem_rank"]
    return {(labels["workload_namespace"], rank, labels["title"].split()[0]) for labels, rank in ranks}


def test_each_namespace_gets_the_worst_problems_that_it_suffers_or_causes():
    loss = [
        loss_row("shop/deployment/web", "ci/job/build", 900, slowdown=4.0),
        loss_row("shop/deployment/cart", "data/job/etl", 500, slowdown=2.0),
    ]
    whole_cluster = {("", 1, "ci/build"), ("", 2, "data/etl")}
    worst = whole_cluster | {("shop", 1, "ci/build"), ("ci", 1, "ci/build"), ("data", 1, "data/etl")}
    assert list_problems({"hourly_loss": loss}, limit=1) == worst
    assert list_problems({"hourly_loss": loss}, limit=2) == worst | {("shop", 2, "data/etl")}


def test_a_function_is_selected_by_its_name_and_not_by_the_namespace_of_its_pods():
    origins = [{"cluster": "c1", "function": name, "namespace": "openwhisk"} for name in ("shop/pay", "media/encode")]
    tables = {"hourly_loss": [loss_row("shop/pay", "media/encode", 900)], "function_origins": origins}
    assert list_problems(tables, limit=1) == {(name, 1, "media/encode") for name in ("", "shop", "media")}
