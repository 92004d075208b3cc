"""CPU time and latency of the webhook on a large snapshot.

The server is a separate process on one core, and the client uses the other cores. Each pod belongs to a function that
the server has not been asked about before. CPU time covers all threads, so it includes writing the decision log and
updating the view.
"""

import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from benchmarks.processes import read_memory_mib
from benchmarks.reporting import ROUNDS, Figure, summarize
from benchmarks.serving import cpu_affinity
from benchmarks.serving.client import Client, Workload, unpatched_figure
from benchmarks.serving.reload_latency import measure_reload_latency
from benchmarks.serving.scenario import ClusterSize, function_name, review_templates, write_config, write_snapshot
from jobs.scheduler import processes

FULL_SIZE = ClusterSize(nodes=5_000, pods=50_000, functions=10_000)
MAX_MEDIAN_MS = 5

REQUESTS_PER_ROUND = 200
_SHUTDOWN_TIMEOUT_S = 30.0


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Measure the webhook with 5,000 nodes, 50,000 pods and 10,000 functions at full scale."""
    size = ClusterSize(*(max(20, int(count * scale)) for count in FULL_SIZE))
    with tempfile.TemporaryDirectory() as name, cpu_affinity.avoid_server_core():
        directory = Path(name)
        return [*_measure_requests(directory, size, rounds), *measure_reload_latency(directory, size)]


@contextmanager
def start_server(config: Path) -> Iterator[Client]:
    """Start one worker and yield a client once the worker responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor, port = listener.fileno(), listener.getsockname()[1]
        arguments = ["--descriptor", str(descriptor), "--config", str(config)]
        process = processes.start_child("benchmarks.serving.server", arguments, (descriptor,))
    try:
        client = Client(port, process.pid)
        client.send_reviews(Workload(review_templates([0], 1), 0), [0])
        yield client
    finally:
        processes.terminate_children([process], _SHUTDOWN_TIMEOUT_S)


def _measure_requests(directory: Path, size: ClusterSize, rounds: int) -> list[Figure]:
    write_snapshot(directory / "full.snapshot", size)
    order = np.random.default_rng(7).permutation(size.functions)
    per_round = max(1, min(REQUESTS_PER_ROUND, size.functions // rounds))
    workload = Workload(review_templates(np.resize(order, rounds * per_round), 2), 2)
    cpu_seconds, latencies = [], []
    queries: list[tuple[float, int]] = []
    with start_server(write_config(directory, "full")) as client:
        client.wait_until_idle()
        for number in range(rounds):
            before = client.server_cpu_seconds()
            latencies += client.send_reviews(workload, range(number * per_round, (number + 1) * per_round))
            cpu_seconds.append((client.server_cpu_seconds() - before) / per_round)
            # Other functions than those admitted in this round, so that the query finds no cached profile either.
            others = np.resize(order[::-1], rounds * per_round)[number * per_round : (number + 1) * per_round]
            queries += [_time_query(client, function) for function in others.tolist()]
        memory_mib = read_memory_mib("VmRSS", client.pid)
    median_ms, p99_ms = (float(value) * 1e3 for value in np.percentile(latencies, (50, 99)))
    query_ratio = float(np.median([seconds for seconds, _ in queries])) * 1e3 / median_ms
    query_kb = max(size for _, size in queries) / 1000
    cpu = summarize(cpu_seconds)
    return [
        Figure(
            "median latency of a request",
            median_ms,
            "ms",
            goal=f"<= {MAX_MEDIAN_MS} ms",
            met=median_ms <= MAX_MEDIAN_MS,
            note=f"{size.nodes:,} nodes; {len(latencies):,} requests",
        ),
        Figure("p99 latency of a request", p99_ms, "ms"),
        Figure("CPU time per request", cpu.median * 1e3, "ms", spread=cpu.spread),
        Figure("memory of the worker", memory_mib / 1024, "GiB"),
        Figure(
            "median time of a query by name, over an admission's", query_ratio, "", goal="<= 2", met=query_ratio <= 2
        ),
        Figure("largest reply to a query by name", query_kb, "kB", goal="<= 8 kB", met=query_kb <= 8),
        unpatched_figure(client, "without other load"),
    ]


def _time_query(client: Client, function: int) -> tuple[float, int]:
    """Return the seconds and the bytes of the reply to a query by name."""
    started = time.perf_counter()
    reply = client.get(f"/v1/recommendations/{function_name(function)}".encode())
    return time.perf_counter() - started, len(reply)
