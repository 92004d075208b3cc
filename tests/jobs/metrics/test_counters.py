"""Tests for the metric that counts rejected feature requests."""

from pathlib import Path

import httpx

from featurestore.store.control import ControlStore
from jobs.metrics import counters
from jobs.metrics.counters import ServerCounters
from jobs.metrics.webhook import refusal_metrics
from tests.support.metrics import key, samples
from tests.support.service import FakeBackend, serve_parts

JOB = {
    "job": "ex",
    "namespace": "default",
    "pes": [{"id": 0, "operators": [{"name": "A", "placement": "host(\"nowhere\")"}]}],
}  # fmt: skip
NODE = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}, "spec": {}, "status": {}}


def test_rejected_requests_are_counted_by_feature_and_cause(tmp_path: Path) -> None:
    control = tmp_path / "c.sqlite"
    ControlStore(control)
    fakes = FakeBackend(control=control)
    with serve_parts(fakes.parts()) as url, httpx.Client(base_url=url) as client:
        assert client.post("/v2/projects", json={"metadata": {"name": "p"}}).status_code == 201
        assert client.post("/v2/projects", json={"metadata": {"name": "p"}}).status_code == 409
        assert client.post("/v2/projects", content=b"[]").status_code == 422
        assert client.get("/v2/projects/nowhere").status_code == 404
        assert client.post("/v1/host-constraints", json={"job": JOB, "nodes": [NODE]}).status_code == 422
    counted = samples(refusal_metrics(fakes.counters.refusals))
    assert counted == {
        key("refusals_total", part="hpa", cause="taken"): 1,
        key("refusals_total", part="hpa", cause="unreadable"): 1,
        key("refusals_total", part="hosts", cause="no-such-node"): 1,
    }


def test_processes_add_up_and_a_new_one_goes_on_counting(tmp_path: Path) -> None:
    one, other = ServerCounters(), ServerCounters()
    one.record_refusal("hpa", "taken")
    other.record_refusal("hpa", "taken")
    other.record_refusal("disks", "waits")
    counters.write(other, tmp_path / "serving-1.json")
    whole = counters.total([one, counters.read(tmp_path / "serving-1.json")])
    assert dict(whole.refusals) == {("hpa", "taken"): 2, ("disks", "waits"): 1}
