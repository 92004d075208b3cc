"""The webhook's slowest response while ``colocate serve`` collects, learns and reloads snapshots.

The service lists and watches the nodes and pods of a fake API server, and trains on simulated activations. In
addition to the snapshots from training, the benchmark publishes full-size snapshots for the worker to reload.
"""

import json
import multiprocessing
import os
import socket
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from benchmarks.processes import enter_in_subprocess
from benchmarks.reporting import Figure
from benchmarks.serving.client import Client, Workload, unpatched_figure
from benchmarks.serving.scenario import ClusterSize, function_name, review_templates, write_config, write_snapshot
from benchmarks.training.activations import END, simulate_activations
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import ingest
from jobs.scheduler import processes
from pipeline.collectors import nodes as node_collector
from pipeline.collectors import placements, workflows
from pipeline.records import Batch
from testbed.fakes import kube_objects, kube_server

MAX_LATENCY_MS = 250
#: Snapshots published while responses are timed.
_SNAPSHOTS = 4
_REQUESTED_FUNCTIONS = 200
#: The pause after each snapshot, which gives the server time to reload.
_PAUSE_S = 4.0
#: Activations to train on, at full scale.
_ACTIVATIONS = 20_000
_SCHEDULE = "[schedule]\ncollect = '15s'\nlearn = '15s'\n"
_STARTUP_TIMEOUT_S = 120


def measure_reload_latency(directory: Path, size: ClusterSize) -> list[Figure]:
    """Return the slowest response, and the number of pods without a patch."""
    with enter_in_subprocess(_serve_kubernetes, size) as kubeconfig:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        cluster = f"[[clusters]]\nname = 'bench'\n[clusters.kubernetes]\nkubeconfig = {str(kubeconfig)!r}\n"
        config = write_config(directory, "reload", f"port = {port}\n{_SCHEDULE}{cluster}")
        snapshot = directory / "reload.snapshot"
        write_snapshot(snapshot, size)
        _ingest_history(Store(directory / "reload.db"), int(_ACTIVATIONS * max(0.1, size.functions / 10_000)))
        functions = np.random.default_rng(3).permutation(size.functions)[:_REQUESTED_FUNCTIONS]
        workload = Workload(review_templates(functions, 5), 5)
        with _start_service(config, port) as client:
            latencies = _send_while_publishing(client, workload, snapshot, size, range(1, _SNAPSHOTS + 1))
            runs = _describe_job_runs(port)
    milliseconds = np.sort(latencies) * 1e3
    slowest = float(milliseconds[-1])
    return [
        Figure(
            "slowest response while collecting, learning and reloading",
            slowest,
            "ms",
            goal=f"<= {MAX_LATENCY_MS} ms",
            met=slowest <= MAX_LATENCY_MS,
            note=f"{len(latencies):,} responses; 20th slowest {milliseconds[-20]:.1f} ms; {runs}",
        ),
        unpatched_figure(client, "while reloading"),
    ]


def _send_while_publishing(
    client: Client, workload: Workload, path: Path, size: ClusterSize, seeds: Sequence[int]
) -> list[float]:
    """Send requests while another process publishes one snapshot per seed, and return the latencies in seconds."""
    latencies: list[float] = []
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        publisher = pool.submit(_publish_snapshots, path, size, seeds)
        while not publisher.done():
            latencies += client.send_reviews(workload, range(len(workload)))
        publisher.result()
    return latencies


def _publish_snapshots(path: Path, size: ClusterSize, seeds: Sequence[int]) -> None:
    for seed in seeds:
        write_snapshot(path, size, seed)
        time.sleep(_PAUSE_S)


def _describe_job_runs(port: int) -> str:
    """Return the number of runs of each scheduled job, from the service's metrics."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as response:
        lines = response.read().decode().splitlines()
    counts: dict[str, float] = {}
    for line in lines:
        if line.startswith("colocation_job_runs_total{"):
            job = line.partition('task="')[2].partition('"')[0]
            counts[job] = counts.get(job, 0) + float(line.rpartition(" ")[2])
    return "runs: " + ", ".join(f"{count:g} of {job}" for job, count in sorted(counts.items()))


@contextmanager
def _start_service(config: Path, port: int) -> Iterator[Client]:
    """Start ``colocate serve`` and yield a client once its watches have synchronised."""
    process = processes.start_child("benchmarks.serving.server", ["serve", str(config)])
    try:
        deadline = time.monotonic() + _STARTUP_TIMEOUT_S
        while not _is_live(port):
            if time.monotonic() > deadline or process.poll() is not None:
                raise RuntimeError("colocate serve exited or did not become ready; see its log above")
            time.sleep(0.5)
        yield Client(port, process.pid)
    finally:
        processes.terminate_children([process], 60.0)


def _is_live(port: int) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/readyz", timeout=5) as response:
            return bool(json.load(response).get("live"))
    except OSError:
        return False


def _ingest_history(store: Store, count: int) -> None:
    """Ingest simulated activations that end at the current time."""
    rows, now = simulate_activations(count), datetime.now(UTC)
    for name in ("start", "end"):
        index = rows.schema.get_field_index(name)
        shifted = pc.add(rows[name], pa.scalar(now - END, pa.duration("us"))).cast(rows.schema.field(name).type)
        rows = rows.set_column(index, rows.schema.field(name), shifted)
    batch = Batch("activations", rows=rows, watermark=now)
    ingest(store, "bench", batch, collected=now)


@contextmanager
def _serve_kubernetes(size: ClusterSize) -> Iterator[Path]:
    """Serve a fake Kubernetes API with the cluster's nodes and pods, and yield the path of its kubeconfig."""
    os.nice(5)
    rng = np.random.default_rng(11)
    node_template = json.dumps(kube_objects.node("@")).encode()
    nodes = [node_template.replace(b"@", b"node-%05d" % number) for number in range(size.nodes)]
    labels = {"openwhisk/namespace": "@space", "openwhisk/action": "@action"}
    pod_template = json.dumps(kube_objects.pod("@name", "@node", **labels)).encode()
    pod_nodes, pod_functions = rng.integers(0, size.nodes, size.pods), rng.integers(0, size.functions, size.pods)
    pods = []
    for number, (node, function) in enumerate(zip(pod_nodes.tolist(), pod_functions.tolist(), strict=True)):
        namespace, _, action = function_name(function).encode().partition(b"/")
        body = pod_template.replace(b"@name", b"inv-%d" % number).replace(b"@node", b"node-%05d" % node)
        pods.append(body.replace(b"@space", namespace).replace(b"@action", action))
    with closing(kube_server.KubeServer()) as server, tempfile.TemporaryDirectory() as directory:
        server.put(workflows.PATH, [])
        server.put("/api/v1/services", [])
        server.put(node_collector.PATH, nodes)
        server.put(placements.PATH, pods)
        yield server.kubeconfig(Path(directory))
