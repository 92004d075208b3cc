"""The time lost by aggressor and by victim."""

from colocation_advisor.server.metrics.findings import finding_metrics
from tests.support.metrics import key, samples
from tests.support.snapshots import snapshot
from tests.support.stores import NOON


def test_sums_cover_all_open_findings_although_only_the_largest_are_exported():
    common = {"cluster": "c1", "cause": "neighbour", "node": "", "first_seen": NOON, "last_seen": NOON}
    findings = [
        ("1", "shop/web", "ci/build", "open", 50.0),
        ("2", "shop/web", "data/etl", "open", 30.0),
        ("3", "shop/cart", "data/etl", "open", 40.0),
        ("4", "shop/cart", "ci/build", "resolved", 900.0),
        ("5", "shop/cache", "ci/build", "open", None),
    ]
    columns = ("id", "victim", "aggressor", "state", "latency_cost_s_per_day")
    rows = [common | dict(zip(columns, finding, strict=True)) for finding in findings]
    largest = {"cluster": "c1", "id": "1", "cause": "neighbour", "victim": "shop/web", "aggressor": "ci/build"}
    in_shop = {"cluster": "c1", "victim_namespace": "shop"}
    assert samples(finding_metrics(snapshot(NOON, {"tracked_findings": rows}), limit=1)) == {
        key("findings", cluster="c1", cause="neighbour", state="open"): 4,
        key("findings", cluster="c1", cause="neighbour", state="resolved"): 1,
        key("finding_time_lost_seconds", node="", **largest): 50,
        key("finding_first_seen_timestamp_seconds", node="", **largest): NOON.timestamp(),
        key("aggressor_time_lost_seconds", aggressor="data/etl", aggressor_namespace="data", **in_shop): 70,
        key("victim_time_lost_seconds", victim="shop/web", **in_shop): 80,
    }


def test_waiting_is_exported_apart_from_request_time():
    common = {"cluster": "c1", "cause": "neighbour", "node": "", "first_seen": NOON, "last_seen": NOON}
    findings = [
        ("1", "shop/web", "ci/build", "open", 50.0, 40.0),
        ("2", "shop/cache", "ci/build", "open", None, 700.0),
        ("3", "shop/cache", "data/etl", "open", None, 100.0),
        ("4", "shop/cart", "ci/build", "resolved", None, 900.0),
        ("5", "shop/job/report", "ci/build", "open", None, 300.0),
    ]
    columns = ("id", "victim", "aggressor", "state", "latency_cost_s_per_day", "wait_s_per_day")
    rows = [common | dict(zip(columns, finding, strict=True)) for finding in findings]
    values = samples(finding_metrics(snapshot(NOON, {"tracked_findings": rows}), limit=1))
    assert [(name, value) for (name, _), value in values.items() if "waiting" in name or "lost" in name] == [
        ("colocation_finding_waiting_seconds", 700),
        ("colocation_aggressor_time_lost_seconds", 50),
        ("colocation_aggressor_waiting_seconds", 740),
        ("colocation_victim_time_lost_seconds", 50),
        ("colocation_victim_waiting_seconds", 800),
    ]
