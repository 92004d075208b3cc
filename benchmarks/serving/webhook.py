"""CPU time and latency of the webhook on a large snapshot, compared with a no-op handler.

Each server is a separate process on one core, and the client uses the other cores. The no-op server is the same
worker with a handler that only decodes the request and admits the pod. Rounds alternate between the two servers. CPU
time covers all threads, so it includes writing the decision log. Every patch is compared with one that is computed
from the same view without any cache.
"""

import socket
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from benchmarks.processes import read_memory_mib
from benchmarks.reporting import ROUNDS, Figure, summarize
from benchmarks.serving import cpu_affinity
from benchmarks.serving.client import Client, Workload, mismatch_figure
from benchmarks.serving.reload_latency import measure_reload_latency
from benchmarks.serving.scenario import ClusterSize, review_templates, write_config, write_snapshot
from jobs.supervisor import processes

FULL_SIZE = ClusterSize(nodes=5_000, pods=50_000, functions=10_000)
#: The largest accepted CPU time of a cached request, as a multiple of the no-op handler's.
MAX_CPU_RATIO = 2.5
MAX_UNCACHED_MS = 5

CACHED_FUNCTIONS = 500
#: Requests per round.
CACHED_REQUESTS, UNCACHED_REQUESTS = 1500, 60
_SHUTDOWN_TIMEOUT_S = 30.0


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Measure the webhook with 5,000 nodes, 50,000 pods and 10,000 functions at full scale."""
    size = ClusterSize(*(max(20, int(count * scale)) for count in FULL_SIZE))
    with tempfile.TemporaryDirectory() as name, cpu_affinity.avoid_server_core():
        directory = Path(name)
        return [*_measure_requests(directory, size, rounds), *measure_reload_latency(directory, size)]


@contextmanager
def _start_server(kind: str, config: Path) -> Iterator[Client]:
    """Start one worker and yield a client once the worker responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor, port = listener.fileno(), listener.getsockname()[1]
        arguments = [kind, str(descriptor), str(config)]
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
    cached_count = min(CACHED_FUNCTIONS, size.functions // 2)
    per_round = min(UNCACHED_REQUESTS, (size.functions - cached_count) // rounds)
    cached = Workload(review_templates([*order[:cached_count]] * 2, 1), 1)
    uncached = Workload(review_templates(order[cached_count : cached_count + rounds * per_round], 2), 2)
    rows = [row % len(cached) for row in range(min(CACHED_REQUESTS, 6 * cached_count))]
    cpu: dict[str, list[float]] = defaultdict(list)
    latencies: dict[str, list[list[float]]] = defaultdict(list)

    def measure(name: str, client: Client, workload: Workload, selected: Sequence[int]) -> None:
        before = client.server_cpu_seconds()
        latencies[name].append(client.send_reviews(workload, selected))
        cpu[name].append((client.server_cpu_seconds() - before) / len(selected))

    with (
        _start_server("noop", write_config(directory, "noop")) as noop,
        _start_server("webhook", write_config(directory, "full")) as webhook,
    ):
        webhook.post(b"/record", b"{}")
        noop.send_reviews(cached, rows)
        cached.clear_responses()
        webhook.send_reviews(cached, rows)
        webhook.wait_until_idle()
        for _ in range(rounds):
            measure("noop", noop, Workload(cached.templates, 4), rows)
            measure("cached", webhook, cached, rows)
        webhook.wait_until_idle()
        for number in range(rounds):
            measure("uncached", webhook, uncached, range(number * per_round, (number + 1) * per_round))
        memory_mib = read_memory_mib("VmRSS", webhook.pid)
        compared, mismatches = map(sum, zip(cached.verify(webhook), uncached.verify(webhook), strict=True))
    p99 = {name: [float(np.percentile(values, 99)) for values in latencies[name]] for name in ("noop", "cached")}
    mean_ratio = float(np.mean(cpu["cached"]) / np.mean(cpu["noop"]))
    uncached_ms = float(np.median(np.concatenate(latencies["uncached"]))) * 1e3
    return [
        _compare(
            "CPU per cached request",
            cpu["cached"],
            cpu["noop"],
            note=f"{len(rows):,} per round; ratio of the means, including view changes: {mean_ratio:.2f}",
            max_ratio=MAX_CPU_RATIO,
        ),
        _compare("p99 latency of cached requests", p99["cached"], p99["noop"], note="median of the rounds"),
        Figure(
            "median latency of an uncached request",
            uncached_ms,
            "ms",
            goal=f"<= {MAX_UNCACHED_MS} ms",
            met=uncached_ms <= MAX_UNCACHED_MS,
            note=f"{size.nodes:,} nodes; CPU {summarize(cpu['uncached']).median * 1e3:.2f} ms; {per_round} per round",
        ),
        Figure("memory of the worker", memory_mib / 1024, "GiB"),
        mismatch_figure(mismatches, compared, "cached and uncached"),
    ]


def _compare(
    name: str, seconds: Sequence[float], noop_seconds: Sequence[float], *, note: str, max_ratio: float | None = None
) -> Figure:
    """Compare the median of the webhook's rounds with that of the no-op handler's."""
    value, baseline = summarize(seconds).median, summarize(noop_seconds).median
    return Figure(
        name,
        value * 1e6,
        "us",
        baseline * 1e6,
        value / baseline,
        summarize([ours / noop for ours, noop in zip(seconds, noop_seconds, strict=True)]).spread,
        goal="" if max_ratio is None else f"ratio <= {max_ratio:g}",
        met=None if max_ratio is None else value / baseline <= max_ratio,
        note=note,
    )
