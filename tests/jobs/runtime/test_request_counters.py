"""Tests for the request counters."""

from pathlib import Path

import httpx
import pytest

from featurestore.store.engine.control_store import ControlStore
from jobs.runtime.request_counters import LATENCY_BUCKETS, ServerCounters
from tests.support.metrics import key, samples
from tests.support.service import FakeBackend, serve_app

JOB = {
    "job": "ex",
    "namespace": "default",
    "pes": [{"id": 0, "operators": [{"name": "A", "placement": "host(\"nowhere\")"}]}],
}  # fmt: skip
NODE = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}, "spec": {}, "status": {}}


def test_rejected_requests_are_counted_by_feature_and_cause(tmp_path: Path) -> None:
    control = tmp_path / "c.sqlite"
    ControlStore(control)
    backend = FakeBackend(control=control)
    with serve_app(backend.app()) as url, httpx.Client(base_url=url) as client:
        assert client.post("/v2/projects", json={"metadata": {"name": "p"}}).status_code == 201
        assert client.post("/v2/projects", json={"metadata": {"name": "p"}}).status_code == 409
        assert client.post("/v2/projects", content=b"[]").status_code == 422
        assert client.get("/v2/projects/nowhere").status_code == 404
        assert client.post("/v1/host-constraints", json={"job": JOB, "nodes": [NODE]}).status_code == 422
    assert backend.counters.refusals == {("hpa", "taken"): 1, ("hpa", "unreadable"): 1, ("hosts", "no-such-node"): 1}


def test_counters_add_up() -> None:
    counters = ServerCounters()
    for latency in (9.0, 0.004, 0.004):
        counters.record_decision("prefer", "patched", "none")
        counters.record_latency(latency)
        counters.record_dropped(5)
        counters.record_skipped_rule("fastest", "deadline")
        counters.record_rejection("not_json")
        counters.record_feature_rejection("hpa", "taken")
    values = samples(counters.collect())
    assert values[key("decisions_total", mode="prefer", outcome="patched", reason="none")] == 3
    assert values[key("decisions_dropped_total")] == 15
    assert values[key("rules_skipped_total", rule="fastest", cause="deadline")] == 3
    assert values[key("webhook_rejected_total", cause="not_json")] == 3
    assert values[key("refusals_total", part="hpa", cause="taken")] == 3
    assert values[key("webhook_duration_seconds_bucket", le="0.005")] == 2
    assert values[key("webhook_duration_seconds_bucket", le="2.0")] == 2
    assert values[key("webhook_duration_seconds_bucket", le="+Inf")] == 3
    assert values[key("webhook_duration_seconds_sum")] == pytest.approx(9.008)


@pytest.mark.parametrize(
    ("seconds", "bound"),
    [(0.0, "0.00025"), (LATENCY_BUCKETS[0], "0.00025"), (0.0003, "0.0005"), (2.0, "2.0"), (2.1, "+Inf")],
)
def test_latency_bucket_includes_its_upper_bound(seconds: float, bound: str) -> None:
    server_counters = ServerCounters()
    server_counters.record_latency(seconds)
    values = samples(server_counters.collect())
    assert next(dict(labels)["le"] for (name, labels), count in values.items() if "bucket" in name and count) == bound
    assert not any(name.endswith("_created") for name, _ in values)
