"""Tests for the ``/metrics`` output."""

from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from colocation_advisor.server.metrics import pipeline_health
from colocation_advisor.server.metrics.exposition import MetricsExporter, render_families, snapshot_families
from colocation_advisor.server.metrics.pipeline_health import source_metrics
from jobs.runtime import status_files
from jobs.runtime.request_counters import ServerCounters
from jobs.runtime.status_files import ScheduledJobStatus, SourceHealth, SupervisorStatus, WatchStatus
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.snapshots import snapshot
from tests.support.metrics import Samples, key, samples
from tests.support.service import AT, FakeBackend, serve_app

HEALTH = [
    {"cluster": "c1", "source": "usage", "last_success": AT, "last_attempt": AT + timedelta(minutes=5),
     "outcome": "failed", "reason": "timeout", "rows": 0, "refused": 3, "watermark": AT - timedelta(minutes=5),
     "rows_total": 1200, "errors_total": 4},
    {"cluster": "c1", "source": "nodes", "last_success": AT, "last_attempt": AT, "outcome": "ok", "reason": "",
     "rows": 2, "refused": 0, "watermark": None, "rows_total": 2, "errors_total": 0},
]  # fmt: skip
NODES = [
    {"cluster": "c1", "node": "n1", "cpu_cores": 8.0, "memory_bytes": 1e9, "cpu_used_cores": 2.0,
     "memory_used_bytes": float("nan")},
    {"cluster": "c1", "node": "n2", "cpu_cores": 4.0, "memory_bytes": 2e9},
]  # fmt: skip
PAIRS = [
    {"cluster": "c1", "victim": f"v{number}", "aggressor": 'a"\n\\', "node_type": "", "status": status_,
     "slowdown": slowdown, "effective_overlaps": 40.0, "activations": 5}
    for number, (slowdown, status_) in enumerate(
        [(0.1, "observed"), (0.9, "observed"), (0.5, "predicted"), (9.0, "unknown"), (float("nan"), "observed")]
    )
]  # fmt: skip
SNAPSHOT = snapshot(
    AT,
    {"health": HEALTH, "nodes": NODES, "pairs": PAIRS},
    attribution={
        "c1": {"exact": 90.0, "usable": 90.0, "ambiguous": 10.0, "skew_max_ms": 300.0, "skew_median_ms": 20.0}
    },
)


def _samples(page: bytes | str) -> Samples:
    text = page.decode() if isinstance(page, bytes) else page
    families = list(text_string_to_metric_families(text))
    names = [family.name for family in families]
    assert len(names) == len(set(names)), "a family appears twice"
    for family in families:
        assert family.name.startswith("colocation_")
        assert family.documentation
    return samples(families)


def _metrics(directory: Path | None = None, pairs: int = 100, **options: Any) -> MetricsExporter:
    metrics = MetricsExporter(ServerCounters(), directory, pairs, **options)
    metrics.update_snapshot(SNAPSHOT)
    return metrics


def test_reload_is_throttled_and_old_metrics_stay_until_done() -> None:
    pauses: list[float] = []
    shown: list[bytes] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        shown.append(metrics.render())

    metrics = MetricsExporter(ServerCounters(), None, 100, sleep=pause)
    metrics.update_snapshot(SNAPSHOT)
    assert not pauses
    metrics.update_snapshot(replace(SNAPSHOT, version="v2"))
    assert len(pauses) > 5
    assert all(b'version="v1"' in page and b'version="v2"' not in page for page in shown)
    assert b'version="v2"' in metrics.render()
    assert _samples(metrics.render())[key("pairs", cluster="c1", status="observed")] == 3


def test_source_metrics() -> None:
    values = _samples(_metrics().render())
    usage = {"cluster": "c1", "source": "usage"}
    assert values[key("source_last_success_timestamp_seconds", **usage)] == AT.timestamp()
    assert values[key("source_rows_total", **usage)] == 1200
    assert values[key("source_errors_total", **usage)] == 4
    assert values[key("source_refused", **usage)] == 3
    assert values[key("source_failing", **usage, reason="timeout")] == 1
    assert values[key("source_lag_seconds", **usage)] > 0
    assert key("source_lag_seconds", cluster="c1", source="nodes") not in values
    assert not [key for key in values if key[0].endswith("source_failing") and ("source", "nodes") in key[1]]


def test_unmeasured_node_usage_has_no_sample() -> None:
    values = _samples(_metrics().render())
    assert values[key("node_cpu_used_cores", cluster="c1", node="n1")] == 2.0
    assert values[key("node_cpu_allocatable_cores", cluster="c1", node="n2")] == 4.0
    assert key("node_memory_used_bytes", cluster="c1", node="n1") not in values
    assert key("node_cpu_used_cores", cluster="c1", node="n2") not in values


def test_only_strongest_pairs_are_exported_with_escaped_names() -> None:
    values = _samples(_metrics(pairs=2).render())
    pairs = {key: value for key, value in values.items() if key[0] == "colocation_pair_slowdown_ratio"}
    assert sorted(pairs.values()) == [0.5, 0.9]
    assert all(("aggressor", 'a"\n\\') in labels for _, labels in pairs)
    assert values[key("pairs", cluster="c1", status="observed")] == 3


def test_attribution_is_counted_by_method() -> None:
    values = _samples(_metrics().render())
    assert values[key("attributed_activations", cluster="c1", method="exact")] == 90
    assert sum(value for name, value in values.items() if "attributed_activations" in str(name)) == 100


def test_only_the_largest_drifts_are_exported() -> None:
    drift = {"guest/a": 0.5, "guest/b": -4.5, "guest/c": 1.5}
    metrics = MetricsExporter(ServerCounters(), None, 2)
    metrics.update_snapshot(replace(SNAPSHOT, learning={"c1": {"drift": drift}}))
    values = _samples(metrics.render())
    assert values[key("function_drift", cluster="c1", function="guest/b")] == -4.5
    assert values[key("function_drift", cluster="c1", function="guest/c")] == 1.5
    assert key("function_drift", cluster="c1", function="guest/a") not in values


def test_snapshot_version_age_and_failures() -> None:
    metrics = _metrics(get_load_status=lambda: pipeline_health.SnapshotLoadStatus(AT, 3, 2, unreadable=True))
    values = _samples(metrics.render())
    assert values[key("snapshot_info", version="v1")] == 1
    assert values[key("snapshot_age_seconds")] > 0
    assert (values[key("snapshot_loads_total")], values[key("snapshot_load_failures_total")]) == (3, 2)
    assert values[key("snapshot_failing")] == 1


def test_unreadable_snapshot_has_no_age() -> None:
    metrics = _metrics(get_load_status=lambda: pipeline_health.SnapshotLoadStatus(None, 0, 1, unreadable=True))
    values = _samples(metrics.render())
    assert key("snapshot_age_seconds") not in values
    assert values[key("snapshot_failing")] == 1


def test_watch_staleness_starts_after_first_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 1000.0)
    watches = [
        WatchStatus("c1", "nodes", 998.5, 2, use="answers"),
        WatchStatus("c1", "pods", None, 0, use="answers"),
    ]
    metrics = MetricsExporter(ServerCounters(), tmp_path, 3, get_watches=lambda: watches)
    status_files.write_status(
        SupervisorStatus(watches=[WatchStatus("c1", "nodes", 990.0, 1, waiting=7)]),
        tmp_path / status_files.STATUS_FILE,
    )
    values = _samples(metrics.render())
    nodes = {"cluster": "c1", "resource": "nodes"}
    assert values[key("watch_staleness_seconds", **nodes, use="answers")] == 1.5
    assert values[key("watch_staleness_seconds", **nodes, use="history")] == 10
    assert key("watch_staleness_seconds", cluster="c1", resource="pods", use="answers") not in values
    assert values[key("watch_lists_total", **nodes, use="answers")] == 2
    assert values[key("watch_waiting", **nodes, use="history")] == 7


def test_newer_supervisor_status_overrides_snapshot(tmp_path: Path) -> None:
    newer = SourceHealth("c1", "usage", AT.timestamp() + 600, AT.timestamp() + 600, "ok", "", 0, None, 1500, 4)
    older = SourceHealth("c1", "nodes", 0.0, 1.0, "failed", "timeout", 0, None, 0, 9)
    job = ScheduledJobStatus(
        runs={"ok": 2, "timeout": 1}, missed=1, overrun=4, running=True, last_start=5.0, last_success=6.0,
        last_seconds=7.0,
    )  # fmt: skip
    supervisor_status = SupervisorStatus(
        1.0, {"usage": job}, [newer, older], restarts=2, decisions_flushed=11, flush_errors=1
    )
    status_files.write_status(supervisor_status, tmp_path / status_files.STATUS_FILE)
    values = _samples(_metrics(tmp_path).render())
    assert values[key("source_rows_total", cluster="c1", source="usage")] == 1500
    assert key("source_failing", cluster="c1", source="usage", reason="timeout") not in values
    assert values[key("source_errors_total", cluster="c1", source="nodes")] == 0
    assert values[key("job_runs_total", task="usage", outcome="ok")] == 2
    assert values[key("job_runs_total", task="usage", outcome="timeout")] == 1
    assert values[key("job_missed_total", task="usage")] == 1
    assert values[key("job_overrun_total", task="usage")] == 4
    assert values[key("job_running", task="usage")] == 1
    assert values[key("serving_restarts_total")] == 2
    assert values[key("decisions_flushed_total")] == 11


def test_reviews_are_counted_by_outcome() -> None:
    backend = FakeBackend()
    with serve_app(backend.app()) as url, httpx.Client(base_url=url) as client:
        client.post("/mutate", content=encode_json(review()))
        client.post("/mutate", content=encode_json(review(namespace=1)))
        response = client.get("/metrics")
    assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    values = _samples(response.text)
    assert values[key("decisions_total", mode="prefer", outcome="patched", reason="none")] == 1
    assert values[key("webhook_errors_total", cause="malformed_review")] == 1
    assert values[key("webhook_duration_seconds_count")] == 2
    assert values[key("webhook_duration_seconds_bucket", le="+Inf")] == 2


@pytest.mark.parametrize("content", [b"", b"{", b'{"decisions":[]}', b"\x00"])
def test_corrupt_status_file_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / status_files.STATUS_FILE).write_bytes(content)
    values = _samples(_metrics(tmp_path).render())
    assert values[key("webhook_duration_seconds_count")] == 0


@pytest.mark.parametrize("reason", ["", "pinned", "empty"])
def test_reason_for_held_back_model(reason: str) -> None:
    outcome = "partial" if reason == "empty" else "ok"
    health = [SourceHealth("c1", "learn", 1.0, 1.0, outcome, reason, 0, None, 1, 0)]
    metrics = [sample for family in source_metrics(health, 2.0) for sample in family.samples]
    by_reason = {
        sample.labels["reason"]: sample.value for sample in metrics if sample.name == "colocation_model_held_back"
    }
    assert by_reason == {item: float(item == reason) for item in ("pinned", "empty")}


def test_chunked_families_are_complete_and_contiguous() -> None:
    nodes = [{"cluster": "c1", "node": f"n{number}", "cpu_cores": float(number)} for number in range(701)]
    names = [f"f{number}" for number in range(301)]
    functions = [{"cluster": "c1", "function": name, "node_type": "", "activations": 1} for name in names]
    latencies = [
        {"cluster": "c1", "function": name, "node_type": kind, "node": "", "p50_ms": 2.0, "p95_ms": 3.0}
        for name in names
        for kind in ("big", "small")
    ]
    many = snapshot(AT, {"nodes": nodes, "functions": functions, "latencies": latencies})
    values = _samples(render_families(snapshot_families(many, 1000)))
    cores = {label: value for label, value in values.items() if label[0] == "colocation_node_cpu_allocatable_cores"}
    assert sorted(cores.values()) == [float(number) for number in range(701)]
    assert len(set(cores)) == 701
    seconds = [value for label, value in values.items() if label[0] == "colocation_function_latency_seconds"]
    assert sorted(seconds) == [0.002] * 602 + [0.003] * 602
