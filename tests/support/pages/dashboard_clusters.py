"""Scrapes of invented clusters for the dashboards, rendered by the product's exporter."""

import dataclasses
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from colocation_advisor.server.metrics.exposition import MetricsExporter
from colocation_advisor.server.metrics.pipeline_health import SnapshotLoadStatus
from featurestore.records.trials import TrialStatus
from jobs.runtime.request_counters import ServerCounters
from rules.regions.model import State
from testbed.fakes.snapshots import snapshot
from testbed.programs.prometheus import start_prometheus
from tests.support.services.sample_findings import UNTIL, assessment, loss_row, pair
from tests.support.services.sample_trials import halted_status, sample_result, sample_status
from tools.draw_dashboards.history import write_history

Rows = Mapping[str, Sequence[Mapping[str, Any]]]

CLUSTER = "production"
WEB = "shop/deployment/web"


def scrape(
    rows: Rows,
    *,
    data_age: timedelta = timedelta(0),
    snapshot_age: timedelta = timedelta(0),
    trials: Sequence[TrialStatus] = (),
) -> str:
    """Return ``/metrics`` for rows whose times end at `UNTIL`. They are moved to the present, less `data_age`."""
    now = datetime.now(UTC)
    shift = now.replace(minute=0, second=0, microsecond=0) - UNTIL - data_age

    def move(table: str, row: Mapping[str, Any]) -> dict[str, Any]:
        offset = now - UNTIL if table == "health" else shift
        times = {name: value + offset for name, value in row.items() if isinstance(value, datetime)}
        return {**row, **times, "cluster": CLUSTER}

    tables = {name: [move(name, row) for row in table] for name, table in rows.items()}
    counters = ServerCounters()
    counters.record_decision("prefer", "patched", "none")
    counters.record_latency(0.002)
    created = now - snapshot_age
    exporter = MetricsExporter(
        counters, None, 100, get_load_status=lambda: SnapshotLoadStatus(created), get_trials=lambda: trials
    )
    exporter.update_snapshot(
        dataclasses.replace(snapshot(created, tables, clusters=[CLUSTER]), models={CLUSTER: "m1"})
    )
    return exporter.render().decode()


@contextmanager
def serve_history(text: str, *, is_down: bool = False) -> Iterator[str]:
    """Yield the URL of a Prometheus with two invented hours of a scrape. With `is_down`, it lacks the last one."""
    with TemporaryDirectory() as directory:
        history = Path(directory, "history.txt")
        write_history(text, history, hours=2, hours_ahead=-1 if is_down else 1)
        with start_prometheus(history) as url:
            yield url


def source_row(source: str, outcome: str = "ok", age: timedelta = timedelta(0)) -> dict[str, Any]:
    """Return a row of the table ``health``."""
    times = dict.fromkeys(("last_success", "last_attempt", "watermark"), UNTIL - age)
    reason = "" if outcome == "ok" else "unreachable"
    return {"source": source, "outcome": outcome, "reason": reason, "rows_total": 1000, **times}


def _node_row(name: str, load: float) -> dict[str, Any]:
    return {
        "node": name, "node_type": "64cpu-1c712b", "ready": True, "schedulable": True, "cpu_cores": 64.0,
        "cpu_used_cores": 64 * load, "memory_bytes": 2.0**38, "memory_used_bytes": 2.0**38 * load,
    }  # fmt: skip


def _region_row(namespace: str, job: str, state: State) -> dict[str, Any]:
    return {
        "namespace": namespace, "stream_job": job, "region": 0, "state": state.value,
        "healthy": state is not State.UNHEALTHY, "reset_attempts": 0, "average_drain_ms": 1200,
        "average_reset_ms": 4500, "last_consistent_at": UNTIL, "last_reset_at": UNTIL, "last_completed_drain": 123456,
        "last_completed_reset": 123000, "last_completed_seq_id": 123456,
    }  # fmt: skip


def build_healthy_cluster() -> Rows:
    """Return a cluster with one checked service, whose neighbour is harmless."""
    drive = '{"type": "SSD", "health": "GOOD"}'
    return {
        "pairs": [pair(WEB, "ci/job/build", 0.001, 0.01)],
        "workload_assessments": [assessment(WEB)],
        "workload_summaries": [assessment(WEB, interference_class="neutral", slowdown_suffered=0.001, cpu_cores=0.5)],
        "nodes": [_node_row("node-1", 0.3)],
        "regions": [_region_row("streams", "clicks", State.PROCESSING)],
        "disks": [{"kind": "Drive", "name": "d1", "document": drive}],
        "health": [source_row(name) for name in ("windows", "learn", "regions", "disks")],
    }


def build_large_cluster() -> tuple[Rows, list[TrialStatus]]:
    """Return 150 services, 50 functions, 50 nodes and two trials. Each name and namespace has 63 characters."""
    rng = random.Random(0)

    def name(number: int) -> str:
        words = "customer-recommendation-gateway-worker-europe-west-production-canary"
        return f"{words[:59]}-{number:03}"

    namespaces = [name(number) for number in range(10)]
    services = [f"{namespaces[number % 10]}/deployment/{name(number)}" for number in range(150)]
    functions = [f"{namespaces[number % 10]}/{name(number)}" for number in range(150, 200)]
    nodes = [name(number) for number in range(50)]
    harms = [(victim, rng.choice(services[100:120]), rng.uniform(0.1, 12)) for victim in services[:100] * 2]
    harms = list({(victim, culprit): (victim, culprit, size) for victim, culprit, size in harms}.values())
    usage = dict.fromkeys(("memory_bytes", "network_bytes_per_s", "disk_bytes_per_s"), 9.99e8) | {"cpu_cores": 12.345}
    summaries = [
        assessment(
            workload,
            signal="latency" if workload in services else "activations",
            interference_class=rng.choice(("both", "noisy", "sensitive", "neutral", "unknown")),
            class_source=rng.choice(("measured", "predicted")),
            slowdown_caused=rng.uniform(0, 12),
            slowdown_suffered=rng.uniform(0, 12),
            dominant="network",
            **usage,
        )
        for workload in services + functions
    ]
    durations = {"activations": 12_345_678, "p50_ms": 999.0, "p95_ms": 75_000.0}
    rows = {
        "pairs": [pair(victim, culprit, size, 1.0) for victim, culprit, size in harms],
        "hourly_loss": [loss_row(victim, culprit, 400 * size, slowdown=size) for victim, culprit, size in harms],
        "workload_assessments": [assessment(workload, cpu_limit_slowdown=0.6) for workload in services],
        "workload_summaries": summaries,
        "functions": [{"function": each, "node_type": "", **durations, **usage} for each in functions],
        "latencies": [{"function": each, "node_type": "64cpu-1c712b", "node": "", **durations} for each in functions],
        "nodes": [_node_row(node, rng.random()) for node in nodes],
        "drives": [{"node": node, "device": "nvme0n1", "busy_ratio": rng.random()} for node in nodes],
        "regions": [_region_row(namespaces[number], name(number), state) for number, state in enumerate(State)],
        "health": [source_row("windows"), source_row("disks", "failed")],
    }
    trials = [
        sample_status(sample_result(), cluster=CLUSTER, namespace=name(0)),
        halted_status(cluster=CLUSTER, namespace=name(1)),
    ]
    return rows, trials
